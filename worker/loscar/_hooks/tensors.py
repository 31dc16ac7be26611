"""PyTorch's private names for tensors, without which no worker can train, and those that stand-ins need."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor

from loscar._hooks.declarations import Feature

T = TypeVar("T", bound=Tensor)

MODULE_ATTRIBUTES = (
    "_buffers",
    "_forward_hooks",
    "_forward_pre_hooks",
    "_modules",
    "_non_persistent_buffers_set",
    "_parameters",
)

TRAINING = Feature(
    "training",
    (
        "torch._C:DisableTorchFunctionSubclass",
        "torch._C:_current_autograd_node",
        "torch._C:_current_graph_task_id",
        "torch._C:_get_privateuse1_backend_name",
        "torch._C:_is_tracing",
        "torch._compile:_disable_dynamo",
        "torch.autograd:Variable._execution_engine",
        "torch.nn.modules.batchnorm:_NormBase",
        "torch.nn:Module._apply",
        "torch.nn:Module._call_impl",
        "torch.nn:Module._compiled_call_impl",
        "torch.utils._pytree:tree_map_only",
        "torch:Tensor._version",
    ),
    lambda: [f"torch.nn.Module.{name}" for name in MODULE_ATTRIBUTES if name not in vars(torch.nn.Module())],
)
"""What every worker needs, including the names that `autograd` and `modules` use."""

STAND_INS = Feature("skipping a forward pass", ("torch:Tensor._make_subclass",))

MAX_INPUT_DEPTH = 4
"""Number of nested containers in which tensors are looked for."""

try:
    from torch._C import DisableTorchFunctionSubclass, _get_privateuse1_backend_name
    from torch._compile import _disable_dynamo as disable_dynamo
    from torch.nn.modules.batchnorm import _NormBase as NormBase
    from torch.utils import _pytree as pytree
except ImportError:
    TRAINING.require()
    raise

__all__ = ["DisableTorchFunctionSubclass", "NormBase", "disable_dynamo", "pytree"]

PLUGIN_DEVICE_TYPE = _get_privateuse1_backend_name()
"""The device type of an accelerator that a separate package adds to PyTorch."""


def make_subclass(cls: type[T], template: Tensor) -> T:
    """Return a leaf of class `cls` with the memory of `template`. This needs `STAND_INS`."""
    return Tensor._make_subclass(cls, template, template.requires_grad)


def change_class(tensor: Any, cls: type[T]) -> T:
    """Give a tensor another class. Unlike `as_subclass`, this keeps its identity and its place in the graph."""
    tensor.__class__ = cls
    changed: T = tensor
    return changed


def add_each(targets: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Add each of `values` to its target in place, with few kernels if PyTorch can do that."""
    if hasattr(torch, "_foreach_add_"):
        torch._foreach_add_(list(targets), list(values))
        return
    for target, value in zip(targets, values, strict=True):
        target.add_(value)


def iter_tensors(value: Any, depth: int = 0) -> Iterator[Tensor]:
    """Yield the dense tensors in nested lists, tuples, mappings and dataclasses."""
    if isinstance(value, Tensor):
        with DisableTorchFunctionSubclass():  # A stand-in would need microseconds for each property.
            is_dense = value.layout is torch.strided and not value.is_nested
        if is_dense:
            yield value
        return

    # Reduce the other containers to lists.
    if type(value) not in (tuple, list):
        if type(value) is not dict and is_dataclass(value):
            value = getattr(value, "__dict__", {})
        if type(value) is dict or isinstance(value, Mapping):  # The first test is much faster.
            value = list(map(value.__getitem__, sorted(value.keys(), key=str)))  # A TensorDict iterates over its rows.
    if isinstance(value, (list, tuple)) and depth <= MAX_INPUT_DEPTH:
        for item in value:
            yield from iter_tensors(item, depth + 1)
