"""Keeps the model with which a run began, so that a late worker that has it needs only compressed differences."""

from __future__ import annotations

import numpy as np

from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.selection.selectors import Indexer, coordinate_span
from loscar_core.units import ceil_div


class InitialModel:
    """A copy-on-write copy of a replica before its first round. Copying a large model at once would block the server.

    Args:
        storage: Float32 array that receives the parameters.
        block_size: Number of values that are copied together.
    """

    def __init__(self, replica: GlobalModelReplica, storage: Floats, block_size: int) -> None:
        self._live = replica
        self._initial = replica.copy(storage)
        self._block_size = block_size
        self._is_copied = np.zeros(ceil_div(storage.size, block_size), np.bool_)

    def preserve(self, indexer: Indexer) -> None:
        """Copy the given coordinates unless that has been done. Call this before a round changes them."""
        start, stop = coordinate_span(indexer)
        for index in range(start // self._block_size, ceil_div(stop, self._block_size)):
            if not self._is_copied[index]:
                block = slice(index * self._block_size, (index + 1) * self._block_size)
                self._initial.vector[block] = self._live.vector[block]
                self._is_copied[index] = True

    def to_replica(self) -> GlobalModelReplica:
        """Return the complete initial replica, which must not be changed."""
        self.preserve(slice(0, self._live.vector.size))
        return self._initial
