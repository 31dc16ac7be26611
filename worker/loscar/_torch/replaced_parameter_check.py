"""Detects parameters that are replaced, added or unfrozen after a model has joined a run.

The run averages only the parameters that were trainable at the time of joining. Without this check, each worker would
silently train any other parameter on its own.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import NoReturn

import torch
from torch import Tensor, nn

from loscar._hooks.tensors import NormBase
from loscar._torch.sharding import local_values
from loscar._torch.unshared_state import UnsharedState
from loscar_core.errors import ModelChangedError

INT_DTYPE_BY_ITEMSIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Integer dtypes for reinterpreting the bits of a value, by size in bytes."""


class ModelChangeDetector:
    """Compares a module with its structure at the time of joining.

    Args:
        module: The model, without DDP or `torch.compile` wrappers.
        synced_parameters: The parameters that the run averages, by name.
    """

    def __init__(self, module: nn.Module, synced_parameters: Mapping[str, Tensor], unshared: UnsharedState) -> None:
        self._unshared = unshared
        self._module = module
        self._synced = synced_parameters
        # The value is None after the report that a submodule's buffers are not averaged.
        self._buffer_owners: dict[str, nn.Module | None] = {
            name: submodule for name, submodule in module.named_modules() if _has_persistent_buffers(submodule)
        }
        self._checksums: dict[int, int] = {}  # Of unfrozen parameters, by id.
        self._checks_since_unfreeze = 0
        self.is_enabled = True
        self._record_structure()

    def _record_structure(self) -> None:
        synced_ids = {id(p) for p in self._synced.values()}
        self._parameters = tuple(self._module.parameters())
        self._unsynced = [p for p in self._parameters if id(p) not in synced_ids]
        self._tables = [
            table for submodule in self._module.modules() for table in (submodule._parameters, submodule._modules)
        ]
        self._lengths = list(map(len, self._tables))
        self._filled_tables = list(filter(None, self._tables))
        self._entries = [value for table in self._tables for value in table.values()]

    def _is_structure_unchanged(self) -> bool:
        values = chain.from_iterable(map(operator.methodcaller("values"), self._filled_tables))
        return self._lengths == list(map(len, self._tables)) and all(map(operator.is_, values, self._entries))

    def iter_parameters(self) -> Iterable[Tensor]:
        """Return the items of `module.parameters()`, without its slow traversal if the structure is unchanged."""
        return self._parameters if self._is_structure_unchanged() else self._module.parameters()

    def check(self, *, visits_all: bool = True) -> None:
        """Check that the run still averages everything that the module trains.

        If nothing has changed, this takes a fraction of a microsecond per tensor and layer.

        Args:
            visits_all: Whether to compare the module's structure too, and not only its frozen parameters.

        Raises:
            ModelChangedError: If the module trains a tensor that is not averaged, or has lost an averaged tensor.
        """
        if not self.is_enabled:
            return
        if visits_all and not self._is_structure_unchanged():
            self._check_structure()
            self._record_structure()
        self._check_unfrozen([p for p in self._unsynced if p.requires_grad])

    def _check_unfrozen(self, parameters: Sequence[Tensor]) -> None:
        """Raise ModelChangedError if the values of a formerly frozen parameter change.

        `requires_grad` alone is not enough, because adversarial training switches it on and off.
        """
        if not parameters:
            self._checks_since_unfreeze = 0
            self._checksums.clear()
            return
        self._checks_since_unfreeze += 1
        if self._checks_since_unfreeze.bit_count() == 1:  # Only at powers of two: a checksum reads all values.
            for p in parameters:
                checksum = _checksum(p)
                if self._checksums.setdefault(id(p), checksum) != checksum:
                    name = next(name for name, other in self._module.named_parameters() if other is p)
                    self._raise_changed(name, "was frozen, and is trained now")

    def _check_structure(self) -> None:
        """Raise ModelChangedError if a structural change affects training, and report one that only affects buffers."""
        present = dict(self._module.named_parameters(remove_duplicate=False))
        present_ids = {id(p) for p in present.values()} | {id(submodule) for submodule in self._module.modules()}
        known_ids = {id(p) for p in (*self._synced.values(), *self._unsynced)}

        for name, p in self._synced.items():
            if id(p) not in present_ids:  # A parameter that was only renamed is still averaged.
                self._raise_changed(
                    name, "was replaced after joining" if name in present else "was removed after joining"
                )

        for name, submodule in list(self._buffer_owners.items()):
            if submodule is not None and id(submodule) not in present_ids:
                if isinstance(submodule, NormBase):  # Training always changes its running statistics.
                    self._raise_changed(name, "was replaced or removed after joining")
                self._buffer_owners[name] = None
                self._unshared.report(
                    f"{name} was replaced or removed after joining", "Change the values of its buffers instead"
                )
        for name, submodule in self._module.named_modules():
            if name not in self._buffer_owners and _has_persistent_buffers(submodule):
                self._buffer_owners[name] = None
                self._unshared.report(
                    f"{name or 'the model'} got a buffer after joining",
                    "Register it before the first step, as `prune.identity` does for a mask",
                )

        for name, p in present.items():
            if p.requires_grad and id(p) not in known_ids:
                self._raise_changed(name, "was added after joining")

    @staticmethod
    def _raise_changed(name: str, change: str) -> NoReturn:
        raise ModelChangedError(f"{name} {change}: the run would not average what is trained")


def _has_persistent_buffers(module: nn.Module) -> bool:
    return any(b is not None and key not in module._non_persistent_buffers_set for key, b in module._buffers.items())


def _checksum(parameter: Tensor) -> int:
    """Return the sum of the parameter's values, reinterpreted as integers. This synchronizes with a GPU."""
    values = local_values(parameter).detach()
    values = torch.view_as_real(values) if values.is_complex() else values
    return int(values.view(INT_DTYPE_BY_ITEMSIZE[values.itemsize]).sum())
