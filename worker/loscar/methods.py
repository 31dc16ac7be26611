"""The classes from which a custom training method is built. Importing this module does not load PyTorch."""

from loscar_core.methods.base import MergeInput, Method
from loscar_core.methods.merge import Merge

__all__ = ["Merge", "MergeInput", "Method"]
