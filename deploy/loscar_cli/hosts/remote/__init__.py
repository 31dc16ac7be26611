"""The code that runs on a host. Each SSH session sends its source, so it may import only the standard library."""
