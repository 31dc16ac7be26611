"""Makes the process of a script a worker of the command that has started it."""
