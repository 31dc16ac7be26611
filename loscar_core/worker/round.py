"""The open round in a worker: makes its contribution, and collects the answer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, lru_cache

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import WireDtype, decode, decode_into, encode_view, require_finite, value_count
from loscar_core.errors import MalformedMessageError, NonFiniteError
from loscar_core.protocol.buckets import Bucket, chunk_ranges
from loscar_core.protocol.buffers import from_bytes, to_bytes
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.replica import Floats, positions_within
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.protocol.topk_chunks import SparseBucket, encode_sparse_chunks
from loscar_core.selection.selectors import Indexer, as_indices, indexer_size
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import BFloat16Bits, RoundOpened

NEGLIGIBLE_MAGNITUDE = 1e-12
"""No worker stays to send changes below it. Narrow value types send a share of each change, and never quite all."""


MAX_CACHED_PAYLOAD_BYTES = 1 << 16
"""An answer of so many bytes is decoded once for all workers of a process."""

_decoded = lru_cache(maxsize=4)(decode)


def _floats(values: Floats | BFloat16Bits) -> Floats:
    """The same values as float32: a new array for those of bfloat16."""
    bits = values if values.dtype == np.float32 else np.left_shift(values, 16, dtype=np.uint32)
    return bits.view(np.float32)


class WorkerRound:
    """A round with a seeded selection.

    Args:
        plan: of the round.
        seed: the run's seed.
        num_parameters, buffer_size: sizes of the vectors.
        sizes: of the parts.
        array_pool: provides the memory for the answer.

    Attributes:
        candidate_indexer: the coordinates of a snapshot.
        announcement: the effect that asked for a snapshot, or None.
        checksum: of the selection.
        buckets: the round's parts; `parameter_buckets` are those of the selection.
        included: for each part the slots in the sum.
        filled: for each part the number of values that have arrived; with an explicit selection none, or all.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        num_parameters: int,
        buffer_size: int,
        sizes: Sizes = Sizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        self.plan = plan
        self.announcement: RoundOpened | None = None
        self.candidate_indexer: Indexer = plan.indexer(seed, num_parameters)
        self.checksum = plan.checksum(seed, num_parameters, sizes)
        self.buckets = plan.buckets(seed, num_parameters, buffer_size, sizes)
        self.parameter_buckets = [part for part in self.buckets if not part.is_buffer]
        self._buffers = array_pool or ArrayPool()
        self._keeps = not MemoryPolicy.for_model(
            num_parameters, sizes
        ).keeps_contributions_encoded  # what it sends; else that is decoded from the messages
        self._statistics: dict[int, Floats] = {}  # by part, the new ones of those that have changed
        self._skipped: list[int] = []  # where these parts begin
        self.included = [b""] * len(self.buckets)
        self.filled = [0] * len(self.buckets)

    @cached_property
    def delta(self) -> Floats:
        """Δ̂ on `where`, once the answer is complete. It takes memory from its first values on."""
        return self._buffers.allocate(0 if self.plan.is_top_k else indexer_size(self.candidate_indexer))

    # --- the contribution -----------------------------------------------------------------------------------

    def contribute(
        self,
        delta: Floats | BFloat16Bits,
        buffers: Floats | None,
        *,
        term: int = 0,
        local_steps: int = 0,
        overlap_steps: int = 0,
        total_steps: int = 0,
        update_steps: int = 0,
        message_bytes: int,
    ) -> ContributionRecord:
        """Make this worker's contribution.

        Args:
            delta: its progress x − a on `offered`; overwritten if it is float32.
            buffers: `diff_buffers` the model's, or None.
            term, local_steps, overlap_steps, total_steps, update_steps: see `Contribution`.
            message_bytes: approximate size of a message.

        Raises:
            NonFiniteError: the progress holds NaN or infinity.
        """
        like = Contribution(term, self.plan.round, 0, 0, b"", self.checksum)
        record = self._encode(delta, like, message_bytes)
        messages = list(record.messages)
        for part in self.buckets:
            if not part.is_buffer:
                continue
            news = None if buffers is None else buffers[part.start : part.stop]
            if news is None or np.isnan(news).all():
                messages.append(replace(like, bucket=part.index))
                continue
            for offset, length in chunk_ranges(part, message_bytes // 4):
                values = to_bytes(news[offset : offset + length])
                messages.append(replace(like, bucket=part.index, offset=offset, values=values))
        messages[0] = replace(
            messages[0],
            local_steps=local_steps,
            overlap_steps=overlap_steps,
            total_steps=total_steps,
            update_steps=update_steps,
        )
        record.messages, record.terms = tuple(messages), {term}
        return record

    def _encode(self, delta: Floats | BFloat16Bits, like: Contribution, message_bytes: int) -> ContributionRecord:
        """Encode the contribution without statistics; `like` has the common fields of its messages."""
        kind, messages = self.plan.wire_dtype, list[Contribution]()
        keeps = self._keeps and delta.dtype == np.float32  # otherwise the messages are decoded when that is needed
        for part in self.parameter_buckets:
            here, moved = [], False
            for offset, length in chunk_ranges(part, int(message_bytes / kind.itemsize)):
                values = _floats(delta[part.start + offset : part.start + offset + length])
                try:
                    payload = encode_view(values, kind)
                except NonFiniteError:
                    require_finite(_floats(delta), "the model's progress")
                    raise
                if kind is not WireDtype.FLOAT32 and keeps:
                    decode_into(payload, kind, values)
                moved = moved or bool(values[0] or values.any())
                here.append(Contribution(like.term, like.round, part.index, offset, payload, like.checksum))
            # Without progress no values travel.
            messages += here if moved else [replace(like, bucket=part.index)]
        return ContributionRecord(
            self.plan, self.candidate_indexer, _floats(delta) if keeps else None, self.buckets, tuple(messages)
        )

    def restore_record(self, messages: Sequence[Contribution]) -> ContributionRecord:
        """Restore a contribution from its messages, decoded as the server does.

        Raises:
            MalformedMessageError, NonFiniteError: they do not fit this round, or some are missing.
        """
        for m in messages:
            if not m.values and self._without_values(m):
                continue
            self.add_chunk(AggregateChunk(m.round, m.bucket, m.offset, m.values, b"", m.indices, m.base, m.total))
        if not self.is_complete:
            raise MalformedMessageError(f"a contribution to round {self.plan.round} of which messages are missing")
        return ContributionRecord(self.plan, self.indexer, self.delta, self._parts_of(self.indexer), tuple(messages))

    def _without_values(self, message: Contribution | AggregateChunk) -> bool:
        """Take zeros for a part that was sent without values, unless the message makes no sense."""
        part = self.buckets[message.bucket] if 0 <= message.bucket < len(self.buckets) else None
        if part is None or part.is_buffer or message.offset or self.filled[part.index] or self.plan.is_top_k:
            return False
        self.delta[part.start : part.stop] = 0
        self.filled[part.index] = part.size
        return True

    def _parts_of(self, where: Indexer) -> tuple[Bucket, ...]:
        """The parts, as positions in a contribution on these coordinates."""
        return self.buckets

    # --- the answer -----------------------------------------------------------------------------------------

    @property
    def indexer(self) -> Indexer:
        """The coordinates of the answer, once it is complete."""
        return self.candidate_indexer

    @property
    def is_complete(self) -> bool:
        """Whether the answer is complete."""
        return all(f == p.size for f, p in zip(self.filled, self.buckets, strict=True))

    @property
    def min_contributors(self) -> int:
        """The smallest number of workers in the sum of any part."""
        return min(int.from_bytes(bitmap, "little").bit_count() for bitmap in self.included)

    def add_chunk(self, chunk: AggregateChunk) -> None:
        """Receive a slice of the answer. Raises MalformedMessageError or NonFiniteError if it does not fit."""
        if not 0 <= chunk.bucket < len(self.buckets):
            raise MalformedMessageError(f"an answer to part {chunk.bucket} of {len(self.buckets)}")
        part = self.buckets[chunk.bucket]
        (self._take_dense if part.is_buffer else self._take)(part, chunk)

    def try_skip_chunk(self, chunk: AggregateChunk) -> bool:
        """Receive the answer to a part whose coordinates are still to come with a state. False if it is none."""
        if chunk.values or not self._without_values(chunk):
            return False
        self.included[chunk.bucket] = chunk.included
        self._skipped.append(self.buckets[chunk.bucket].start)
        return True

    def has_skipped_below(self, num_received: int) -> bool:
        """Whether a skipped part has one of the first so many coordinates."""
        return (
            bool(self._skipped) and min(self._skipped) < positions_within(self.candidate_indexer, 0, num_received).stop
        )

    def _take(self, part: Bucket, answer: AggregateChunk) -> None:
        """Receive a slice of a part of the selection."""
        self._take_dense(part, answer)

    def _take_dense(self, part: Bucket, answer: AggregateChunk) -> None:
        """The same for a part whose positions follow from the plan."""
        if answer.indices:
            raise MalformedMessageError(f"an answer with coordinates to part {part.index}, where they are known")
        kind = WireDtype.FLOAT32 if part.is_buffer else self.plan.wire_dtype
        filled = self.filled[part.index]
        count = value_count(kind, len(answer.values), part.size - filled)
        unchanged = part.is_buffer and not answer.values and filled == 0
        if answer.offset != filled or not (unchanged or 0 < count <= part.size - filled):
            raise MalformedMessageError(f"part {part.index}: {count} values at {answer.offset}; {filled} was next")
        if unchanged:
            count = part.size
        elif part.is_buffer:
            new = self._statistics.setdefault(part.index, np.empty(part.size, np.float32))
            new[filled : filled + count] = from_bytes(answer.values)
        else:
            start = part.start + filled
            here = self.delta[start : start + count]
            if isinstance(answer.values, bytes) and len(answer.values) <= MAX_CACHED_PAYLOAD_BYTES:
                here[:] = _decoded(answer.values, kind, count)
            else:
                decode_into(answer.values, kind, here)
        if filled == 0:
            self.included[part.index] = answer.included
        self.filled[part.index] = filled + count

    def updated_buffers(self, previous: Floats) -> Floats | None:
        """All statistics after the round, a new array; None if they are the `known` ones of before."""
        if not self._statistics:
            return None
        after = previous.copy()
        for index, values in self._statistics.items():
            after[self.buckets[index].start : self.buckets[index].stop] = values
        return after

    def included_values(self, record: ContributionRecord, mask: int) -> Floats | None:
        """The part of this worker's contribution that the answer includes, at `where`; None if it includes nothing of
        it.

        Args:
            mask: bitmap of the parts that include it.
        """
        return record.masked_values(mask)


class TopKWorkerRound(WorkerRound):
    """A round with an explicit selection: each worker chooses its coordinates, and they come with the values."""

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        num_parameters: int,
        buffer_size: int,
        sizes: Sizes = Sizes(),
        array_pool: ArrayPool | None = None,
    ) -> None:
        super().__init__(plan, seed, num_parameters, buffer_size, sizes, array_pool)
        self._arriving: dict[int, SparseBucket] = {}
        self._union: Indexer | None = None

    def _encode(self, delta: Floats | BFloat16Bits, like: Contribution, message_bytes: int) -> ContributionRecord:
        delta = _floats(delta)
        try:
            chosen = self.plan.selection.selector.choose(delta, self.plan.count)
        except NonFiniteError:
            require_finite(delta, "the model's progress")
            raise
        kind = self.plan.wire_dtype
        values = delta[chosen]
        nothing_left = not np.abs(values).min() > 0
        messages = []
        own_parts = self._parts_of(chosen)
        for part in self.parameter_buckets:
            own = own_parts[part.index]
            at = slice(own.start, own.stop)
            for p in encode_sparse_chunks(part, chosen[at], values[at], kind, message_bytes):
                if kind is not WireDtype.FLOAT32:
                    decode_into(p.values, kind, values[own.start + p.offset : own.start + p.offset + p.count])
                found = replace(like, bucket=part.index, offset=p.offset, values=p.values, indices=p.indices)
                messages.append(replace(found, base=p.base, total=p.total))
        record = ContributionRecord(self.plan, chosen, values, own_parts, tuple(messages))
        record.sent_all_progress = nothing_left or not np.abs(values).max() > NEGLIGIBLE_MAGNITUDE
        return record

    def _parts_of(self, where: Indexer) -> tuple[Bucket, ...]:
        cuts = np.searchsorted(as_indices(where), [part.start for part in self.parameter_buckets]).tolist()
        cuts.append(indexer_size(where))
        return tuple(p if p.is_buffer else Bucket(p.index, cuts[p.index], cuts[p.index + 1]) for p in self.buckets)

    @property
    def indexer(self) -> Indexer:
        if self._union is None:
            raise AssertionError("the union is asked for before it is there")
        return self._union

    @property
    def is_complete(self) -> bool:
        if self._union is None and super().is_complete:
            joined = [self._arriving[part.index].concatenate() for part in self.parameter_buckets]
            self._union = np.concatenate([indices for indices, _ in joined])
            self.delta = np.concatenate([values for _, values in joined])
            self._arriving.clear()
        return self._union is not None

    def _take(self, part: Bucket, answer: AggregateChunk) -> None:
        if self._union is not None:
            raise MalformedMessageError(f"an answer to part {part.index}, which has been answered")
        found = self._arriving.get(part.index)
        if found is None:
            found = SparseBucket(part, self.plan.wire_dtype, answer.total)
            found.add(answer)
            self._arriving[part.index] = found
            self.included[part.index] = answer.included
        else:
            found.add(answer)
        if found.is_complete:
            self.filled[part.index] = part.size

    def included_values(self, record: ContributionRecord, mask: int) -> Floats | None:
        """As for a seeded selection; 0 on coordinates that only other workers have sent.

        Raises:
            MalformedMessageError: the answer lacks coordinates of a part that it claims to include.
        """
        chosen = [p for p in record.buckets if not p.is_buffer and mask >> p.index & 1]
        if not chosen:
            return None
        union, own = self.indexer, record.indices
        assert isinstance(union, np.ndarray)
        sent = np.zeros(union.size, np.float32)
        for part in chosen:
            mine = own[part.start : part.stop]
            at = np.searchsorted(union, mine)
            if mine.size and (int(at[-1]) >= union.size or not np.array_equal(union[at], mine)):
                raise MalformedMessageError(
                    f"part {part.index} is said to hold this worker's contribution, and does not"
                )
            sent[at] = record.sent[part.start : part.stop]
        return sent


def make_worker_round(
    plan: RoundPlan,
    seed: int,
    num_parameters: int,
    buffer_size: int,
    sizes: Sizes = Sizes(),
    array_pool: ArrayPool | None = None,
) -> WorkerRound:
    """Make the object for a plan's kind of selection; arguments as for `WorkerRound`."""
    return (TopKWorkerRound if plan.is_top_k else WorkerRound)(
        plan, seed, num_parameters, buffer_size, sizes, array_pool
    )
