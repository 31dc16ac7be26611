"""Collects the contributions to a round and combines them into an update of the global model."""
