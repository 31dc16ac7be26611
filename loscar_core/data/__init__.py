"""Dynamic assignment of a script's micro-batches to workers."""
