"""Lets a `DataLoader` load only the batches that this worker computes."""
