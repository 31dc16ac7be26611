"""One open round on the server: collects contributions part by part, sums them by slot, and makes the answers.

The weights of a part depend on all of its contributions, so these wait until the part is closed. They are then added in
ascending slot order, whatever the order of arrival. The consensus does not change here; the round's results stay in
buffers of size K until the whole round is committed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import Payload, WireDtype, decode, encode_view, value_count
from loscar_core.errors import MalformedMessageError, RoundMismatchError, SelectionMismatchError
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.buffers import MAX_MAGNITUDE, average_buffers, from_bytes, to_bytes, validate_buffer_changes
from loscar_core.protocol.inclusion import encode_bitmap
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.replica import Floats, Replica
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.selection.selectors import Indexer
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate, block_norms
from loscar_core.server.config import ServerLimits

WeightFn = Callable[[Bucket, Mapping[int, float]], BucketWeights]
"""Returns the weights of a part's contributions, given the root mean square of each by slot, in slot order."""

EMPTY_BUCKET_CRC = -1
"""In place of the CRC of a part that was sent without values: no progress, or statistics that are as they were."""


@dataclass(slots=True)
class _Incoming:
    """A member's part whose messages are arriving."""

    values: Floats
    filled: int = 0
    crc: int = 0
    payloads: list[tuple[Payload, int]] = field(default_factory=list)  # with their numbers of values, see `encoded`


@dataclass(slots=True)
class BucketSum:
    """One part: the contributions that have arrived, and their weights and the answer once it is closed."""

    bucket: Bucket
    incoming: dict[int, _Incoming] = field(default_factory=dict)
    decoded: dict[int, Floats] = field(default_factory=dict)
    encoded: dict[int, list[tuple[Payload, int]]] = field(default_factory=dict)  # others that wait, as they were sent
    received: dict[int, int] = field(default_factory=dict)  # slot -> CRC of its bytes, or WITHOUT_VALUES
    rms_by_slot: dict[int, float] = field(default_factory=dict)  # slot -> root mean square of its values
    weights: BucketWeights | None = None
    aggregate_chunks: list[AggregateChunk] | None = None


