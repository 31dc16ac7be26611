"""Chooses the worker's copy of the global model from which a restarted server recovers a run."""
