"""Asks the server for micro-batches, and keeps the state that a worker needs for its share of them."""
