"""What each process of a worker does in a run that splits a script's work."""
