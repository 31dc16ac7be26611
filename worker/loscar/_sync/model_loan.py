"""Gives a module the global model for a while, without losing what a script writes to the module meanwhile."""

from __future__ import annotations

from contextlib import ExitStack

import torch
from torch import Tensor

from loscar._sync.server_group import ServerGroup
from loscar._torch.flat_model import FlatModel


class ModelLoan:
    """Swaps the global model in for a script that does not know about it. The training thread owns it.

    Attributes:
        is_active: Whether the module holds the global model.
        num_edited: Number of loans during which the script has changed the module.
    """

    def __init__(self, servers: ServerGroup, flat_model: FlatModel) -> None:
        self.is_active = False
        self.num_edited = 0
        self._servers = servers
        self._model = flat_model
        self._swap = ExitStack()
        self._lent_values: list[Tensor] = []

    def begin(self) -> None:
        """Load the global model into the module."""
        self._swap.enter_context(self._model.swap_values(*self._servers.copy_global_model()))
        self._lent_values = [tensor.to("cpu", copy=True) for tensor in self._list_tensors()]
        self.is_active = True

    def end(self) -> None:
        """Restore the local model, except for the values that the script has changed. Without a loan, do nothing."""
        if not self.is_active:
            return
        self.is_active = False
        lent_values, self._lent_values = self._lent_values, []
        edits = {}
        with self._swap:
            for index, (tensor, lent) in enumerate(zip(self._list_tensors(), lent_values, strict=False)):
                current = tensor.cpu()
                if current.shape == lent.shape and not torch.equal(current, lent):
                    edits[index] = current != lent, current.clone()

        self.num_edited += bool(edits)
        tensors = self._list_tensors()
        for index, (is_edited, values) in edits.items():
            tensors[index].copy_(torch.where(is_edited, values, tensors[index].cpu()))

    def _list_tensors(self) -> list[Tensor]:
        self._model.reattach_parameters()  # An assignment to `data` gives a parameter other memory.
        return [tensor.data for tensor in (*self._model.storages, *self._model.buffers.list_tensors())]
