"""Sends and receives states by value."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from loscar_core.array_pool import Buffers
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import InclusionTable, Position
from loscar_core.protocol.messages import CatchUp, Commit, Partial, Purpose, VectorChunk
from loscar_core.protocol.replica import Floats, Replica, as_bytes, part_of, positions_within
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, HistoryEntry, missed_coordinates
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices
from loscar_core.worker.round import WorkerRound


@dataclass(slots=True)
class ArrivingState:
    """A state whose values are arriving.

    Attributes:
        told: its announcement, updated by rounds that are committed meanwhile.
        indices: its coordinates, int64; None for all.
        values: the vector's values on them, then the statistics; float32.
        parameters: the number of the vector's values among them.
        filled: number of values that have arrived.
        patch: for a resumed transfer: coordinates that had arrived before, but have changed since. They are sent first.
        patched: number of these that have arrived.
        former: if it replaces all of an anchor: that one's vector, and a copy of it for the merge. The copy is made as
            the values arrive. At once it could take longer than a lease, and the worker would have to catch up again.
    """

    told: CatchUp
    indices: Indices | None
    values: Floats
    parameters: int
    filled: int = 0
    patch: Indices | None = None
    patched: int = 0
    former: tuple[Floats, Floats] | None = None

    @property
    def whole(self) -> bool:
        return self.patch is None and self.filled == self.values.size

    def take(self, chunk: VectorChunk) -> None:
        """Receive the next values. Raises MalformedError if they are not the next ones, and NonFiniteError."""
        patch, values = self.patch, chunk.floats
        total, next_ = (self.values.size, self.filled) if patch is None else (patch.size, self.patched)
        if chunk.total != total:
            raise MalformedError(f"values of {chunk.total} that were not announced")
        end = next_ + values.size
        if chunk.offset != next_ or end > total:
            raise MalformedError(f"catch-up values at {chunk.offset}; {next_} was next")
        require_finite(values[: max(0, self.parameters - next_)], "the catch-up")
        if patch is None:
            self.values[next_:end] = values
            self.filled = end
            if self.former is not None:
                vector, copy = self.former
                copy[next_:end] = vector[next_:end]
        else:
            self.values[patch[next_:end]] = values
            self.patched, self.patch = end, None if end == total else patch

    def take_round(self, term: int, current: WorkerRound, commit: Commit, roster: Sequence[bytes | None]) -> None:
        """Add a round that was committed meanwhile to the values that have arrived.

        Later values include the round already, and overwrite the sum. The digest cannot be checked before all values
        have arrived.
        """
        if self.indices is not None:
            raise MalformedError("a commit in the middle of a partial catch-up")
        here = positions_within(current.where, 0, self.filled)
        self.values[part_of(current.where, here)] += current.delta[here]
        statistics = self.values[self.parameters :]
        if (after := current.statistics_after(statistics)) is not None:
            statistics[:] = after
        told, position = self.told, Position(term, current.plan.round)
        table = InclusionTable(told.inclusion)
        aside = current.plan.kind.aside  # as in `Anchor.take_round`
        table.include({} if aside else commit.taken_in)
        table.record(position.round, current.included, roster)
        table.include(commit.taken_in if aside else {})
        self.told = replace(
            told,
            position=position,
            digest=commit.digest,
            lineage=told.lineage.closed(position),
            inclusion=table.entries(),
            recent=(*told.recent, HistoryEntry(position, current.plan, commit.digest))[-HISTORY_ROUNDS:],
            members=commit.members,
        )


class Transfer:
    """The transfer of a state to this worker.

    Args:
        sizes, buffers: the worker's.

    Attributes:
        state: the state that is arriving, or None.
    """

    def __init__(self, sizes: Sizes, buffers: Buffers) -> None:
        self._buffers = buffers
        self._sizes = sizes
        self.state: ArrivingState | None = None
        self._interrupted: ArrivingState | None = None

    def interrupt(self) -> None:
        """The stream broke. The values of a whole state are kept, to resume the transfer."""
        state, self.state = self.state, None
        if state is not None and state.indices is None and state.filled and state.patch is None:
            self._interrupted = state

    def partial(self, dimension: int) -> Partial | None:
        """The description of an interrupted state, for the hello; None without one."""
        state = self._interrupted
        if state is None:
            return None
        return Partial(state.told.position, state.told.digest, min(state.filled, dimension))

    def begin(self, told: CatchUp, config: RunConfig, anchor: Replica, *, first: bool) -> ArrivingState:
        """A server has announced the values that this worker lacks.

        Args:
            first: whether it has no state of the run yet, so that a whole one becomes its anchor.

        Raises:
            MalformedError: there are too many for a partial state, or they do not continue the interrupted transfer.
        """
        self.interrupt()
        before, self._interrupted = self._interrupted, None
        dimension = anchor.vector.size
        missed = None
        if told.resume or not told.full:
            missed = missed_coordinates(config.seed, dimension, told.plans, self._sizes)
        if told.resume:
            if not told.full or before is None or told.resume > min(before.filled, dimension) or missed is None:
                raise MalformedError(f"{told.resume} values are to be kept of a transfer that did not stop there")
            patch = missed[missed < told.resume]
            self.state = replace(before, told=told, filled=told.resume, patch=patch if patch.size else None, patched=0)
            return self.state
        del before  # its room is needed
        if missed is None and not told.full:
            raise MalformedError("a partial catch-up over more coordinates than are sent in one go")
        size = dimension if missed is None else missed.size
        nothing = missed is not None and not told.plans
        statistics = anchor.statistics.size if missed is None else told.statistics
        if statistics > anchor.statistics.size:
            raise MalformedError(f"{statistics} statistics are to follow, of {anchor.statistics.size}")
        replaces = missed is None and not first
        spills = replaces and self._sizes.is_very_large(dimension)

        def room(count: int) -> Floats:
            return self._buffers.spill(count) if spills else np.empty(count, np.float32)

        values, former = room(0 if nothing else size + statistics), (anchor.vector, room(size)) if replaces else None
        self.state = ArrivingState(told, missed, values, 0 if nothing else size, former=former)
        return self.state


def state_chunks(state: Replica, purpose: Purpose, size: int) -> Iterator[VectorChunk]:
    """A whole state's values, vector and statistics, as messages of `size` values that refer to its memory."""
    total = state.vector.size + state.statistics.size
    for start in range(0, total, size):
        values = state.slice_by_value(None, start, min(start + size, total))
        yield VectorChunk(purpose, start, total, as_bytes(values.astype("<f4", copy=False)))
