"""Synchronizes a model with the server while it trains."""
