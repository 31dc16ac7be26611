"""Chooses the worker's replica from which a restarted server recovers a run."""
