"""Transfers snapshots of the global model: from the server during a catch-up, and to the server during a recovery."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import (
    Floats,
    GlobalModelReplica,
    as_bytes,
    selection_offsets_within,
    slice_indexer,
)
from loscar_core.protocol.inclusion_table import InclusionTable
from loscar_core.protocol.messages import (
    AggregateChunk,
    CatchUp,
    Commit,
    PartialSnapshot,
    SnapshotChunk,
    SnapshotRequest,
)
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, HistoryEntry, RoundPlan, missed_coordinates
from loscar_core.protocol.term_history import Position
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import Indexer, Indices, SelectionKind
from loscar_core.worker.current_round import WorkerRound, make_worker_round


class RoundReplay:
    """Decodes the aggregates of missed rounds, which the server sends in order and without commits.

    Attributes:
        num_complete: Number of leading `plans` whose aggregates have arrived, on this stream or an earlier one.
    """

    def __init__(
        self, plans: Sequence[RoundPlan], make_round: Callable[[RoundPlan], WorkerRound], num_complete: int = 0
    ) -> None:
        self.num_complete = num_complete
        self._rounds = map(make_round, plans[num_complete:])  # Lazily, because each round holds an array of its size.
        self._current = next(self._rounds, None)

    @property
    def is_complete(self) -> bool:
        return self._current is None

    def add_chunk(self, chunk: AggregateChunk) -> WorkerRound | None:
        """Store the next chunk, and return its round if the chunk completes the round's aggregate.

        Raises:
            MalformedMessageError: If the chunk is out of order or does not match its round.
            NonFiniteError: If it contains NaN or infinity.
        """
        current = self._current
        if current is None or chunk.round != current.plan.round:
            raise MalformedMessageError(f"received an aggregate for round {chunk.round}, which is not being replayed")
        current.add_chunk(chunk)
        if not current.is_complete:
            return None
        self._current = next(self._rounds, None)
        self.num_complete += 1
        return current


@dataclass(slots=True)
class IncomingSnapshot:
    """A snapshot of the global model that is being received.

    Attributes:
        catch_up: The message that announced the snapshot, advanced by the rounds committed during the transfer.
        indices: Coordinates of a partial snapshot, int64, or a slice for a replay; None for a full snapshot.
        values: The parameters at these coordinates, followed by the buffers; float32.
        num_parameters: Number of parameters in `values`.
        filled: Number of values that have arrived.
        patch_indices: In a resumed transfer, the coordinates that arrived before the interruption but changed since.
            The server sends them first. None once they have arrived.
        patch_values: The values for `patch_indices`. They enter `values` together, so that the transfer can resume
            from the same state if the stream breaks again.
        num_patched: Number of values for `patch_indices` that have arrived.
        previous_vectors: If the snapshot replaces an entire replica or a range of it, the replica's values and an array
            for a copy of them, for the merge. The copy of an entire replica grows with each chunk, because copying a
            large model at once could outlast the worker's lease.
        replay: Set if the server sends missed aggregates in place of values. `values` then begins as a copy of the
            replica, so that the replica stays intact if the stream breaks.
    """

    catch_up: CatchUp
    indices: Indexer | None
    values: Floats
    num_parameters: int
    filled: int = 0
    patch_indices: Indices | None = None
    patch_values: Floats = field(default_factory=lambda: np.empty(0, np.float32))
    num_patched: int = 0
    previous_vectors: tuple[Floats, Floats] | None = None
    replay: RoundReplay | None = None

    @property
    def is_complete(self) -> bool:
        if self.replay is not None:
            return self.replay.is_complete
        return self.patch_indices is None and self.filled == self.values.size

    def add_chunk(self, chunk: SnapshotChunk) -> None:
        """Store the next chunk of values.

        Raises:
            MalformedMessageError: If the chunk is out of order or does not match the announced size.
            NonFiniteError: If a parameter is NaN or infinite.
        """
        if self.replay is not None:
            raise MalformedMessageError("received snapshot values during a replay")
        patch = self.patch_indices
        values = chunk.decoded_values
        total, start = (self.values.size, self.filled) if patch is None else (patch.size, self.num_patched)
        if chunk.total != total:
            raise MalformedMessageError(
                f"the snapshot chunk has a total of {chunk.total} values, but {total} were announced"
            )
        end = start + values.size
        if chunk.offset != start or end > total:
            raise MalformedMessageError(
                f"expected the snapshot chunk at offset {start} of {total}, got {chunk.offset} to {end}"
            )
        require_finite(values[: max(0, self.num_parameters - start)], "the catch-up")
        if patch is None:
            self.values[start:end] = values
            self.filled = end
            if self.previous_vectors is not None:
                vector, copy = self.previous_vectors
                copy[start:end] = vector[start:end]
        else:
            self.patch_values[start:end] = values
            self.num_patched = end
            if end == total:
                self.values[patch] = self.patch_values
                self.patch_indices = None

    def add_replayed_chunk(self, chunk: AggregateChunk) -> None:
        """Store the next chunk of a replay, and add its round's aggregate to the values once that is complete."""
        assert self.replay is not None
        assert isinstance(self.indices, slice)
        replayed = self.replay.add_chunk(chunk)
        if replayed is None:
            return
        indexer, start = replayed.indexer, self.indices.start
        shifted = slice(indexer.start - start, indexer.stop - start) if isinstance(indexer, slice) else indexer - start
        self.values[shifted] += replayed.delta
        self._update_buffers(replayed)

    def _update_buffers(self, committed: WorkerRound) -> None:
        buffers = self.values[self.num_parameters :]
        if (new_buffers := committed.updated_buffers(buffers)) is not None:
            buffers[:] = new_buffers

    def apply_round(self, term: int, open_round: WorkerRound, commit: Commit, roster: Sequence[bytes | None]) -> None:
        """Add the update of a round that was committed during the model download to the values received so far.

        The values that arrive later already include the round. The digest is not verified, since that needs all values.
        """
        if self.indices is not None:
            raise MalformedMessageError("received a commit during a partial catch-up")
        positions = selection_offsets_within(open_round.indexer, 0, self.filled)
        self.values[slice_indexer(open_round.indexer, positions)] += open_round.delta[positions]
        self._update_buffers(open_round)
        catch_up = self.catch_up
        position = Position(term, open_round.plan.round)
        table = InclusionTable(catch_up.inclusion)
        # `async_applied` describes this round if it is asynchronous, and otherwise updates that preceded it.
        is_async = open_round.plan.kind.is_async
        table.record_async({} if is_async else commit.async_applied)
        table.record_round(position.round, open_round.included, roster)
        table.record_async(commit.async_applied if is_async else {})
        history = (*catch_up.recent_rounds, HistoryEntry(position, open_round.plan, commit.digest))
        self.catch_up = replace(
            catch_up,
            position=position,
            digest=commit.digest,
            term_history=catch_up.term_history.with_commit(position),
            inclusion=table.entries(),
            recent_rounds=history[-HISTORY_ROUNDS:],
            members=commit.members,
            steps=commit.steps,
        )


