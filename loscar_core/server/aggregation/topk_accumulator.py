"""Accumulates the contributions to a top-k round, in which each worker selects its own coordinates.

A bucket is a range of coordinates. Its aggregate covers the union of the coordinates that the workers sent in it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import decode, value_count
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.model_buffers import MAX_MAGNITUDE
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.topk_chunks import SparseBucket, encode_sparse_chunks
from loscar_core.selection.selectors import Indices
from loscar_core.server.aggregation.accumulator import BucketSum, RoundAccumulator
from loscar_core.server.aggregation.update_rule import aggregate


@dataclass(slots=True)
class _SparseUpload:
    """One worker's sparse contribution to a bucket while its chunks arrive. `sparse` is None for a resend."""

    sparse: SparseBucket | None
    filled: int = 0
    crc: int = 0

    def record(self, message: Contribution, count: int) -> None:
        """Count a chunk of `count` values, and add its bytes to the CRC."""
        self.filled += count
        self.crc = crc32(message.values, crc32(message.indices, self.crc))


@dataclass(slots=True)
class _ClosedBucket:
    """The aggregate of one bucket of a top-k round: changed coordinates, new values and quantization errors."""

    indices: Indices
    values: Floats
    residual: Floats | None


class TopKAccumulator(RoundAccumulator):
    """Accumulates the workers' updates for a top-k round, in which each worker selects its own coordinates.

    `indexer` is valid only after all values have been averaged, because it depends on the workers' choices.
    """

    def __init__(self, plan: RoundPlan, *args: Any) -> None:
        super().__init__(plan, *args)
        self._expected_count = min(plan.count, self._replica.vector.size)
        self._uploads: dict[tuple[int, int], _SparseUpload] = {}  # Keyed by (bucket index, slot).
        self._indices: dict[tuple[int, int], Indices] = {}
        self._totals: dict[int, dict[int, int]] = {}  # slot -> bucket index -> announced number of values
        self._closed: dict[int, _ClosedBucket] = {}

    @property
    def is_empty(self) -> bool:
        return super().is_empty and not self._uploads

    def drop_partial_contribution(self, slot: int) -> None:
        super().drop_partial_contribution(slot)
        for key in [key for key in self._uploads if key[1] == slot]:
            del self._uploads[key]
        announced = self._totals.get(slot, {})
        self._totals[slot] = {
            index: total for index, total in announced.items() if self.has_received_bucket(slot, index)
        }

    def _add_parameter_chunk(self, state: BucketSum, slot: int, message: Contribution) -> bool:
        bucket = state.bucket
        key = bucket.index, slot
        if slot in state.received:
            self._check_resent_chunk(state, slot, message)
            return False
        if state.aggregate_chunks is not None:
            return False  # The bucket was closed without this member, which will send the progress later.
        upload = self._uploads.get(key)
        if upload is None:
            if self.reopened and message.offset > 0:
                return False  # The first chunks were dropped when the round was reopened. The worker resends them.
            self._check_total(slot, bucket, message.total)
            upload = _SparseUpload(SparseBucket(bucket, self.plan.wire_dtype, message.total, MAX_MAGNITUDE))
        sparse = upload.sparse
        assert sparse is not None
        before = sparse.filled
        sparse.add(message)
        upload.record(message, sparse.filled - before)
        self._uploads[key] = upload
        self._totals.setdefault(slot, {})[bucket.index] = message.total
        if not sparse.is_complete:
            return False
        indices, values = sparse.concatenate()
        del self._uploads[key]
        self._indices[key] = indices
        state.store(slot, upload.crc, values)
        return True

    def _check_total(self, slot: int, bucket: Bucket, total: int) -> None:
        """Check that a worker which announces `total` values in this bucket can still send exactly k in the round."""
        announced = self._totals.get(slot, {})
        unannounced = self._expected_count - sum(announced.values()) - total
        remaining_capacity = sum(
            p.size for p in self.parameter_buckets if p.index != bucket.index and p.index not in announced
        )
        if not 0 <= unannounced <= remaining_capacity:
            total_announced = self._expected_count - unannounced
            raise MalformedMessageError(
                f"bucket {bucket.index}: {total_announced} values announced, {remaining_capacity} coordinates left, "
                f"but the selection has {self._expected_count} values"
            )

    def _check_resent_chunk(self, state: BucketSum, slot: int, message: Contribution) -> None:
        """Check that an update which a worker sends a second time has the same indices and values as the first time."""
        bucket = state.bucket
        key = bucket.index, slot
        total = self._totals[slot][bucket.index]
        resent = self._uploads.get(key)
        if resent is None or message.offset == 0:
            resent = self._uploads[key] = _SparseUpload(None)
        count = value_count(self.plan.wire_dtype, len(message.values), total - resent.filled)
        resent.record(message, count)
        if message.total != total or resent.filled > total or (total > 0 and not count):
            raise MalformedMessageError(f"bucket {bucket.index} was resent with a different number of values")
        if resent.filled == total:
            del self._uploads[key]
            if resent.crc != state.received[slot]:
                raise MalformedMessageError(f"bucket {bucket.index} was resent with different bytes")

    def _iter_updates_on_union(self, state: BucketSum, union: Indices) -> Iterator[EncodedVector]:
        """Yield each worker's sparse update in `state`, padded with zeros to the coordinates in `union`."""
        for slot in state.included:
            update = np.zeros(union.size, np.float32)
            update[np.searchsorted(union, self._indices.pop((state.bucket.index, slot)))] = state.updates[slot].decode()
            yield EncodedVector.from_float32(update)

    def aggregate_bucket(self, index: int, message_bytes: int) -> list[AggregateChunk]:
        chunks = super().aggregate_bucket(index, message_bytes)
        for key in [key for key in self._uploads if key[0] == index]:
            del self._uploads[key]
        if self.is_complete:
            self.indexer = np.concatenate([self._closed[bucket.index].indices for bucket in self.parameter_buckets])
        return chunks

    def _close_parameters(self, state: BucketSum, message_bytes: int, included: bytes) -> list[AggregateChunk]:
        bucket, wire_dtype = state.bucket, self.plan.wire_dtype
        assert state.weights is not None
        touched = np.zeros(bucket.size, np.bool_)
        for slot in state.included:
            touched[self._indices[bucket.index, slot] - bucket.start] = True
        union = np.flatnonzero(touched).astype(np.int64, copy=False) + bucket.start
        update = aggregate(state.weights, self._iter_updates_on_union(state, union), union.size)
        if self.residual is not None:
            update += self.residual[union]
        sent = np.empty_like(update)
        chunks = []
        for chunk in encode_sparse_chunks(bucket, union, update, wire_dtype, message_bytes):
            sent[chunk.offset : chunk.offset + chunk.count] = decode(chunk.values, wire_dtype, chunk.count)
            chunks.append(
                AggregateChunk(
                    self.plan.round,
                    bucket.index,
                    chunk.offset,
                    chunk.values,
                    included if chunk.offset == 0 else b"",
                    chunk.indices,
                    chunk.base,
                    chunk.total,
                )
            )
        values = self._replica.vector[union] + sent
        self._closed[bucket.index] = _ClosedBucket(union, values, None if self.residual is None else update - sent)
        return chunks

    def _apply_aggregate(self) -> Floats:
        closed = [self._closed.pop(bucket.index) for bucket in self.parameter_buckets]
        if self.residual is not None:
            for result in closed:
                self.residual[result.indices] = result.residual
        return np.concatenate([result.values for result in closed])
