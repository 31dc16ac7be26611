"""The classes from which a custom training method is built. Importing this module does not load PyTorch."""

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.base import Merge, MergeInput, Method
from loscar_core.selection.selectors import SelectionKind

__all__ = ["ConfigError", "Merge", "MergeInput", "Method", "SelectionKind", "WireDtype"]
