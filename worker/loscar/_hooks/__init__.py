"""Everything that depends on the internals of Python, PyTorch or a trainer. These modules decide nothing.

Each declares what it patches as a `Patch`, and the private names that it needs as a `Feature`. The linter keeps such
code out of all other packages.
"""
