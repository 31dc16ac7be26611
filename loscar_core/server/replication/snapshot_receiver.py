"""Receives the whole model from a worker, to start or to recover a run."""

from __future__ import annotations

import math

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedMessageError, RejectedError
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica, as_bytes
from loscar_core.protocol.messages import SnapshotChunk, SnapshotHeader, SnapshotKind
from loscar_core.protocol.transfer_sizes import TransferSizes


class IncomingWorkerSnapshot:
    """A snapshot (all model values) that a worker is sending: a new run's initial model, or a recovered global model.

    Args:
        peer: ID of the stream of the donor, the worker that sends the snapshot.
        num_parameters: Number of parameter values.
        buffer_size: Number of buffer values, which follow the parameters.
        sizes: The protocol's message sizes.
        kind: The requested kind of snapshot.
        now: Server time of the request.
        checksum: The expected CRC-32 of all values, or None to skip this check.
    """

    def __init__(
        self,
        peer: int,
        num_parameters: int,
        buffer_size: int,
        sizes: TransferSizes,
        kind: SnapshotKind,
        now: float,
        checksum: int | None = None,
    ) -> None:
        self.peer = peer
        self._requested_s = now
        self._chunk_size = sizes.snapshot_chunk_size
        self.kind = kind
        self.header: SnapshotHeader | None = None
        self._num_parameters = num_parameters
        self._size = num_parameters + buffer_size
        self._values: Floats | None = None
        self._filled = 0
        self._expected_checksum = checksum
        self._checksum = 0

    def add(self, chunk: SnapshotChunk) -> bool:
        """Store the next chunk of the snapshot (the model that a worker sends), and return whether it is complete.

        Raises:
            MalformedMessageError: If the chunk is unexpected, or the complete snapshot has the wrong checksum.
            NonFiniteError: If a parameter is NaN or infinite.
            RejectedError: If the server cannot allocate the snapshot.
        """
        if chunk.kind is not self.kind or (self.kind is SnapshotKind.ANCHOR and self.header is None):
            raise MalformedMessageError(f"unexpected {chunk.kind.name} chunk; the server requested {self.kind.name}")
        if chunk.total != self._size or chunk.offset != self._filled:
            raise MalformedMessageError(
                f"snapshot chunk at offset {chunk.offset} of {chunk.total}; expected {self._filled} of {self._size}"
            )
        values = chunk.decoded_values
        if values.size > self._size - self._filled:
            raise MalformedMessageError(
                f"snapshot chunk of {values.size} values at {chunk.offset} exceeds {self._size}"
            )
        require_finite(values[: max(0, self._num_parameters - self._filled)], "the model")
        if self._values is None:
            try:
                self._values = np.empty(self._size, np.float32)
            except MemoryError:
                raise RejectedError(f"a model of {self._size} coordinates does not fit into this server") from None
        self._values[self._filled : self._filled + values.size] = values
        self._filled += values.size
        self._checksum = crc32(as_bytes(values), self._checksum)
        if self.is_complete and self._expected_checksum is not None and self._checksum != self._expected_checksum:
            raise MalformedMessageError("the snapshot does not match the checksum that the worker reported")
        return self.is_complete

    @property
    def is_complete(self) -> bool:
        return self._filled == self._size

    def deadline(self, timeout_s: float) -> float:
        """Return the server time at which the worker sending the model is too slow, allowing `timeout_s` per chunk."""
        return math.inf if self.is_complete else self._requested_s + timeout_s * (1 + self._filled // self._chunk_size)

    def to_replica(self) -> GlobalModelReplica:
        """Return the completely received model as the server's copy of the global model."""
        assert self._values is not None
        vector = self._values[: self._num_parameters]
        buffers = self._values[self._num_parameters :].copy()
        if self.header is None:
            return GlobalModelReplica.initial(vector, buffers)
        return GlobalModelReplica.from_snapshot(self.header, vector, buffers)