class RoundAccumulator:
    """The sums of one round.

    Args:
        plan: the round's plan.
        seed: the run's seed.
        replica: the state that the round builds on; never changed here.
        residual: the quantisation errors of earlier answers, d float32, or None with float32 answers.
        slots: the active members at the round's opening, slot -> incarnation.
        limits: has the sizes of parts.
        weight_fn: provides the weights of a part's contributions when the part is closed.
        reusable_array: memory of an earlier round; allocating new pages of that size would cost more than the sums.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        replica: Replica,
        residual: Floats | None,
        slots: dict[int, bytes],
        limits: ServerLimits,
        weight_fn: WeightFn,
        reusable_array: Floats | None = None,
    ) -> None:
        dimension = replica.vector.size
        self.plan = plan
        self.slots = dict(slots)
        self.indexer: Indexer = plan.indexer(seed, dimension)
        self.checksum = plan.checksum(seed, dimension, limits.sizes)
        size = 0 if plan.is_top_k else plan.size(seed, dimension)
        self.buckets = plan.buckets(seed, dimension, replica.buffers.size, limits.sizes)
        self.parameter_buckets = [part for part in self.buckets if not part.is_buffer]
        self.new_values = (
            reusable_array if reusable_array is not None and reusable_array.size == size else np.empty(size, np.float32)
        )
        self.new_residual = None if residual is None else np.empty(size, np.float32)
        self.new_buffers: Floats | None = None
        """All of them, once a part of them has changed."""
        self._changing = 0  # the end of the last such part
        self.reopened = False
        """Whether the round was begun again with other members, which may have been sending already."""
        self._order = sorted(self.slots)
        self._sums = [BucketSum(part) for part in self.buckets]
        self._open = len(self._sums)
        self._replica = replica
        self._remainder = residual
        self._weigh = weight_fn
        # Decoded, the waiting contributions of 32 workers would take as much memory as the model.
        self._waits_encoded = (
            MemoryPolicy.for_model(dimension, limits.sizes).keeps_contributions_encoded
            and plan.wire_dtype is not WireDtype.FLOAT32
        )

    def attach_residual(self, residual: Floats) -> None:
        """There is a remainder now, though there was none when the round opened. Nothing is answered yet."""
        self._remainder, self.new_residual = residual, np.empty_like(self.new_values)

    @property
    def members(self) -> int:
        """The number of members that the round was opened for."""
        return max(1, len(self.slots))

    @property
    def is_complete(self) -> bool:
        """Whether every part is answered."""
        return self._open == 0

    @property
    def has_closed_buckets(self) -> bool:
        """Whether any part is answered."""
        return self._open < len(self._sums)

    @property
    def is_empty(self) -> bool:
        """Whether nothing was received or answered yet."""
        return all(s.aggregate_chunks is None and not s.received and not s.incoming for s in self._sums)

    def has_all_buckets(self, slot: int) -> bool:
        """Whether a slot's contribution to every part is complete."""
        return all(slot in s.received for s in self._sums)

    def has_sent_values(self, slot: int) -> bool:
        """Whether a whole contribution had values for most parts of the selection. Statistics may never have any."""
        sums = self._sums[: len(self.parameter_buckets)]
        return 2 * sum(s.received[slot] != EMPTY_BUCKET_CRC for s in sums) > len(sums)

    def complete_slots(self) -> set[int]:
        """The slots whose contributions to every part are complete."""
        return set.intersection(*(set(s.received) for s in self._sums))

    @property
    def num_incomplete(self) -> int:
        """The number of members whose contributions are incomplete."""
        return len(self.slots) - min(len(s.received) for s in self._sums)

    def open_buckets(self) -> list[int]:
        return [i for i, s in enumerate(self._sums) if s.aggregate_chunks is None]

    def has_bucket(self, slot: int, bucket: int) -> bool:
        """Whether a slot's contribution to a part is complete."""
        return slot in self._sums[bucket].received

    def contributors(self, bucket: int) -> set[int]:
        """Slots whose contributions to a part are complete."""
        return set(self._sums[bucket].received)

    def bitmaps(self) -> list[bytes]:
        """For each part the slots in its sum, for the inclusion table (R2)."""
        size = self._order[-1] + 1 if self._order else 1
        return [encode_bitmap(s.received, size) for s in self._sums]

    def weights(self) -> list[BucketWeights]:
        """Return the weights of the parts that are closed."""
        return [state.weights for state in self._sums if state.weights is not None]

    def closed_chunks(self) -> list[AggregateChunk]:
        """The answers so far, for a member that has missed them."""
        return [a for s in self._sums if s.aggregate_chunks is not None for a in s.aggregate_chunks]

    def drop_incomplete(self, slot: int) -> None:
        """A member's stream broke: drop its incomplete parts, which it will send again."""
        for s in self._sums:
            s.incoming.pop(slot, None)

    def add(self, slot: int, message: Contribution) -> bool:
        """Receive a message of a contribution.

        Returns:
            Whether the member's part is complete now. Repetitions are ignored, and so are messages for a part that was
            closed without this member.

        Raises:
            RoundMismatchError, SelectionMismatchError, MalformedMessageError, NonFiniteError: nothing was changed.
        """
        if message.round != self.plan.round:
            raise RoundMismatchError(f"contribution to round {message.round}; round {self.plan.round} is open")
        if message.checksum != self.checksum:
            raise SelectionMismatchError(f"round {self.plan.round}: the contribution selects other coordinates")
        if not 0 <= message.bucket < len(self.buckets):
            raise MalformedMessageError(f"part {message.bucket} of {len(self.buckets)}")
        state = self._sums[message.bucket]
        return (self._take_dense if state.bucket.is_buffer else self._take)(state, slot, message)

    def _take(self, state: BucketSum, slot: int, message: Contribution) -> bool:
        """Like `add`, for a part of the selection."""
        return self._take_dense(state, slot, message)

    def _take_dense(self, state: BucketSum, slot: int, message: Contribution) -> bool:
        """Like `add`, for a part whose positions follow from the plan."""
        if message.indices:
            raise SelectionMismatchError(f"round {self.plan.round}: coordinates where they follow from the seed")
        part = state.bucket
        kind = WireDtype.FLOAT32 if part.is_buffer else self.plan.wire_dtype
        incoming = state.incoming.get(slot)
        crc = crc32(message.values, incoming.crc if incoming else 0)
        if slot in state.received:
            self._check_replay(state, slot, message)
            return False
        if state.aggregate_chunks is not None:
            return False  # closed without this member, which sends this progress in a later round
        filled = incoming.filled if incoming else 0
        if self.reopened and filled == 0 and message.offset > 0:
            return False  # the rest of a part whose beginning was dropped; the worker is sending all of it again
        if message.offset != filled:
            raise MalformedMessageError(f"part {part.index}: a message at {message.offset} where {filled} was next")
        if not message.values and filled == 0:
            self._received(state, slot, EMPTY_BUCKET_CRC, np.broadcast_to(np.float32(0), part.size))  # takes no memory
            return True
        count = _count_in(message.values, kind, part.size - filled)
        if part.is_buffer:
            values = from_bytes(message.values)
            validate_buffer_changes(values)
        else:
            values = decode(message.values, kind, count, MAX_MAGNITUDE)
        if filled == 0 and count == part.size:
            whole = values
        else:
            if incoming is None:
                incoming = state.incoming[slot] = _Incoming(np.empty(part.size, np.float32))
            incoming.values[filled : filled + count] = values
            incoming.filled += count
            incoming.crc = crc
            if incoming.filled < part.size:
                if self._waits_encoded and count % part.alignment == 0:  # else they could be very many
                    incoming.payloads.append((bytes(message.values), count))  # a view would keep the whole message
                return False
            whole = incoming.values
        state.incoming.pop(slot, None)
        self._received(state, slot, crc, whole)
        is_last = len(state.received) == len(self.slots)
        if self._waits_encoded and not part.is_buffer and len(state.decoded) > 1 and not is_last:
            payloads = [*(incoming.payloads if incoming else ()), (bytes(message.values), count)]
            if sum(n for _, n in payloads) == part.size:
                state.encoded[slot] = payloads
                del state.decoded[slot]
        return True

    def _received(self, state: BucketSum, slot: int, crc: int, values: Floats) -> None:
        """Keep a member's complete part until the part is closed."""
        state.received[slot] = crc
        state.decoded[slot] = values
        if crc != EMPTY_BUCKET_CRC and not state.bucket.is_buffer:
            state.rms_by_slot[slot] = math.hypot(*block_norms(values).tolist()) / math.sqrt(state.bucket.size)

    def _check_replay(self, state: BucketSum, slot: int, message: Contribution) -> None:
        """Check that a repeated part has the same bytes (R6). This is possible only if it arrives as a whole."""
        if state.received[slot] == EMPTY_BUCKET_CRC or not message.values:
            if message.values or message.offset or state.received[slot] != EMPTY_BUCKET_CRC:
                raise MalformedMessageError(f"part {state.bucket.index}: sent again with other bytes")
            return
        replay = state.incoming.get(slot)
        if replay is None or message.offset == 0:
            replay = state.incoming[slot] = _Incoming(np.empty(0, np.float32))
        kind = WireDtype.FLOAT32 if state.bucket.is_buffer else self.plan.wire_dtype
        replay.filled += _count_in(message.values, kind, state.bucket.size - message.offset)
        replay.crc = crc32(message.values, replay.crc)
        if replay.filled >= state.bucket.size:
            del state.incoming[slot]
            if replay.crc != state.received[slot]:
                raise MalformedMessageError(f"part {state.bucket.index}: sent again with other bytes")

    def _updates(self, state: BucketSum) -> Iterator[Floats]:
        """Yield the values of a part's contributions in slot order, decoding one at a time."""
        for slot in sorted(state.received):
            if slot in state.encoded:
                yield np.concatenate([decode(p, self.plan.wire_dtype, n) for p, n in state.encoded[slot]])
            else:
                yield state.decoded[slot]

    def close_bucket(self, index: int, message_bytes: int) -> list[AggregateChunk]:
        """Answer a part with the contributions that have arrived; missing ones count as zero.

        Args:
            message_bytes: size of the answer's messages. They are encoded once for all members.
        """
        state = self._sums[index]
        part = state.bucket
        state.weights = self._weigh(part, {slot: state.rms_by_slot.get(slot, 0.0) for slot in sorted(state.received)})
        state.incoming.clear()
        close = self._close_statistics if part.is_buffer else self._close_values
        included = encode_bitmap(state.received, self._order[-1] + 1 if self._order else 1)
        state.aggregate_chunks = close(state, message_bytes, included)
        state.decoded.clear()
        state.encoded.clear()
        self._open -= 1
        return state.aggregate_chunks

    def commit(self, term: int, roster: Sequence[bytes | None]) -> None:
        """Take the whole round over into the state that it builds on (R1); every part is answered.

        Args:
            term: of this server.
            roster: the incarnation in each slot.
        """
        state, values, statistics = self._replica, self.new_values, self.new_buffers
        digest = state.next_digest(self.plan, self.indexer, values, statistics)
        bitmaps = self.bitmaps()
        if state.mutable_buffer_size is not None:
            state.mutable_buffer_size = max(state.mutable_buffer_size, self._changing)
        state.commit(term, self.plan, self.indexer, values, statistics, digest, bitmaps, roster, self.members)

    def _aggregate(self, state: BucketSum) -> Floats:
        """Combine the contributions to a part into the update of the global model; a new array."""
        assert state.weights is not None
        return aggregate(state.weights, self._updates(state), state.bucket.size)

    def _close_values(self, state: BucketSum, message_bytes: int, included: bytes) -> list[AggregateChunk]:
        part = state.bucket
        mean = self._aggregate(state)
        here = slice(part.start, part.stop)
        if self._remainder is not None:
            where = self.indexer
            mean += self._remainder[where][here] if isinstance(where, slice) else self._remainder.take(where[here])
        kind = self.plan.wire_dtype
        base = self._replica.gather(self.plan, self.indexer, part.start, part.stop)
        answers = []
        for offset, length in chunk_ranges(part, int(message_bytes / kind.itemsize)):
            piece = mean[offset : offset + length]
            payload = encode_view(piece, kind)
            sent = decode(payload, kind, length)
            at = slice(part.start + offset, part.start + offset + length)
            np.add(base[offset : offset + length], sent, out=self.new_values[at])
            if self.new_residual is not None:
                np.subtract(piece, sent, out=self.new_residual[at])
            answers.append(self._answer(part, offset, payload, included))
        return answers

    def _answer(self, part: Bucket, offset: int, payload: Payload, included: bytes) -> AggregateChunk:
        return AggregateChunk(self.plan.round, part.index, offset, payload, included if offset == 0 else b"")

    def _close_statistics(self, state: BucketSum, message_bytes: int, included: bytes) -> list[AggregateChunk]:
        part = state.bucket
        known = self._replica.buffers[part.start : part.stop]
        new = self._changed(state, known)
        if new is None:
            return [self._answer(part, 0, b"", included)]
        if self.new_buffers is None:
            self.new_buffers = self._replica.buffers.copy()
        self.new_buffers[part.start : part.stop] = new
        self._changing = max(self._changing, part.stop)
        return [
            self._answer(part, offset, to_bytes(new[offset : offset + length]), included)
            for offset, length in chunk_ranges(part, message_bytes // 4)
        ]

    def _changed(self, state: BucketSum, known: Floats) -> Floats | None:
        """A part's new statistics; None if no member has changed them."""
        assert state.weights is not None
        weighted = [pair for pair in zip(sorted(state.received), state.weights.buffer_weights, strict=True) if pair[1]]
        weights = {slot: weight for slot, weight in weighted if state.received[slot] != EMPTY_BUCKET_CRC}
        if not weights:
            return None
        changed = [state.decoded[slot] for slot in weights]
        total_weight = sum(weight for _, weight in weighted)
        return average_buffers(changed, list(weights.values()), total_weight, known)


def _count_in(payload: Payload, kind: WireDtype, most: int) -> int:
    """The number of values in a payload.

    Raises:
        MalformedMessageError: the payload is empty, has a fraction of a value, or more than `most` values.
    """
    count = value_count(kind, len(payload), most)
    if not 0 < count <= most:
        raise MalformedMessageError(f"a message of {count} values where 1 to {most} fit")
    return count
