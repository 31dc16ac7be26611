"""The runs that were launched from a directory, as objects that commands find by name."""
