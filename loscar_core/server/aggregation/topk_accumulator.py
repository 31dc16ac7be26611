"""One open round on the server with an explicit selection: each worker has chosen its own coordinates.

A part is a range of coordinates. Its contributions are aggregated on the union of their coordinates, which the answer
and the commit cover.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import decode, value_count
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.buffers import MAX_MAGNITUDE
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.topk_chunks import SparseBucket, encode_sparse_chunks
from loscar_core.selection.selectors import Indices
from loscar_core.server.aggregation.accumulator import BucketSum, RoundAccumulator
from loscar_core.server.aggregation.update_rule import aggregate


@dataclass(slots=True)
class _Arriving:
    """A member's part whose messages are arriving, for the first time or again."""

    sparse: SparseBucket | None
    filled: int = 0
    crc: int = 0

    def note(self, message: Contribution, count: int) -> None:
        self.filled += count
        self.crc = crc32(message.values, crc32(message.indices, self.crc))


@dataclass(slots=True)
class _Answered:
    """The changes of a closed part."""

    indices: Indices
    values: Floats
    remainder: Floats | None


class TopKAccumulator(RoundAccumulator):
    """The sums of a round with an explicit selection; arguments as for `RoundAccumulator`. The changed coordinates are known
    once the round is complete."""

    def __init__(self, plan: RoundPlan, *args: Any) -> None:
        super().__init__(plan, *args)
        self._expected = min(plan.count, self._replica.vector.size)
        self._arriving: dict[tuple[int, int], _Arriving] = {}  # part, slot
        self._indices: dict[tuple[int, int], Indices] = {}
        self._totals: dict[int, dict[int, int]] = {}  # slot -> part -> number of values
        self._closed: dict[int, _Answered] = {}

    @property
    def is_empty(self) -> bool:
        return super().is_empty and not self._arriving

    def drop_incomplete(self, slot: int) -> None:
        super().drop_incomplete(slot)
        for part, other in list(self._arriving):
            if other == slot:
                del self._arriving[part, slot]
        known = self._totals.get(slot, {})
        self._totals[slot] = {part: total for part, total in known.items() if self.has_bucket(slot, part)}

    def _take(self, state: BucketSum, slot: int, message: Contribution) -> bool:
        part = state.bucket
        key = part.index, slot
        if slot in state.received:
            self._check_repeated(state, slot, message)
            return False
        if state.aggregate_chunks is not None:
            return False  # closed without this member: its progress stays with it and goes out later
        arriving = self._arriving.get(key)
        if arriving is None:
            if self.reopened and message.offset > 0:
                return False  # the rest of a part whose beginning did not count: all of it is on its way again
            self._check_total(slot, part, message.total)
            arriving = _Arriving(SparseBucket(part, self.plan.wire_dtype, message.total, MAX_MAGNITUDE))
        sparse = arriving.sparse
        assert sparse is not None
        before = sparse.filled
        sparse.add(message)
        arriving.note(message, sparse.filled - before)
        self._arriving[key] = arriving
        self._totals.setdefault(slot, {})[part.index] = message.total
        if not sparse.is_complete:
            return False
        indices, values = sparse.concatenate()
        del self._arriving[key]
        self._indices[key] = indices
        self._received(state, slot, arriving.crc, values)
        return True

    def _check_total(self, slot: int, part: Bucket, total: int) -> None:
        """Check a part's announced number of values: all parts together must be able to have exactly K."""
        known = self._totals.get(slot, {})
        left = self._expected - sum(known.values()) - total
        room = sum(p.size for p in self.parameter_buckets if p.index != part.index and p.index not in known)
        if not 0 <= left <= room:
            said = self._expected - left
            raise MalformedMessageError(
                f"part {part.index}: {said} values with {room} coordinates to come, of a selection of {self._expected}"
            )

    def _check_repeated(self, state: BucketSum, slot: int, message: Contribution) -> None:
        """As `_check_replay`, with coordinates."""
        part = state.bucket
        key = part.index, slot
        total = self._totals[slot][part.index]
        replay = self._arriving.get(key)
        if replay is None or message.offset == 0:
            replay = self._arriving[key] = _Arriving(None)
        count = value_count(self.plan.wire_dtype, len(message.values), total - replay.filled)
        replay.note(message, count)
        if message.total != total or replay.filled > total or (total > 0 and not count):
            raise MalformedMessageError(f"part {part.index}: sent again with another number of values")
        if replay.filled == total:
            del self._arriving[key]
            if replay.crc != state.received[slot]:
                raise MalformedMessageError(f"part {part.index}: sent again with other bytes")

    def _on_union(self, state: BucketSum, union: Indices) -> Iterator[Floats]:
        """Yield each contribution to a part in slot order, with zeros where only other workers have sent a value."""
        for slot in sorted(state.received):
            update = np.zeros(union.size, np.float32)
            update[np.searchsorted(union, self._indices.pop((state.bucket.index, slot)))] = state.decoded[slot]
            yield update

    def close_bucket(self, index: int, message_bytes: int) -> list[AggregateChunk]:
        answer = super().close_bucket(index, message_bytes)
        for key in [key for key in self._arriving if key[0] == index]:
            del self._arriving[key]
        if self.is_complete:
            self._finish()
        return answer

    def _close_values(self, state: BucketSum, message_bytes: int, included: bytes) -> list[AggregateChunk]:
        part, kind = state.bucket, self.plan.wire_dtype
        assert state.weights is not None
        touched = np.zeros(part.size, np.bool_)
        for slot in state.received:
            touched[self._indices[part.index, slot] - part.start] = True
        union = np.flatnonzero(touched).astype(np.int64, copy=False) + part.start
        mean = aggregate(state.weights, self._on_union(state, union), union.size)
        if self._remainder is not None:
            mean += self._remainder[union]
        sent = np.empty_like(mean)
        answers = []
        for piece in encode_sparse_chunks(part, union, mean, kind, message_bytes):
            sent[piece.offset : piece.offset + piece.count] = decode(piece.values, kind, piece.count)
            answers.append(
                AggregateChunk(
                    self.plan.round,
                    part.index,
                    piece.offset,
                    piece.values,
                    included if piece.offset == 0 else b"",
                    piece.indices,
                    piece.base,
                    piece.total,
                )
            )
        values = self._replica.vector[union] + sent
        self._closed[part.index] = _Answered(union, values, None if self._remainder is None else mean - sent)
        return answers

    def _finish(self) -> None:
        """Every part is answered: join their changes in the order of the coordinates."""
        closed = [self._closed[part.index] for part in self.parameter_buckets]
        self.indexer = np.concatenate([c.indices for c in closed])
        self.new_values = np.concatenate([c.values for c in closed])
        if self._remainder is not None:
            self.new_residual = np.concatenate([c.remainder for c in closed if c.remainder is not None])
        self._closed.clear()
