"""Sends and receives states by value."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.inclusion import InclusionTable
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import CatchUp, Commit, PartialSnapshot, SnapshotChunk, SnapshotKind
from loscar_core.protocol.replica import Floats, Replica, as_bytes, positions_within, slice_indexer
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, HistoryEntry, missed_coordinates
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import Indices
from loscar_core.worker.round import WorkerRound


@dataclass(slots=True)
class IncomingSnapshot:
    """A state whose values are arriving.

    Attributes:
        catch_up: its announcement, updated by rounds that are committed meanwhile.
        indices: its coordinates, int64; None for all.
        values: the vector's values on them, then the statistics; float32.
        num_parameters: the number of the vector's values among them.
        filled: number of values that have arrived.
        patch_indices: for a resumed transfer: coordinates that had arrived before, but have changed since. They are sent first.
        num_patched: number of these that have arrived.
        previous_vectors: if it replaces all of an anchor: that one's vector, and a copy of it for the merge. The copy is made as
            the values arrive. At once it could take longer than a lease, and the worker would have to catch up again.
    """

    catch_up: CatchUp
    indices: Indices | None
    values: Floats
    num_parameters: int
    filled: int = 0
    patch_indices: Indices | None = None
    num_patched: int = 0
    previous_vectors: tuple[Floats, Floats] | None = None

    @property
    def is_complete(self) -> bool:
        return self.patch_indices is None and self.filled == self.values.size

    def add_chunk(self, chunk: SnapshotChunk) -> None:
        """Receive the next values. Raises MalformedMessageError if they are not the next ones, and NonFiniteError."""
        patch, values = self.patch_indices, chunk.decoded_values
        total, next_ = (self.values.size, self.filled) if patch is None else (patch.size, self.num_patched)
        if chunk.total != total:
            raise MalformedMessageError(f"values of {chunk.total} that were not announced")
        end = next_ + values.size
        if chunk.offset != next_ or end > total:
            raise MalformedMessageError(f"catch-up values at {chunk.offset}; {next_} was next")
        require_finite(values[: max(0, self.num_parameters - next_)], "the catch-up")
        if patch is None:
            self.values[next_:end] = values
            self.filled = end
            if self.previous_vectors is not None:
                vector, copy = self.previous_vectors
                copy[next_:end] = vector[next_:end]
        else:
            self.values[patch[next_:end]] = values
            self.num_patched, self.patch_indices = end, None if end == total else patch

    def apply_round(self, term: int, current: WorkerRound, commit: Commit, roster: Sequence[bytes | None]) -> None:
        """Add a round that was committed meanwhile to the values that have arrived.

        Later values include the round already, and overwrite the sum. The digest cannot be checked before all values
        have arrived.
        """
        if self.indices is not None:
            raise MalformedMessageError("a commit in the middle of a partial catch-up")
        here = positions_within(current.indexer, 0, self.filled)
        self.values[slice_indexer(current.indexer, here)] += current.delta[here]
        statistics = self.values[self.num_parameters :]
        if (after := current.updated_buffers(statistics)) is not None:
            statistics[:] = after
        told, position = self.catch_up, Position(term, current.plan.round)
        table = InclusionTable(told.inclusion)
        aside = current.plan.kind.is_async  # as in `Anchor.apply_round`
        table.record_async({} if aside else commit.async_applied)
        table.record_round(position.round, current.included, roster)
        table.record_async(commit.async_applied if aside else {})
        self.catch_up = replace(
            told,
            position=position,
            digest=commit.digest,
            term_history=told.term_history.with_commit(position),
            inclusion=table.entries(),
            recent_rounds=(*told.recent_rounds, HistoryEntry(position, current.plan, commit.digest))[-HISTORY_ROUNDS:],
            members=commit.members,
        )


class SnapshotReceiver:
    """The transfer of a state to this worker.

    Args:
        sizes, array_pool: the worker's.

    Attributes:
        incoming: the state that is arriving, or None.
    """

    def __init__(self, sizes: Sizes, array_pool: ArrayPool) -> None:
        self._buffers = array_pool
        self._sizes = sizes
        self.incoming: IncomingSnapshot | None = None
        self._interrupted: IncomingSnapshot | None = None

    def interrupt(self) -> None:
        """The stream broke. The values of a whole state are kept, to resume the transfer."""
        state, self.incoming = self.incoming, None
        if state is not None and state.indices is None and state.filled and state.patch_indices is None:
            self._interrupted = state

    def partial_snapshot(self, num_parameters: int) -> PartialSnapshot | None:
        """The description of an interrupted state, for the hello; None without one."""
        state = self._interrupted
        if state is None:
            return None
        return PartialSnapshot(state.catch_up.position, state.catch_up.digest, min(state.filled, num_parameters))

    def begin(self, catch_up: CatchUp, config: RunConfig, anchor: Replica, *, is_first: bool) -> IncomingSnapshot:
        """A server has announced the values that this worker lacks.

        Args:
            is_first: whether it has no state of the run yet, so that a whole one becomes its anchor.

        Raises:
            MalformedMessageError: there are too many for a partial state, or they do not continue the interrupted transfer.
        """
        self.interrupt()
        before, self._interrupted = self._interrupted, None
        dimension = anchor.vector.size
        missed = None
        if catch_up.resume_offset or not catch_up.full:
            missed = missed_coordinates(config.seed, dimension, catch_up.plans, self._sizes)
        if catch_up.resume_offset:
            if (
                not catch_up.full
                or before is None
                or catch_up.resume_offset > min(before.filled, dimension)
                or missed is None
            ):
                raise MalformedMessageError(
                    f"{catch_up.resume_offset} values are to be kept of a transfer that did not stop there"
                )
            patch = missed[missed < catch_up.resume_offset]
            self.incoming = replace(
                before,
                catch_up=catch_up,
                filled=catch_up.resume_offset,
                patch_indices=patch if patch.size else None,
                num_patched=0,
            )
            return self.incoming
        del before  # its room is needed
        if missed is None and not catch_up.full:
            raise MalformedMessageError("a partial catch-up over more coordinates than are sent in one go")
        size = dimension if missed is None else missed.size
        nothing = missed is not None and not catch_up.plans
        statistics = anchor.buffers.size if missed is None else catch_up.buffers
        if statistics > anchor.buffers.size:
            raise MalformedMessageError(f"{statistics} statistics are to follow, of {anchor.buffers.size}")
        replaces = missed is None and not is_first
        spills = replaces and MemoryPolicy.for_model(dimension, self._sizes).spills_to_disk

        def room(count: int) -> Floats:
            return self._buffers.allocate_on_disk(count) if spills else np.empty(count, np.float32)

        values, former = room(0 if nothing else size + statistics), (anchor.vector, room(size)) if replaces else None
        self.incoming = IncomingSnapshot(catch_up, missed, values, 0 if nothing else size, previous_vectors=former)
        return self.incoming


def snapshot_chunks(state: Replica, kind: SnapshotKind, chunk_size: int) -> Iterator[SnapshotChunk]:
    """A whole state's values, vector and statistics, as messages of `size` values that refer to its memory."""
    total = state.vector.size + state.buffers.size
    for start in range(0, total, chunk_size):
        values = state.snapshot_values(None, start, min(start + chunk_size, total))
        yield SnapshotChunk(kind, start, total, as_bytes(values.astype("<f4", copy=False)))
