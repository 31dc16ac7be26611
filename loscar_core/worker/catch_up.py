"""Receives a catch-up: the logged aggregates of missed rounds, and the blocks of the global model that are stale.

Both go into a copy of the replica, which the worker adopts only when it is complete. The replica and the unsent
progress that is measured against it therefore stay intact if the stream breaks. The copy outlives its stream: its
blocks that are not stale always equal the global model at one position, from which the next stream continues.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.blocks import BlockReceiver, merge_blocks
from loscar_core.protocol.global_model_replica import (
    Floats,
    GlobalModelReplica,
    selection_offsets_within,
    slice_indexer,
)
from loscar_core.protocol.messages import AggregateChunk, CatchUp, Commit, PartialSnapshot, SnapshotChunk
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, HistoryEntry, RoundPlan
from loscar_core.selection.selectors import coordinate_span
from loscar_core.worker.current_round import WorkerRound


class IncomingSnapshot(BlockReceiver):
    """A copy of a worker's replica that a catch-up brings up to date. Call `begin` for each stream's `CatchUp`.

    Args:
        catch_up: The first announcement.
        allocate: Returns an uninitialized float32 array with the given number of values.
        make_round: Returns the object that decodes a round's aggregate.
        is_first: Whether the worker has no state of the run yet, so that its old values are not needed for a merge.

    Attributes:
        catch_up: The latest announcement, advanced by the rounds that were committed since.
        position: Term and round of the global model that the held blocks belong to.
        digest: Checksum of that model.
        is_full: Whether the whole model was stale, so that the result does not depend on the replica.
        changed: The coordinates that were copied. Outside of this range, the replica's values stand in for the copy's.
        previous: The replica's values, valid within `changed`, for the merge. None in a worker's first full download.
    """

    def __init__(
        self,
        catch_up: CatchUp,
        replica: GlobalModelReplica,
        allocate: Callable[[int], Floats],
        make_round: Callable[[RoundPlan], WorkerRound],
        *,
        is_first: bool,
    ) -> None:
        size = 0 if catch_up.is_empty else replica.vector.size
        super().__init__(allocate(size + replica.buffers.size), size)
        self.buffers[:] = replica.buffers
        self.stale = ()
        self.catch_up = catch_up
        self.position = replica.position
        self.digest = replica.digest
        self.is_full = size > 0 and catch_up.replaces(self.values.size)
        self.changed = slice(0, 0)
        self.previous = None if is_first and self.is_full else allocate(size)
        self._replica = replica
        self._make_round = make_round
        self._missed_rounds: deque[HistoryEntry] = deque()
        self._replayed_round: WorkerRound | None = None

    @property
    def is_replaying(self) -> bool:
        return bool(self._missed_rounds)

    @property
    def is_complete(self) -> bool:
        return not (self.stale or self._missed_rounds)

    def describe(self) -> PartialSnapshot:
        """Return what the worker holds, from which a server can continue the catch-up."""
        return PartialSnapshot(self.position, self.digest, self.stale)

    def begin(self, catch_up: CatchUp) -> None:
        """Expect the rounds and blocks that `catch_up` announces.

        Raises:
            MalformedMessageError: If they would not bring every value to the announced position.
        """
        stale = merge_blocks(catch_up.stale, self.values.size)
        if merge_blocks(stale + self.stale, self.values.size) != stale:
            raise MalformedMessageError("the catch-up omits blocks that the worker has not received")
        missed: tuple[HistoryEntry, ...] = ()
        if catch_up.num_replayed:
            missed = catch_up.recent_rounds[-catch_up.num_replayed :]
            first, last = self.position.round + 1, catch_up.position.round
            is_gapless = all(entry.plan.round == number for number, entry in enumerate(missed, first))
            if not (0 < len(missed) == last - first + 1 and is_gapless):
                raise MalformedMessageError(f"a replay must have the rounds {first} to {last}")
        else:
            self.position = catch_up.position
            self.digest = catch_up.digest

        self.catch_up = catch_up
        self.stale = stale
        self._missed_rounds = deque(missed)
        self._replayed_round = None

    def add_chunk(self, chunk: SnapshotChunk) -> None:
        """Store the next values of a stale block. Raises the errors of `add`."""
        if self.is_replaying:
            raise MalformedMessageError("received snapshot values during a replay")
        values = chunk.decoded_values
        self._copy_on_write(chunk.offset, min(chunk.offset + values.size, self.parameters.size))
        self.add(chunk.offset, chunk.total, values)

    def add_replayed_chunk(self, chunk: AggregateChunk) -> None:
        """Store the next chunk of a missed round, and apply the round once its aggregate is complete.

        Raises:
            MalformedMessageError: If the chunk is out of order or does not match its round.
            NonFiniteError: If it contains NaN or infinity.
        """
        entry = self._missed_rounds[0]
        if chunk.round != entry.plan.round:
            raise MalformedMessageError(f"received an aggregate for round {chunk.round}, which is not being replayed")
        replayed = self._replayed_round = self._replayed_round or self._make_round(entry.plan)
        replayed.add_chunk(chunk)
        if replayed.is_complete:
            self._apply(replayed, self._missed_rounds.popleft())
            self._replayed_round = None

    def apply_round(self, term: int, open_round: WorkerRound, commit: Commit) -> None:
        """Apply a round that was committed during the catch-up. The blocks that arrive later already include it.

        The digest is not verified, since that needs all values.
        """
        entry = HistoryEntry(Position(term, open_round.plan.round), open_round.plan, commit.digest)
        self._apply(open_round, entry)
        catch_up = self.catch_up
        self.catch_up = replace(
            catch_up,
            position=entry.position,
            digest=commit.digest,
            recent_rounds=(*catch_up.recent_rounds, entry)[-HISTORY_ROUNDS:],
            members=commit.members,
            steps=commit.steps,
        )

    def _apply(self, committed: WorkerRound, entry: HistoryEntry) -> None:
        """Add a round's aggregate to the held blocks."""
        for block in self.held:
            positions = selection_offsets_within(committed.indexer, block.start, block.stop)
            if positions.start == positions.stop:
                continue
            if committed.has_skipped_bucket_in(positions):
                raise MalformedMessageError(
                    f"round {entry.plan.round} was committed without the values of coordinates that the worker holds"
                )
            coordinates = slice_indexer(committed.indexer, positions)
            self._copy_on_write(*coordinate_span(coordinates))
            values = self.parameters[coordinates]
            committed.aggregate.add_to(values, start=positions.start)
            self.parameters[coordinates] = values  # They are a copy unless the coordinates are a range.
        if (buffers := committed.updated_buffers(self.buffers)) is not None:
            self.buffers[:] = buffers
        self.position = entry.position
        self.digest = entry.digest

    def _copy_on_write(self, start: int, stop: int) -> None:
        """Extend `changed` to the coordinates [start, stop), and copy the added ones from the replica.

        Copying the whole replica in advance would cost memory that a short absence does not need, and for a large model
        it could outlast the worker's lease.
        """
        if start >= stop:
            return
        old = self.changed if self.changed.stop else slice(start, start)
        self.changed = slice(min(start, old.start), max(stop, old.stop))
        if self.previous is not None:
            for added in slice(self.changed.start, old.start), slice(old.stop, self.changed.stop):
                self.parameters[added] = self.previous[added] = self._replica.vector[added]
