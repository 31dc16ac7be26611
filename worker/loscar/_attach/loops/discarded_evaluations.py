"""Answers the evaluations of a script that skips forward to a snapshot, which will replace all of their results.

The script decides by the numbers of its earlier start meanwhile, so any output of the right shape will do. The training
thread owns this object.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import Tensor, nn

from loscar._hooks.tensors import pytree

MAX_KEPT_BYTES = 256 << 20
"""Beyond this size, only the latest output is kept."""

_SCALARS = bool, int, float, str, type(None)


class DiscardedEvaluations:
    """Repeats a module's earlier output for inputs of the same shapes.

    Attributes:
        is_active: Whether the results of evaluations are discarded.
        has_repeated: Whether the script has received an earlier output.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.has_repeated = False
        self._outputs: dict[Hashable, Any] = {}
        self._num_bytes = 0

    def close(self) -> None:
        self.is_active = False
        self._outputs.clear()

    def call(self, module: nn.Module, inputs: object, compute: Callable[[], Any]) -> Any:
        """Return the result of `compute`, which calls `module` with `inputs`, or a copy of a similar one."""
        if module.training or torch.is_grad_enabled() or (shapes := _describe(inputs)) is None:
            return compute()
        if (module, shapes) in self._outputs:
            self.has_repeated = True
            return _copy(self._outputs[module, shapes])

        output = compute()
        if _describe(output) is not None:
            if self._num_bytes > MAX_KEPT_BYTES:
                self._num_bytes -= _count_bytes(self._outputs.popitem()[1])
            self._outputs[module, shapes] = _copy(output)
            self._num_bytes += _count_bytes(output)
        return output


def _describe(value: object) -> Hashable | None:
    """Return the structure, shapes and scalars of a value, or None if it has other objects than ordinary tensors."""
    leaves, structure = pytree.tree_flatten(value)
    if not all(type(leaf) in _SCALARS or (type(leaf) is Tensor and not leaf.is_nested) for leaf in leaves):
        return None
    return str(structure), *((leaf.shape, leaf.dtype) if type(leaf) is Tensor else leaf for leaf in leaves)


def _copy(value: object) -> Any:
    return pytree.tree_map_only(Tensor, Tensor.clone, value)


def _count_bytes(value: object) -> int:
    return sum(leaf.numel() * leaf.element_size() for leaf in pytree.tree_leaves(value) if type(leaf) is Tensor)
