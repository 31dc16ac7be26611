"""Accumulates the contributions to a top-k round, in which each worker selects its own coordinates.

A bucket is a range of coordinates. Its aggregate covers the union of the coordinates that the workers sent in it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from loscar_core.compression.dtypes import decode
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sparse_buckets import decode_sparse_indices, encode_sparse_bucket
from loscar_core.selection.selectors import Indices
from loscar_core.server.aggregation.accumulator import BucketSum, RoundAccumulator
from loscar_core.server.aggregation.update_rule import aggregate


@dataclass(slots=True)
class _ClosedBucket:
    """The aggregate of one bucket of a top-k round: changed coordinates, new values and quantization errors."""

    indices: Indices
    values: Floats
    residual: Floats | None


class TopKAccumulator(RoundAccumulator):
    """Accumulates the workers' updates for a top-k round, in which each worker selects its own coordinates.

    `indexer` is valid only after the commit, because it depends on the workers' choices.
    """

    def __init__(self, plan: RoundPlan, *args: Any) -> None:
        super().__init__(plan, *args)
        self._expected_count = min(plan.count, self._replica.vector.size)
        self._indices: dict[tuple[int, int], Indices] = {}  # Keyed by (bucket index, slot).
        self._totals: dict[int, dict[int, int]] = {}  # slot -> bucket index -> number of values
        self._closed: dict[int, _ClosedBucket] = {}

    def has_sent_values(self, slot: int) -> bool:
        return True  # Every contribution has k values, even if most of its buckets are empty.

    def _store(self, state: BucketSum, slot: int, message: Contribution) -> None:
        bucket = state.bucket
        if bucket.is_buffer:
            super()._store(state, slot, message)
            return
        self._check_total(slot, bucket, message.count)
        indices = decode_sparse_indices(message, bucket)
        state.add(slot, message.values, indices.size)
        self._totals.setdefault(slot, {})[bucket.index] = message.count
        self._indices[bucket.index, slot] = indices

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

    def _iter_updates_on_union(self, state: BucketSum, union: Indices) -> Iterator[EncodedVector]:
        """Yield each worker's sparse update in `state`, padded with zeros to the coordinates in `union`."""
        for slot in state.included:
            update = np.zeros(union.size, np.float32)
            update[np.searchsorted(union, self._indices.pop((state.bucket.index, slot)))] = state.updates[slot].decode()
            yield EncodedVector.from_float32(update)

    def _close_parameters(self, state: BucketSum, empty: AggregateChunk) -> AggregateChunk:
        bucket, wire_dtype = state.bucket, self.plan.wire_dtype
        assert state.weights is not None
        touched = np.zeros(bucket.size, np.bool_)
        for slot in state.included:
            touched[self._indices[bucket.index, slot] - bucket.start] = True
        union = np.flatnonzero(touched).astype(np.int64, copy=False) + bucket.start
        update = aggregate(state.weights, self._iter_updates_on_union(state, union), union.size)
        self._apply_outer_step(state, update, union)
        if self.residual is not None:
            update += self.residual[union]
        result = encode_sparse_bucket(empty, bucket, union, update, wire_dtype)
        sent = decode(result.values, wire_dtype, union.size)
        values = self._replica.vector[union] + sent
        self._closed[bucket.index] = _ClosedBucket(union, values, None if self.residual is None else update - sent)
        return result

    def _apply_aggregate(self) -> Floats:
        closed = [self._closed.pop(bucket.index) for bucket in self.parameter_buckets]
        if self.residual is not None:
            for result in closed:
                self.residual[result.indices] = result.residual
        self.indexer = np.concatenate([result.indices for result in closed])
        return np.concatenate([result.values for result in closed])
