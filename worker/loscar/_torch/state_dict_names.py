"""Finds the names under which a module's `state_dict` has each tensor, so that `load_state_dict` accepts model files.

These can differ from the registered names, because a module may omit or rename entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import torch
from torch import Tensor, nn

from loscar._torch.module_wrappers import unwrapped_name
from loscar_core.protocol.model_layout import TensorSpec


class StateDictNames:
    """The keys of a module's `state_dict`, without the components that wrappers add."""

    def __init__(self, module: nn.Module) -> None:
        named = (*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False))
        self._tensors = {unwrapped_name(module, name): tensor for name, tensor in named}
        self._registered: dict[int, set[str]] = {}  # By the tensor's id.
        for name, tensor in self._tensors.items():
            self._registered.setdefault(id(tensor), set()).add(name)
        self._keys: set[str] = set()
        self._renamed: dict[object, set[str]] = {}  # By the tensor's memory, because the entries are detached.
        for key, value in module.state_dict().items():
            name = unwrapped_name(module, key)
            self._keys.add(name)
            if name not in self._tensors and (memory := _memory_of(value)) is not None:
                self._renamed.setdefault(memory, set()).add(name)

    def describe(self, spec: TensorSpec) -> TensorSpec:
        """Return the spec of a registered tensor, with `persistent` and `aliases` as `state_dict` has them."""
        tensor = self._tensors[spec.name]
        if tensor.is_complex():  # The run stores it as real pairs, which the module could not load.
            return replace(spec, persistent=False)
        names = (self._registered[id(tensor)] & self._keys) | self._renamed.pop(_memory_of(tensor), set())
        return replace(spec, persistent=spec.name in names, aliases=tuple(sorted(names - {spec.name})))

    def describe_trained(self, spec: TensorSpec) -> TensorSpec:
        """Return `describe(spec)`, but never omit the tensor. A module may save it only once it has been trained."""
        described = self.describe(spec)
        return described if described.saved_names else replace(described, persistent=True)

    def are_covered_by(self, specs: Iterable[TensorSpec]) -> bool:
        """Return whether a model file with these tensors has every key."""
        return self._keys <= {name for spec in specs for name in spec.saved_names}


def _memory_of(value: object) -> tuple[object, ...] | None:
    """Return a key that is equal for a dense tensor and its detached version, or None for any other value."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter) or value.layout is not torch.strided:
        return None
    return (value.device, value.data_ptr(), value.dtype, value.shape, value.stride()) if value.data_ptr() else None
