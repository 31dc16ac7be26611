"""Chooses the replica from which a server without state recovers a run."""
