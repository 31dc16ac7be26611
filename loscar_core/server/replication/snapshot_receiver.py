"""Receives states from workers."""

from __future__ import annotations

import math

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedError, RefusedError
from loscar_core.protocol.messages import Purpose, StateOffer, VectorChunk
from loscar_core.protocol.replica import Floats, Replica, as_bytes
from loscar_core.protocol.sizes import Sizes


class StateTransfer:
    """A vector that is arriving from a worker: the initial model, or the anchor of a recovery.

    Args:
        peer: the donor's stream.
        dimension: number of parameters.
        statistics: number of statistics values.
        sizes: of messages.
        purpose: the kind of vector.
        now: server clock.
        checksum: of an anchor, as its worker claimed it.
    """

    def __init__(
        self,
        peer: int,
        dimension: int,
        statistics: int,
        sizes: Sizes,
        purpose: Purpose,
        now: float,
        checksum: int | None = None,
    ) -> None:
        self.peer = peer
        self._asked_s = now
        self._stream = sizes.stream
        self.purpose = purpose
        self.offer: StateOffer | None = None
        self._dimension = dimension
        self._size = dimension + statistics
        self._values: Floats | None = None
        self._filled = 0
        self._expected = checksum
        self._checksum = 0

    def add(self, chunk: VectorChunk) -> bool:
        """Receive a slice; True if the vector is complete now.

        Raises:
            MalformedError, NonFiniteError: nothing was changed.
            RefusedError: the server has no memory for it.
        """
        if chunk.purpose is not self.purpose or (self.purpose is Purpose.ANCHOR and self.offer is None):
            raise MalformedError(f"a chunk of {chunk.purpose.name} where {self.purpose.name} was asked for")
        if chunk.total != self._size or chunk.offset != self._filled:
            raise MalformedError(
                f"a vector chunk at {chunk.offset} of {chunk.total}; {self._filled} of {self._size} was next"
            )
        values = chunk.floats
        if values.size > self._size - self._filled:
            raise MalformedError(f"a vector chunk of {values.size} values at {chunk.offset} of {self._size}")
        require_finite(values[: max(0, self._dimension - self._filled)], "the model")
        if self._values is None:
            try:
                self._values = np.empty(self._size, np.float32)
            except MemoryError:
                raise RefusedError(f"a model of {self._size} coordinates does not fit into this server") from None
        self._values[self._filled : self._filled + values.size] = values
        self._filled += values.size
        self._checksum = crc32(as_bytes(values), self._checksum)
        if self.whole and self._expected is not None and self._checksum != self._expected:
            raise MalformedError("not the state that the worker said it has")
        return self.whole

    @property
    def whole(self) -> bool:
        return self._filled == self._size

    def overdue_at(self, patience_s: float) -> float:
        """When the donor counts as too slow (R12); its time is per message, not for the whole vector."""
        return math.inf if self.whole else self._asked_s + patience_s * (1 + self._filled // self._stream)

    def replica(self) -> Replica:
        """The state, once it is complete."""
        assert self._values is not None
        vector = self._values[: self._dimension]
        statistics = self._values[self._dimension :].copy()
        if self.offer is None:
            return Replica.initial(vector, statistics)
        return Replica.offered(self.offer, vector, statistics)
