"""The patches of Python, PyTorch and the trainers, and the uses of their private modules. None decides anything.

Each declares what it patches as a `Patch`, and the private names that it needs as a `Feature`. The linter keeps the
garbage collector, bytecode, stack walks and PyTorch's private modules out of all other packages.
"""
