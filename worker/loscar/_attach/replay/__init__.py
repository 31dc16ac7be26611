"""Stands in for the batches and outputs of skipped passes, and computes them once their values matter."""
