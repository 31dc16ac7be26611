"""Notices when a module trains other tensors than those that the run averages.

These are the ones that it had when it joined. To replace, add or unfreeze one afterwards is ordinary PyTorch, and
nothing else would tell that each worker trains it alone from then on.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import NoReturn

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from loscar_core.errors import ModelChangedError

log = logging.getLogger("loscar.worker")

INT_DTYPE_BY_ITEMSIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Types that show a value's bits, by its size in bytes."""


class ModelChangeDetector:
    """Compares a module with what it was when it joined.

    Args:
        module: without wrappers.
        synced_parameters: the parameters that it trained then, by name.
    """

    def __init__(self, module: nn.Module, synced_parameters: Mapping[str, Tensor]) -> None:
        self._module = module
        self._averaged = synced_parameters
        self._with_buffers: dict[str, nn.Module | None] = {  # None once they are not averaged, which was said
            name: part for name, part in module.named_modules() if _saved_buffers(part)
        }
        self._untrained: dict[int, int] = {}  # checksums of unfrozen parameters
        self._looks = 0  # since there are any
        self._accept()

    def _accept(self) -> None:
        """Remember what the module consists of."""
        averaged = {id(p) for p in self._averaged.values()}
        self._others = [p for p in self._module.parameters() if id(p) not in averaged]
        self._tables = [table for part in self._module.modules() for table in (part._parameters, part._modules)]
        self._lengths = list(map(len, self._tables))
        self._content = [(table, name, value) for table in self._tables for name, value in table.items()]

    def _is_as_before(self) -> bool:
        for table, name, value in self._content:
            if table.get(name) is not value:
                return False
        return self._lengths == list(map(len, self._tables))

    def check(self) -> None:
        """Takes a fraction of a microsecond for each tensor and layer, and longer only if something has changed.

        Raises:
            ModelChangedError: the module trains a tensor that is not averaged, or has lost one that is.
        """
        if not self._is_as_before():
            self._compare()
            self._accept()
        self._look_at_unfrozen([p for p in self._others if p.requires_grad])

    def _look_at_unfrozen(self, parameters: Sequence[Tensor]) -> None:
        """To require gradients is not yet to be trained: who trains one network against another switches that on and
        off. So their values have to change."""
        self._looks = self._looks + 1 if parameters else 0
        if not parameters:
            self._untrained.clear()
        elif self._looks & (self._looks - 1) == 0:  # 1, 2, 4, 8, …, since a checksum reads all values
            for p in parameters:
                now = _checksum(p)
                if self._untrained.setdefault(id(p), now) != now:
                    self._refuse(self._name(p), "was frozen, and is trained now")

    def _compare(self) -> None:
        """The module consists of other things than before: raises ModelChangedError if that concerns the run."""
        present = dict(self._module.named_parameters(remove_duplicate=False))
        here = {id(p) for p in present.values()} | {id(part) for part in self._module.modules()}
        known = {id(p) for p in (*self._averaged.values(), *self._others)}
        for name, p in self._averaged.items():
            if id(p) not in here:  # under another name it is averaged all the same
                self._refuse(name, "was replaced after joining" if name in present else "was removed after joining")
        for name, part in list(self._with_buffers.items()):
            if part is not None and id(part) not in here:
                if isinstance(part, _NormBase):  # training surely changes its running means
                    self._refuse(name, "was replaced or removed after joining")
                self._with_buffers[name] = None
                log.warning("%s was replaced or removed after joining: its buffers are not averaged any more", name)
        for name, part in self._module.named_modules():
            if name not in self._with_buffers and _saved_buffers(part):
                self._with_buffers[name] = None
                log.warning("%s got buffers after joining, such as a mask: each worker ends with its own", name)
        for name, p in present.items():
            if p.requires_grad and id(p) not in known:
                self._refuse(name, "was added after joining")

    def _name(self, parameter: Tensor) -> str:
        return next(name for name, p in self._module.named_parameters() if p is parameter)

    @staticmethod
    def _refuse(name: str, what: str) -> NoReturn:
        raise ModelChangedError(f"{name} {what}: the run would not average what is trained")


def _saved_buffers(part: nn.Module) -> bool:
    return any(b is not None and key not in part._non_persistent_buffers_set for key, b in part._buffers.items())


def _checksum(parameter: Tensor) -> int:
    """The sum of its values' bits. On a GPU this waits for the training."""
    values = torch.view_as_real(parameter.detach()) if parameter.is_complex() else parameter.detach()
    return int(values.view(INT_DTYPE_BY_ITEMSIZE[values.itemsize]).sum())