class SnapshotReceiver:
    """Receives snapshots of the global model from the server, and resumes a download after a broken stream.

    Attributes:
        incoming: The snapshot that is being received, or None.
    """

    def __init__(self, sizes: TransferSizes, array_pool: ArrayPool) -> None:
        self._array_pool = array_pool
        self._sizes = sizes
        self.incoming: IncomingSnapshot | None = None
        self._interrupted: IncomingSnapshot | None = None

    def interrupt(self) -> None:
        """Abort the model download, and keep the received values so that it can resume."""
        snapshot = self.incoming
        self.incoming = None
        if snapshot is not None and snapshot.patch_indices is None:
            self._interrupted = snapshot

    def finish(self) -> None:
        """End the transfer after the last value has arrived."""
        self.incoming = self._interrupted = None

    def partial_snapshot(self) -> PartialSnapshot | None:
        """Return how far the interrupted model download got, to report it on reconnecting; None if there is none."""
        snapshot = self._interrupted
        if snapshot is None:
            return None
        position, digest = snapshot.catch_up.position, snapshot.catch_up.digest
        if snapshot.replay is not None:
            return PartialSnapshot(position, digest, snapshot.replay.num_complete, replay=True)
        return PartialSnapshot(position, digest, snapshot.filled, sparse=snapshot.indices is not None)

    def begin(
        self, catch_up: CatchUp, config: RunConfig, replica: GlobalModelReplica, *, is_first: bool
    ) -> IncomingSnapshot:
        """Start or resume the model download that `catch_up` announces, and return the incoming snapshot.

        Pass `is_first` if the worker has no state of the run yet. The old values are then not kept for a merge.

        Raises:
            MalformedMessageError: If the announced sizes are invalid, or the transfer cannot be resumed at that offset.
        """
        self.interrupt()
        if catch_up.resume_offset:
            self._check_resume_offset(catch_up)
        else:
            self._interrupted = None  # Free its memory before allocating the new snapshot.
        if catch_up.replay:
            self.incoming = self._begin_replay(catch_up, config.seed, replica)
            return self.incoming
        missed = None
        if catch_up.resume_offset or not catch_up.full:
            missed = missed_coordinates(config.seed, replica.vector.size, catch_up.plans, self._sizes)
        if catch_up.resume_offset and catch_up.full:
            self.incoming = self._resume(catch_up, missed)
            return self.incoming
        snapshot = self._allocate(catch_up, missed, replica, is_first=is_first)
        if (interrupted := self._interrupted) is not None:
            if catch_up.plans != interrupted.catch_up.plans or catch_up.resume_offset > snapshot.values.size:
                raise MalformedMessageError("cannot resume a partial catch-up with other rounds")
            snapshot.filled = catch_up.resume_offset
            snapshot.values[: snapshot.filled] = interrupted.values[: snapshot.filled]
        self.incoming = snapshot
        return snapshot

    def _check_resume_offset(self, catch_up: CatchUp) -> None:
        """Raise MalformedMessageError unless an interrupted transfer of the same kind has reached the offset."""
        partial, offset = self.partial_snapshot(), catch_up.resume_offset
        kind = (not (catch_up.full or catch_up.replay), catch_up.replay)
        if partial is None or (partial.sparse, partial.replay) != kind or offset > partial.filled:
            raise MalformedMessageError(f"cannot resume a snapshot at offset {offset}: no transfer stopped there")

    def _begin_replay(self, catch_up: CatchUp, seed: int, replica: GlobalModelReplica) -> IncomingSnapshot:
        """Copy the range of the replica that the missed rounds change to a file, to add their aggregates there."""
        plans, num_parameters, buffer_size = catch_up.plans, replica.vector.size, replica.buffers.size
        missed_rounds = list(range(catch_up.position.round - len(plans) + 1, catch_up.position.round + 1))
        if catch_up.full or not plans or [plan.round for plan in plans] != missed_rounds:
            raise MalformedMessageError(f"a replay must list consecutive rounds up to {catch_up.position}")
        if not all(0 < plan.count <= num_parameters for plan in plans):
            raise MalformedMessageError(f"a replayed round must select 1 to {num_parameters} coordinates")
        span = _covering_range(plans, seed, num_parameters)
        size = span.stop - span.start
        values = self._array_pool.allocate_on_disk(size + buffer_size)
        values[:size] = replica.vector[span]
        values[size:] = replica.buffers
        if (interrupted := self._interrupted) is not None:
            assert isinstance(interrupted.indices, slice)
            assert interrupted.replay is not None
            old_plans, old_size = interrupted.catch_up.plans, interrupted.num_parameters
            if plans[: len(old_plans)] != old_plans or catch_up.resume_offset != interrupted.replay.num_complete:
                raise MalformedMessageError("cannot resume a replay with other rounds")
            start = interrupted.indices.start - span.start  # Further rounds may have widened the range.
            values[start : start + old_size] = interrupted.values[:old_size]
            values[size:] = interrupted.values[old_size:]
            self._interrupted = None

        def make_round(plan: RoundPlan) -> WorkerRound:
            return make_worker_round(plan, seed, num_parameters, buffer_size, self._sizes, self._array_pool)

        return IncomingSnapshot(
            catch_up,
            span,
            values,
            size,
            filled=values.size,
            previous_vectors=(replica.vector[span], self._array_pool.allocate_on_disk(size)),
            replay=RoundReplay(plans, make_round, catch_up.resume_offset),
        )

    def _resume(self, catch_up: CatchUp, missed: Indices | None) -> IncomingSnapshot:
        """Continue the interrupted full snapshot. `missed` are the coordinates that changed since the interruption."""
        if self._interrupted is None or missed is None:
            raise MalformedMessageError("cannot resume a snapshot of which too many coordinates have changed")
        patch = missed[missed < catch_up.resume_offset]
        return replace(
            self._interrupted,
            catch_up=catch_up,
            filled=catch_up.resume_offset,
            patch_indices=patch if patch.size else None,
            patch_values=np.empty(patch.size, np.float32),
            num_patched=0,
        )

    def _allocate(
        self, catch_up: CatchUp, missed: Indices | None, replica: GlobalModelReplica, *, is_first: bool
    ) -> IncomingSnapshot:
        """Allocate memory to download the global model's coordinates `missed`, or all of them if that is None."""
        if missed is None and not catch_up.full:
            raise MalformedMessageError("a partial catch-up covers too many coordinates")
        size = replica.vector.size if missed is None else missed.size
        buffer_size = replica.buffers.size if missed is None else catch_up.buffers
        if buffer_size > replica.buffers.size:
            raise MalformedMessageError(
                f"the catch-up announces {buffer_size} buffer values, but the model has {replica.buffers.size}"
            )
        if missed is not None and not catch_up.plans:  # The worker has missed no round.
            size = buffer_size = 0
        replaces_replica = missed is None and not is_first
        on_disk = replaces_replica and MemoryPolicy.for_model(replica.vector.size, self._sizes).spills_to_disk

        def allocate(count: int) -> Floats:
            return self._array_pool.allocate_on_disk(count) if on_disk else np.empty(count, np.float32)

        values = allocate(size + buffer_size)
        previous_vectors = (replica.vector, allocate(size)) if replaces_replica else None
        return IncomingSnapshot(catch_up, missed, values, size, previous_vectors=previous_vectors)


def _covering_range(plans: Sequence[RoundPlan], seed: int, num_parameters: int) -> slice:
    """Return one range that contains the coordinates of all rounds. It is the whole model unless they select ranges."""
    start, stop = num_parameters, 0
    for plan in plans:
        indexer = plan.indexer(seed, num_parameters) if plan.selection is SelectionKind.RANGE else None
        if not isinstance(indexer, slice):
            return slice(0, num_parameters)
        start = min(start, indexer.start)
        stop = max(stop, indexer.stop)
    return slice(start, stop)


def snapshot_chunks(replica: GlobalModelReplica, request: SnapshotRequest, chunk_size: int) -> Iterator[SnapshotChunk]:
    """Yield the requested values of a model as messages of `chunk_size` values, which may share its memory."""
    total = replica.vector.size + replica.buffers.size
    for start in range(request.offset, total, chunk_size):
        values = replica.snapshot_values(None, start, min(start + chunk_size, total))
        yield SnapshotChunk(request.kind, start, total, as_bytes(values.astype("<f4", copy=False)))
