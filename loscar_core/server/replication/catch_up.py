"""Brings the workers' replicas up to date, and streams the aggregates of new rounds to them.

Both sides derive the coordinates of the missed rounds from their plans, and the server sends the current values of
the global model at those coordinates. Sending values instead of missed aggregates needs no state per absent worker.
For a very large model, the values of even one round are too many, so the server replays the missed rounds from its
`AggregateLog` while that still has them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.global_model_replica import GlobalModelReplica, selection_offsets_within
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    AggregateChunk,
    CatchUp,
    Hello,
    OpenRound,
    PartialSnapshot,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
)
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, RoundPlan, missed_coordinates
from loscar_core.protocol.term_history import Position, TermHistory
from loscar_core.protocol.transfer_sizes import MIN_MESSAGES_PER_STREAM, TransferSizes
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.effects import LogLine, SendToPeers, ServerEffect
from loscar_core.server.membership.member import Member, SnapshotTransfer
from loscar_core.server.replication.aggregate_log import AggregateLog
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.run_clock import RunClock

FAST_OUTBOX_DRAIN_S = 0.05
"""If an outbox drains within this many seconds, the amount of snapshot data that is queued at a time doubles."""

MAX_CHUNK_GROWTH_FACTOR = 4
"""Largest factor by which a snapshot message grows. Beyond it, several messages are queued at a time."""

MAX_BACKLOG_FRACTION = 1 / 8
"""Fraction of the model's bytes that may be queued for a member if the memory policy avoids snapshots.

