"""Code that depends on the operating system: files, signals, memory and plugins."""
