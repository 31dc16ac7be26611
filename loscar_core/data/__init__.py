"""Dynamic assignment of a dataset's samples to workers."""