Loading a very large snapshot takes several rounds, so with a smaller backlog every snapshot would cause another one.
"""


def plan_catch_up(
    state: GlobalModelReplica,
    seed: int,
    sizes: TransferSizes,
    term_history: TermHistory,
    round_: int | None,
    recent_plans: tuple[RoundPlan, ...] = (),
    digests: Mapping[Position, int] | None = None,
    chunk_size: int = 0,
    first_logged_round: int | None = None,
) -> tuple[CatchUp, SnapshotTransfer | None]:
    """Determine which values a member needs to catch up with the global model `state`.

    Args:
        term_history: The first round of each term in the member's replica.
        round_: Last round of the member's replica, or None to send the whole model.
        recent_plans: Plans of the member's last rounds, some of which the run may have abandoned.
        digests: Digests of the member's last rounds. The member gets the whole model unless they match the server's at
            the last common round, since two servers may have used the same term. None skips this check.
        chunk_size: Number of values per message; 0 for the default.
        first_logged_round: Oldest round from which on the server can replay all aggregates; None if it has none.

    Returns:
        The catch-up message, and the transfer that follows it, or None if the member lacks no values or gets a replay.
    """
    base = 0
    replay = False
    plans = None
    num_mutable = state.mutable_buffer_size
    if round_ is not None:
        base = state.term_history.last_common_round(state.position.round, term_history, round_)
        shared = Position(state.term_history.term_of(base), base)
        known = None if digests is None else digests.get(shared)
        if digests is None or (known is not None and known == state.digest_at_position(shared)):
            newer = state.history.plans_since(base, state.position.round)
            abandoned = tuple(plan for plan in recent_plans if base < plan.round <= round_)
            if newer is not None and len(abandoned) == round_ - base:
                plans = abandoned + newer
                num_mutable = None if abandoned else num_mutable
                is_logged = first_logged_round is not None and first_logged_round <= base + 1
                replay = is_logged and bool(newer) and not abandoned
    indices = None if replay else missed_coordinates(seed, state.vector.size, plans, sizes)
    full = indices is None and not replay
    num_buffer_values = state.buffers.size if full or num_mutable is None else num_mutable
    announcement = CatchUp(
        position=state.position,
        digest=state.digest,
        term_history=state.term_history,
        base_round=base,
        plans=() if full or plans is None else plans,
        full=full,
        inclusion=state.inclusion.entries(),
        recent_rounds=state.history.last(NUM_RECENT_ROUNDS),
        members=state.members,
        steps=state.steps,
        buffers=0 if full or replay or not plans else num_buffer_values,
        replay=replay,
    )
    if plans == () or replay:
        return announcement, None
    size = state.vector.size if indices is None else indices.size
    return announcement, SnapshotTransfer(indices, size + num_buffer_values, chunk_size or sizes.snapshot_chunk_size)


def resume_transfer(
    state: GlobalModelReplica,
    seed: int,
    sizes: TransferSizes,
    catch_up: CatchUp,
    transfer: SnapshotTransfer | None,
    partial_snapshot: PartialSnapshot,
) -> tuple[CatchUp, SnapshotTransfer | None, SnapshotTransfer | None]:
    """Continue an interrupted catch-up from the worker's offset, if few values before it have changed since.

    Returns:
        The updated announcement, the remaining transfer, and a transfer of the changed values in the prefix (or
            None), which must be sent first and at once.
    """
    unchanged = catch_up, transfer, None
    filled, num_parameters = partial_snapshot.filled, state.vector.size
    is_sparse = not (catch_up.full or catch_up.replay)
    is_same_kind = (partial_snapshot.sparse, partial_snapshot.replay) == (is_sparse, catch_up.replay)
    if not (filled and is_same_kind) or state.digest_at_position(partial_snapshot.position) != partial_snapshot.digest:
        return unchanged
    if catch_up.replay:
        return (replace(catch_up, resume_offset=filled), None, None) if filled < len(catch_up.plans) else unchanged
    newer = state.history.plans_since(partial_snapshot.position.round, state.position.round)
    if transfer is None or newer is None or (newer and is_sparse):
        return unchanged
    offset = min(filled, num_parameters) if newer else filled  # The newer rounds may have changed the buffers.
    indices = missed_coordinates(seed, num_parameters, newer, sizes)
    if indices is None or offset >= transfer.total:
        return unchanged
    # Rounds committed since then changed part of the prefix. Those values go first, because the next commit assumes
    # that the prefix is current.
    patch = indices[indices < offset]
    resumed = replace(catch_up, plans=catch_up.plans if is_sparse else newer, resume_offset=offset)
    patch_transfer = replace(transfer, indices=patch, total=patch.size) if patch.size else None
    return resumed, replace(transfer, offset=offset), patch_transfer


def next_snapshot_chunk(state: GlobalModelReplica, transfer: SnapshotTransfer) -> SnapshotChunk:
    """Return the next chunk of a model transfer, with the global model's current values, and advance the transfer."""
    size = transfer.chunk_size * min(MAX_CHUNK_GROWTH_FACTOR, transfer.growth)
    if transfer.first_chunk_size:
        size = min(size, max(transfer.first_chunk_size, transfer.num_sent // MIN_MESSAGES_PER_STREAM))
    stop = min(transfer.offset + size, transfer.total)
    values = state.snapshot_values(transfer.indices, transfer.offset, stop)
    chunk = SnapshotChunk(
        SnapshotKind.CATCH_UP, transfer.offset, transfer.total, values.astype("<f4", copy=False).tobytes()
    )
    transfer.num_sent += values.size
    transfer.offset = stop
    return chunk


class CatchUpSender:
    """Sends workers the model values that they lack and the rounds' results, and pauses workers that fall behind.

    Attributes:
        created_s: Server time at which the server obtained the global model.
        last_sent_s: Server time of the last chunk of model values for any worker that had joined by `created_s`.
    """

    def __init__(self, aggregator: SyncAggregator, clock: RunClock, now: float) -> None:
        self.created_s = self.last_sent_s = now
        self._aggregator = aggregator
        self._clock = clock
        self._members = aggregator.members
        self._config = aggregator.config
        self._limits = aggregator.limits
        self._sizes = aggregator.limits.sizes
        self._avoids_snapshots = aggregator.memory_policy.avoids_snapshots
        self._log = AggregateLog(aggregator.memory_policy.aggregate_log_bytes, aggregator.limits.file_allocator)

    def on_join(self, member: Member, hello: Hello, now: float) -> list[ServerEffect]:
        """Return the effects that catch up a joining worker.

        Raises:
            RoundMismatchError: If the worker's replica shares no round with the server's and is further ahead.
        """
        state = self._aggregator.aggregator_for(member).replica
        worker_round = hello.position.round
        if worker_round == 0:
            # Before the first commit, a new worker with the initial model lacks nothing.
            is_initial = state.position.round == 0
            has_same_model = is_initial and hello.vector_checksum == state.digest
            return self._catch_up(member, now, TermHistory(), 0 if has_same_model else None)
        shared = state.term_history.last_common_round(state.position.round, hello.term_history, worker_round)
        if worker_round > state.position.round and not shared:
            # Catching this worker up would replace its run with one that has barely started.
            raise RoundMismatchError(
                f"{member.name} holds round {worker_round} of this run, but the run was restarted here and is in round "
                f"{state.position.round}: restart this server to recover the older state"
            )
        known = state.digest_at_position(hello.position)
        if known is not None and known != hello.digest:
            notice = _report_differing_copy(member, hello.position.round)
            return [notice, *self._catch_up(member, now, hello.term_history, None)]
        digests = {entry.position: entry.digest for entry in hello.recent_rounds} | {hello.position: hello.digest}
        return self._catch_up(
            member, now, hello.term_history, worker_round, tuple(entry.plan for entry in hello.recent_rounds), digests
        )

    def on_resync_request(self, member: Member, round_: int, now: float) -> list[ServerEffect]:
        """Resend the whole global model to a worker whose copy differs, or defer that if a resend is still queued."""
        if member.replication.resync_sent:
            member.require_resync()
            return []
        effects = self._catch_up(member, now, TermHistory(), None)
        member.replication.resync_sent = True
        return [_report_differing_copy(member, round_), *effects]

    def on_outbox_empty(self, member: Member, now: float) -> list[ServerEffect]:
        """Refill a worker's empty send queue with the next model chunks, or with what it missed while it was paused."""
        member.replication.on_outbox_empty()
        if (transfer := member.replication.transfer) is not None:
            if now - transfer.last_sent_s < FAST_OUTBOX_DRAIN_S:
                transfer.growth = min(self._sizes.max_snapshot_growth, 2 * transfer.growth)
            else:  # Queue less, so that commits do not wait behind the snapshot.
                transfer.growth = max(1, transfer.growth // 2)
            transfer.last_sent_s = now
            batches = range(max(1, transfer.growth // MAX_CHUNK_GROWTH_FACTOR))
            return [
                SendToPeers((member.peer,), message)
                for _ in batches
                for message in self._next_snapshot_messages(member, now)
            ]
        if member.is_streaming:
            return []
        # The paused member's replica is at `sent_round`.
        term_history = self._aggregator.aggregator_for(member).replica.term_history.truncated(
            member.replication.sent_round
        )
        return self._catch_up(member, now, term_history, member.replication.sent_round or None)

    def send_full_snapshot(self, member: Member, now: float) -> list[ServerEffect]:
        """Start sending a worker the whole global model. A straggler is sent the server's separate copy for it."""
        return self._catch_up(member, now, TermHistory(), None)

    def _catch_up(
        self,
        member: Member,
        now: float,
        term_history: TermHistory,
        round_: int | None,
        recent: tuple[RoundPlan, ...] = (),
        digests: dict[Position, int] | None = None,
    ) -> list[ServerEffect]:
        """Start sending a worker the model values that it lacks, followed by the messages of the open round.

        `round_` is the worker's last round, or None to send the whole model.
        """
        aggregator = self._aggregator.aggregator_for(member)
        state, seed, sizes = aggregator.replica, self._config.seed, self._sizes
        patch = None
        # After the first catch-up of a stream, the offsets could be outdated by chunks that are in flight.
        resumes_upload = member.hello.was_cut and not member.replication.has_started
        # A straggler has rounds of its own, which are not logged.
        first_logged_round = self._log.first_round if member.straggler_aggregator is None else None
        announcement, transfer = plan_catch_up(
            state, seed, sizes, term_history, round_, recent, digests, member.replication.chunk_size, first_logged_round
        )
        if (lost_round := self._aggregator.residual_lost_round) > 0:
            # A straggler needs the rounds before the loss to find which of its updates were delivered.
            rounds_since_loss = state.position.round - lost_round
            recent_rounds = state.history.last(
                NUM_RECENT_ROUNDS + (rounds_since_loss if rounds_since_loss < HISTORY_ROUNDS else 0)
            )
            announcement = replace(announcement, residual_lost_round=lost_round, recent_rounds=recent_rounds)
        if transfer is not None and member.hello.was_cut:
            transfer.first_chunk_size = sizes.min_snapshot_chunk_size
        if member.replication.partial_snapshot is not None:
            announcement, transfer, patch = resume_transfer(
                state, seed, sizes, announcement, transfer, member.replication.partial_snapshot
            )
        member.start_streaming(state.position.round, transfer)
        messages: list[ServerMessage] = [announcement]
        if announcement.replay:
            messages += self._log.chunks_after(announcement.base_round + announcement.resume_offset)
            member.replication.load_deadline_s = now + self._limits.round_timeout_s
        while patch is not None and patch.offset < patch.total:
            messages.append(next_snapshot_chunk(state, patch))
        while member.replication.transfer is not None and member.replication.transfer.indices is not None:
            # Queue a sparse catch-up at once, because no commit may interrupt it.
            messages += self._next_snapshot_messages(member, now)
        opened = aggregator.messages_announcing_open_round(self._clock.elapsed_s(now))
        if resumes_upload and opened and isinstance(opened[0], OpenRound):
            opened[0] = replace(opened[0], resend_from=self._aggregator.resend_offsets(member))
        messages += opened[:1]
        aggregates = [message for message in opened if isinstance(message, AggregateChunk)]
        if not self._withholds_aggregates(member):
            # After a cut, the same aggregates might use up every stream before the worker has sent anything.
            if member.hello.was_cut:
                member.replication.deferred_chunks = aggregates
            else:
                messages += aggregates
        messages += self._next_snapshot_messages(member, now)
        return [SendToPeers((member.peer,), message) for message in messages]

    def _next_snapshot_messages(self, member: Member, now: float) -> list[ServerMessage]:
        """Return the next chunk of a worker's model transfer, if any. After the last, add the open round's averages."""
        if (transfer := member.replication.transfer) is None:
            return []
        messages: list[ServerMessage] = [next_snapshot_chunk(self._aggregator.aggregator_for(member).replica, transfer)]
        if member.stats.joined_s <= self.created_s:
            self.last_sent_s = now
        if transfer.offset == transfer.total:
            if self._withholds_aggregates(member) and self._aggregator.open_round is not None:
                messages += self._aggregator.open_round.aggregated_chunks()
            member.finish_snapshot()
            if transfer.indices is None and self._avoids_snapshots:
                member.replication.load_deadline_s = now + self._limits.round_timeout_s
        return messages

    def _withholds_aggregates(self, member: Member) -> bool:
        """Return whether the open round's averages are held back from a worker that is downloading the whole model.

        At the commit it gets only those for the values that it already has, which leaves more bandwidth for the
        rest.
        """
        transfer, accumulator = member.replication.transfer, self._aggregator.open_round
        if transfer is None or transfer.indices is not None or member.straggler_aggregator is not None:
            return False
        return accumulator is not None and not accumulator.plan.is_top_k

    def broadcast_chunks(self, chunks: Sequence[AggregateChunk]) -> list[ServerEffect]:
        """Send new averages of the open round to the workers, except those that are paused or downloading the model."""
        streaming = self._members.streaming_peers() if chunks else ()
        peers = tuple(peer for peer in streaming if not self._withholds_aggregates(self._members.by_peer[peer]))
        return [SendToPeers(peers, chunk) for chunk in chunks]

    def send_deferred_aggregates(self, accumulator: RoundAccumulator) -> list[ServerEffect]:
        """Send the averages of a complete round that were held back from workers after a cut or during a download.

        A worker that is downloading the whole model gets only those for the values that it already has.
        """
        sends = [
            SendToPeers((member.peer,), chunk)
            for member in self._members.by_peer.values()
            if member.replication.deferred_chunks and member.straggler_aggregator is None
            for chunk in member.replication.pop_deferred_chunks()
        ]
        transfers = (
            (member.peer, member.replication.transfer)
            for member in self._members.by_peer.values()
            if member.replication.transfer and self._withholds_aggregates(member)
        )
        num_received = {
            peer: selection_offsets_within(accumulator.indexer, 0, transfer.offset).stop for peer, transfer in transfers
        }
        if not num_received:
            return list(sends)
        for chunk in accumulator.aggregated_chunks():
            bucket = accumulator.buckets[chunk.bucket]
            sends.append(
                SendToPeers(
                    tuple(peer for peer, count in num_received.items() if bucket.is_buffer or count > bucket.start),
                    chunk,
                )
            )
            if not bucket.is_buffer and chunk.offset == 0:
                sends.append(
                    SendToPeers(
                        tuple(peer for peer, count in num_received.items() if count <= bucket.start),
                        replace(chunk, values=b""),
                    )
                )
        return [send for send in sends if send.peers]

    def on_commit(self, accumulator: RoundAccumulator) -> None:
        """Log a committed round, count it as queued for each worker, and pause workers that are too far behind."""
        plan, state = accumulator.plan, self._aggregator.replica
        max_backlog_bytes = MAX_BACKLOG_FRACTION * state.vector.nbytes if self._avoids_snapshots else 0
        self._log.append(plan.round, accumulator.aggregated_chunks())
        size = accumulator.aggregate_bytes
        for member in self._members.by_peer.values():
            if member.is_streaming and member.straggler_aggregator is None:
                member.replication.on_round_queued(plan.round, size)
                if member.replication.backlog_rounds <= self._limits.max_backlog_rounds:
                    continue
                if member.replication.transfer is None and member.replication.backlog_bytes < max_backlog_bytes:
                    member.is_contributing = False  # It is too far behind to contribute to the next round (R11).
                else:
                    member.pause_streaming(state, self._sizes.min_snapshot_chunk_size)


def _report_differing_copy(member: Member, round_: int) -> LogLine:
    return LogLine(f"worker {member.name}: its copy of the global model differs at round {round_}; sending it again")
