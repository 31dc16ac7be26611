"""The open round in a worker: makes its contribution, and collects the answer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, lru_cache

import numpy as np

from loscar_core.array_pool import Buffers
from loscar_core.compression.dtypes import ValueType, decode, decode_into, encode_view, require_finite, value_count
from loscar_core.errors import MalformedError, NonFiniteError
from loscar_core.protocol.buffers import from_bytes, to_bytes
from loscar_core.protocol.messages import Answer, Contribution
from loscar_core.protocol.replica import Floats, positions_within
from loscar_core.protocol.round_plan import Part, RoundPlan, slices
from loscar_core.protocol.sizes import Sizes
from loscar_core.protocol.topk_chunks import SparsePart, sparse_slices
from loscar_core.selection.selectors import Where, as_indices, size_of
from loscar_core.worker.contribution_log import Record
from loscar_core.worker.effects import Halves, RoundOpen

NEGLIGIBLE = 1e-12
"""No worker stays to send changes below it. Narrow value types send a share of each change, and never quite all."""


SHORT = 1 << 16
"""An answer of so many bytes is decoded once for all workers of a process."""

_decoded = lru_cache(maxsize=4)(decode)


def _floats(values: Floats | Halves) -> Floats:
    """The same values as float32: a new array for those of bfloat16."""
    bits = values if values.dtype == np.float32 else np.left_shift(values, 16, dtype=np.uint32)
    return bits.view(np.float32)


class WorkerRound:
    """A round with a seeded selection.

    Args:
        plan: of the round.
        seed: the run's seed.
        dimension, statistics: sizes of the vectors.
        sizes: of the parts.
        buffers: provides the memory for the answer.

    Attributes:
        offered: the coordinates of a snapshot.
        announced: the effect that asked for a snapshot, or None.
        checksum: of the selection.
        parts: the round's parts; `value_parts` are those of the selection.
        included: for each part the slots in the sum.
        filled: for each part the number of values that have arrived; with an explicit selection none, or all.
    """

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        dimension: int,
        statistics: int,
        sizes: Sizes = Sizes(),
        buffers: Buffers | None = None,
    ) -> None:
        self.plan = plan
        self.announced: RoundOpen | None = None
        self.offered: Where = plan.where(seed, dimension)
        self.checksum = plan.checksum(seed, dimension, sizes)
        self.parts = plan.parts(seed, dimension, statistics, sizes)
        self.value_parts = [part for part in self.parts if not part.statistics]
        self._buffers = buffers or Buffers()
        self._keeps = not sizes.is_very_large(dimension)  # what it sends; else that is decoded from the messages
        self._statistics: dict[int, Floats] = {}  # by part, the new ones of those that have changed
        self._skipped: list[int] = []  # where these parts begin
        self.included = [b""] * len(self.parts)
        self.filled = [0] * len(self.parts)

    @cached_property
    def delta(self) -> Floats:
        """Δ̂ on `where`, once the answer is complete. It takes memory from its first values on."""
        return self._buffers.take(0 if self.plan.explicit else size_of(self.offered))

    # --- the contribution -----------------------------------------------------------------------------------

    def contribute(
        self,
        delta: Floats | Halves,
        statistics: Floats | None,
        *,
        term: int = 0,
        local_steps: int = 0,
        overlap_steps: int = 0,
        total_steps: int = 0,
        update_steps: int = 0,
        message_bytes: int,
    ) -> Record:
        """Make this worker's contribution.

        Args:
            delta: its progress x − a on `offered`; overwritten if it is float32.
            statistics: `news_of` the model's, or None.
            term, local_steps, overlap_steps, total_steps, update_steps: see `Contribution`.
            message_bytes: approximate size of a message.

        Raises:
            NonFiniteError: the progress holds NaN or infinity.
        """
        like = Contribution(term, self.plan.round, 0, 0, b"", self.checksum)
        record = self._encode(delta, like, message_bytes)
        messages = list(record.messages)
        for part in self.parts:
            if not part.statistics:
                continue
            news = None if statistics is None else statistics[part.start : part.stop]
            if news is None or np.isnan(news).all():
                messages.append(replace(like, part=part.index))
                continue
            for offset, length in slices(part, message_bytes // 4):
                values = to_bytes(news[offset : offset + length])
                messages.append(replace(like, part=part.index, offset=offset, values=values))
        messages[0] = replace(
            messages[0],
            local_steps=local_steps,
            overlap_steps=overlap_steps,
            total_steps=total_steps,
            update_steps=update_steps,
        )
        record.messages, record.terms = tuple(messages), {term}
        return record

    def _encode(self, delta: Floats | Halves, like: Contribution, message_bytes: int) -> Record:
        """Encode the contribution without statistics; `like` has the common fields of its messages."""
        kind, messages = self.plan.value_type, list[Contribution]()
        keeps = self._keeps and delta.dtype == np.float32  # otherwise the messages are decoded when that is needed
        for part in self.value_parts:
            here, moved = [], False
            for offset, length in slices(part, int(message_bytes / kind.itemsize)):
                values = _floats(delta[part.start + offset : part.start + offset + length])
                try:
                    payload = encode_view(values, kind)
                except NonFiniteError:
                    require_finite(_floats(delta), "the model's progress")
                    raise
                if kind is not ValueType.FLOAT32 and keeps:
                    decode_into(payload, kind, values)
                moved = moved or bool(values[0] or values.any())
                here.append(Contribution(like.term, like.round, part.index, offset, payload, like.checksum))
            # Without progress no values travel.
            messages += here if moved else [replace(like, part=part.index)]
        return Record(self.plan, self.offered, _floats(delta) if keeps else None, self.parts, tuple(messages))

    def restore(self, messages: Sequence[Contribution]) -> Record:
        """Restore a contribution from its messages, decoded as the server does.

        Raises:
            MalformedError, NonFiniteError: they do not fit this round, or some are missing.
        """
        for m in messages:
            if not m.values and self._without_values(m):
                continue
            self.take(Answer(m.round, m.part, m.offset, m.values, b"", m.indices, m.base, m.total))
        if not self.whole:
            raise MalformedError(f"a contribution to round {self.plan.round} of which messages are missing")
        return Record(self.plan, self.where, self.delta, self._parts_of(self.where), tuple(messages))

    def _without_values(self, message: Contribution | Answer) -> bool:
        """Take zeros for a part that was sent without values, unless the message makes no sense."""
        part = self.parts[message.part] if 0 <= message.part < len(self.parts) else None
        if part is None or part.statistics or message.offset or self.filled[part.index] or self.plan.explicit:
            return False
        self.delta[part.start : part.stop] = 0
        self.filled[part.index] = part.size
        return True

    def _parts_of(self, where: Where) -> tuple[Part, ...]:
        """The parts, as positions in a contribution on these coordinates."""
        return self.parts

    # --- the answer -----------------------------------------------------------------------------------------

    @property
    def where(self) -> Where:
        """The coordinates of the answer, once it is complete."""
        return self.offered

    @property
    def whole(self) -> bool:
        """Whether the answer is complete."""
        return all(f == p.size for f, p in zip(self.filled, self.parts, strict=True))

    @property
    def contributors(self) -> int:
        """The smallest number of workers in the sum of any part."""
        return min(int.from_bytes(bitmap, "little").bit_count() for bitmap in self.included)

    def take(self, answer: Answer) -> None:
        """Receive a slice of the answer. Raises MalformedError or NonFiniteError if it does not fit."""
        if not 0 <= answer.part < len(self.parts):
            raise MalformedError(f"an answer to part {answer.part} of {len(self.parts)}")
        part = self.parts[answer.part]
        (self._take_dense if part.statistics else self._take)(part, answer)

    def skip(self, answer: Answer) -> bool:
        """Receive the answer to a part whose coordinates are still to come with a state. False if it is none."""
        if answer.values or not self._without_values(answer):
            return False
        self.included[answer.part] = answer.included
        self._skipped.append(self.parts[answer.part].start)
        return True

    def lacks(self, held: int) -> bool:
        """Whether a skipped part has one of the first so many coordinates."""
        return bool(self._skipped) and min(self._skipped) < positions_within(self.offered, 0, held).stop

    def _take(self, part: Part, answer: Answer) -> None:
        """Receive a slice of a part of the selection."""
        self._take_dense(part, answer)

    def _take_dense(self, part: Part, answer: Answer) -> None:
        """The same for a part whose positions follow from the plan."""
        if answer.indices:
            raise MalformedError(f"an answer with coordinates to part {part.index}, where they are known")
        kind = ValueType.FLOAT32 if part.statistics else self.plan.value_type
        filled = self.filled[part.index]
        count = value_count(kind, len(answer.values), part.size - filled)
        unchanged = part.statistics and not answer.values and filled == 0
        if answer.offset != filled or not (unchanged or 0 < count <= part.size - filled):
            raise MalformedError(f"part {part.index}: {count} values at {answer.offset}; {filled} was next")
        if unchanged:
            count = part.size
        elif part.statistics:
            new = self._statistics.setdefault(part.index, np.empty(part.size, np.float32))
            new[filled : filled + count] = from_bytes(answer.values)
        else:
            start = part.start + filled
            here = self.delta[start : start + count]
            if isinstance(answer.values, bytes) and len(answer.values) <= SHORT:
                here[:] = _decoded(answer.values, kind, count)
            else:
                decode_into(answer.values, kind, here)
        if filled == 0:
            self.included[part.index] = answer.included
        self.filled[part.index] = filled + count

    def statistics_after(self, known: Floats) -> Floats | None:
        """All statistics after the round, a new array; None if they are the `known` ones of before."""
        if not self._statistics:
            return None
        after = known.copy()
        for index, values in self._statistics.items():
            after[self.parts[index].start : self.parts[index].stop] = values
        return after

    def sent_of(self, record: Record, mask: int) -> Floats | None:
        """The part of this worker's contribution that the answer includes, at `where`; None if it includes nothing of
        it.

        Args:
            mask: bitmap of the parts that include it.
        """
        return record.masked(mask)


class ExplicitWorkerRound(WorkerRound):
    """A round with an explicit selection: each worker chooses its coordinates, and they come with the values."""

    def __init__(
        self,
        plan: RoundPlan,
        seed: int,
        dimension: int,
        statistics: int,
        sizes: Sizes = Sizes(),
        buffers: Buffers | None = None,
    ) -> None:
        super().__init__(plan, seed, dimension, statistics, sizes, buffers)
        self._arriving: dict[int, SparsePart] = {}
        self._union: Where | None = None

    def _encode(self, delta: Floats | Halves, like: Contribution, message_bytes: int) -> Record:
        delta = _floats(delta)
        try:
            chosen = self.plan.selection.selector.choose(delta, self.plan.count)
        except NonFiniteError:
            require_finite(delta, "the model's progress")
            raise
        kind = self.plan.value_type
        values = delta[chosen]
        nothing_left = not np.abs(values).min() > 0
        messages = []
        own_parts = self._parts_of(chosen)
        for part in self.value_parts:
            own = own_parts[part.index]
            at = slice(own.start, own.stop)
            for p in sparse_slices(part, chosen[at], values[at], kind, message_bytes):
                if kind is not ValueType.FLOAT32:
                    decode_into(p.values, kind, values[own.start + p.offset : own.start + p.offset + p.count])
                found = replace(like, part=part.index, offset=p.offset, values=p.values, indices=p.indices)
                messages.append(replace(found, base=p.base, total=p.total))
        record = Record(self.plan, chosen, values, own_parts, tuple(messages))
        record.exhausted = nothing_left or not np.abs(values).max() > NEGLIGIBLE
        return record

    def _parts_of(self, where: Where) -> tuple[Part, ...]:
        cuts = np.searchsorted(as_indices(where), [part.start for part in self.value_parts]).tolist()
        cuts.append(size_of(where))
        return tuple(p if p.statistics else Part(p.index, cuts[p.index], cuts[p.index + 1]) for p in self.parts)

    @property
    def where(self) -> Where:
        if self._union is None:
            raise AssertionError("the union is asked for before it is there")
        return self._union

    @property
    def whole(self) -> bool:
        if self._union is None and super().whole:
            joined = [self._arriving[part.index].joined() for part in self.value_parts]
            self._union = np.concatenate([indices for indices, _ in joined])
            self.delta = np.concatenate([values for _, values in joined])
            self._arriving.clear()
        return self._union is not None

    def _take(self, part: Part, answer: Answer) -> None:
        if self._union is not None:
            raise MalformedError(f"an answer to part {part.index}, which has been answered")
        found = self._arriving.get(part.index)
        if found is None:
            found = SparsePart(part, self.plan.value_type, answer.total)
            found.add(answer)
            self._arriving[part.index] = found
            self.included[part.index] = answer.included
        else:
            found.add(answer)
        if found.whole:
            self.filled[part.index] = part.size

    def sent_of(self, record: Record, mask: int) -> Floats | None:
        """As for a seeded selection; 0 on coordinates that only other workers have sent.

        Raises:
            MalformedError: the answer lacks coordinates of a part that it claims to include.
        """
        chosen = [p for p in record.parts if not p.statistics and mask >> p.index & 1]
        if not chosen:
            return None
        union, own = self.where, record.indices
        assert isinstance(union, np.ndarray)
        sent = np.zeros(union.size, np.float32)
        for part in chosen:
            mine = own[part.start : part.stop]
            at = np.searchsorted(union, mine)
            if mine.size and (int(at[-1]) >= union.size or not np.array_equal(union[at], mine)):
                raise MalformedError(f"part {part.index} is said to hold this worker's contribution, and does not")
            sent[at] = record.sent[part.start : part.stop]
        return sent


def worker_round(
    plan: RoundPlan,
    seed: int,
    dimension: int,
    statistics: int,
    sizes: Sizes = Sizes(),
    buffers: Buffers | None = None,
) -> WorkerRound:
    """Make the object for a plan's kind of selection; arguments as for `WorkerRound`."""
    return (ExplicitWorkerRound if plan.explicit else WorkerRound)(plan, seed, dimension, statistics, sizes, buffers)
