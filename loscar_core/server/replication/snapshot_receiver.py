"""Receives the whole model from a worker, to start or to recover a run."""

from __future__ import annotations

import math

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.errors import MalformedMessageError, RejectedError
from loscar_core.protocol.blocks import BlockReceiver
from loscar_core.protocol.global_model_replica import GlobalModelReplica, as_bytes
from loscar_core.protocol.messages import Hello, SnapshotChunk, SnapshotHeader, SnapshotKind, SnapshotRequest
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.units import ceil_div


class IncomingWorkerSnapshot:
    """A snapshot (all model values) that a worker is sending: a new run's initial model, or a recovered global model.

    The values outlive the stream of the donor, the worker that sends them. Any worker that reports the same model can
    continue the upload, and the checksum of all values then verifies that the pieces belong together.

    Args:
        hello: The hello of the first donor.

    Attributes:
        peer: ID of the stream on which the values were last requested.
        incarnation: ID of that stream's worker process.
        advanced_s: Server time at which the upload last advanced by a chunk of the smallest size.
    """

    def __init__(self, hello: Hello, sizes: TransferSizes, kind: SnapshotKind) -> None:
        self.kind = kind
        self.header: SnapshotHeader | None = None
        self.peer = -1
        self.incarnation = hello.incarnation
        self.advanced_s = -math.inf
        self._hello = hello
        self._chunk_size = sizes.snapshot_chunk_size
        self._min_chunk_size = min(sizes.min_snapshot_chunk_size, sizes.snapshot_chunk_size)
        self._size = hello.layout.num_parameters + hello.layout.buffer_size
        self._receiver: BlockReceiver | None = None
        self._checksum = 0
        self._requested_s = 0.0
        self._requested_offset = 0

    @property
    def filled(self) -> int:
        """Number of values that have arrived."""
        return 0 if self._receiver is None else self._receiver.offset

    def is_held_by(self, hello: Hello) -> bool:
        """Return whether the worker that sent `hello` reports the model of which this snapshot has a prefix."""
        first = self._hello
        sizes = hello.layout.num_parameters, hello.layout.buffer_size
        if sizes != (first.layout.num_parameters, first.layout.buffer_size):
            return False
        if self.kind is SnapshotKind.REPLICA and (hello.position, hello.digest) != (first.position, first.digest):
            return False
        return hello.vector_checksum == first.vector_checksum

    def request_from(self, peer: int, incarnation: bytes, now: float) -> SnapshotRequest:
        """Make the worker on the stream `peer` the donor, and return the request for the missing values."""
        self.peer = peer
        self.incarnation = incarnation
        self.header = None
        self._requested_s = now
        self._requested_offset = self.filled
        return SnapshotRequest(self.kind, self.filled)

    def discard_values(self) -> None:
        self._receiver = None
        self._requested_offset = self._checksum = 0

    def add(self, chunk: SnapshotChunk, now: float) -> None:
        """Store the next chunk of the snapshot.

        Raises:
            MalformedMessageError: If the chunk is unexpected, or a replica from one stream has the wrong checksum.
            NonFiniteError: If a parameter is NaN or infinite.
            RejectedError: If the server cannot allocate the snapshot.
        """
        if chunk.kind is not self.kind or (self.kind is SnapshotKind.REPLICA and self.header is None):
            raise MalformedMessageError(f"unexpected {chunk.kind.name} chunk; the server requested {self.kind.name}")
        if self._receiver is None:
            try:
                self._receiver = BlockReceiver(np.empty(self._size, np.float32), self._hello.layout.num_parameters)
            except MemoryError:
                raise RejectedError(f"a model of {self._size} coordinates does not fit into this server") from None
        values = chunk.decoded_values
        self._receiver.add(chunk.offset, chunk.total, values)
        if ceil_div(self.filled, self._min_chunk_size) > ceil_div(chunk.offset, self._min_chunk_size):
            self.advanced_s = now
        self._checksum = crc32(as_bytes(values), self._checksum)
        if self.kind is SnapshotKind.REPLICA and not self._requested_offset and self._has_wrong_checksum:
            raise MalformedMessageError("the snapshot does not match the checksum that the worker reported")

    @property
    def _has_wrong_checksum(self) -> bool:
        return self.is_complete and self._checksum != self._hello.vector_checksum

    @property
    def mixes_models(self) -> bool:
        """Whether the upload was resumed, and its pieces do not add up to the model that the donors reported."""
        return self._requested_offset > 0 and self._has_wrong_checksum

    @property
    def is_complete(self) -> bool:
        return self.filled == self._size

    def measure_request(self, now: float) -> tuple[int, float]:
        """Return the uncompressed bytes that have arrived since the latest request, and the seconds since then."""
        return np.dtype(np.float32).itemsize * (self.filled - self._requested_offset), now - self._requested_s

    def deadline(self, timeout_s: float) -> float:
        """Return the server time at which the worker sending the model is too slow.

        The worker has `timeout_s` for each chunk of the default size. Under a bandwidth limit it may need longer, so it
        also has `timeout_s` after each advance.
        """
        num_chunks = (self.filled - self._requested_offset) // self._chunk_size
        deadline_s = max(self._requested_s + timeout_s * num_chunks, self.advanced_s) + timeout_s
        return math.inf if self.is_complete else deadline_s

    def to_replica(self) -> GlobalModelReplica:
        """Return the completely received model as the server's replica."""
        assert self._receiver is not None
        vector, buffers = self._receiver.parameters, self._receiver.buffers.copy()
        if self.header is None:
            return GlobalModelReplica.initial(vector, buffers)
        return GlobalModelReplica.from_snapshot(self.header, vector, buffers)
