"""Receives states from workers."""

from __future__ import annotations

import math

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedMessageError, RejectedError
from loscar_core.protocol.messages import SnapshotChunk, SnapshotHeader, SnapshotKind
from loscar_core.protocol.replica import Floats, Replica, as_bytes
from loscar_core.protocol.sizes import Sizes


class DonorTransfer:
    """A vector that is arriving from a worker: the initial model, or the anchor of a recovery.

    Args:
        peer: the donor's stream.
        num_parameters: number of parameters.
        buffer_size: number of statistics values.
        sizes: of messages.
        kind: the kind of vector.
        now: server clock.
        checksum: of an anchor, as its worker claimed it.
    """

    def __init__(
        self,
        peer: int,
        num_parameters: int,
        buffer_size: int,
        sizes: Sizes,
        kind: SnapshotKind,
        now: float,
        checksum: int | None = None,
    ) -> None:
        self.peer = peer
        self._asked_s = now
        self._stream = sizes.snapshot_chunk_size
        self.kind = kind
        self.header: SnapshotHeader | None = None
        self._dimension = num_parameters
        self._size = num_parameters + buffer_size
        self._values: Floats | None = None
        self._filled = 0
        self._expected = checksum
        self._checksum = 0

    def add(self, chunk: SnapshotChunk) -> bool:
        """Receive a slice; True if the vector is complete now.

        Raises:
            MalformedMessageError, NonFiniteError: nothing was changed.
            RejectedError: the server has no memory for it.
        """
        if chunk.kind is not self.kind or (self.kind is SnapshotKind.ANCHOR and self.header is None):
            raise MalformedMessageError(f"a chunk of {chunk.kind.name} where {self.kind.name} was asked for")
        if chunk.total != self._size or chunk.offset != self._filled:
            raise MalformedMessageError(
                f"a vector chunk at {chunk.offset} of {chunk.total}; {self._filled} of {self._size} was next"
            )
        values = chunk.decoded_values
        if values.size > self._size - self._filled:
            raise MalformedMessageError(f"a vector chunk of {values.size} values at {chunk.offset} of {self._size}")
        require_finite(values[: max(0, self._dimension - self._filled)], "the model")
        if self._values is None:
            try:
                self._values = np.empty(self._size, np.float32)
            except MemoryError:
                raise RejectedError(f"a model of {self._size} coordinates does not fit into this server") from None
        self._values[self._filled : self._filled + values.size] = values
        self._filled += values.size
        self._checksum = crc32(as_bytes(values), self._checksum)
        if self.is_complete and self._expected is not None and self._checksum != self._expected:
            raise MalformedMessageError("not the state that the worker said it has")
        return self.is_complete

    @property
    def is_complete(self) -> bool:
        return self._filled == self._size

    def deadline(self, timeout_s: float) -> float:
        """When the donor counts as too slow (R12); its time is per message, not for the whole vector."""
        return math.inf if self.is_complete else self._asked_s + timeout_s * (1 + self._filled // self._stream)

    def to_replica(self) -> Replica:
        """The state, once it is complete."""
        assert self._values is not None
        vector = self._values[: self._dimension]
        statistics = self._values[self._dimension :].copy()
        if self.header is None:
            return Replica.initial(vector, statistics)
        return Replica.from_snapshot(self.header, vector, statistics)
