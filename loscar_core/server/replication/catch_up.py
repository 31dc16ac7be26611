"""Brings the workers' replicas up to date, and streams the aggregates of new rounds to them.

A worker holds the global model of an earlier round, or some blocks of it. There are two ways to catch up from there:

1. The server replays the missed rounds from its `AggregateLog`, if that has them and if this takes fewer bytes.
2. Otherwise, the blocks that those rounds have changed become stale.

It then sends the stale blocks with their current values whenever the worker's outbox is empty. Rounds continue
meanwhile, and the worker applies them to the blocks that it holds. The server keeps no state for an absent worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from loscar_core.protocol.blocks import Block, Blocks, blocks_from, count_values, merge_blocks
from loscar_core.protocol.global_model_replica import GlobalModelReplica, slice_indexer
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    AggregateChunk,
    CatchUp,
    Hello,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
)
from loscar_core.protocol.round_plan import RoundPlan, ends_with_async_round
from loscar_core.selection.selectors import SelectionKind, coordinate_span
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.aggregate_log import AggregateLog
from loscar_core.server.aggregation.round_planner import Pace
from loscar_core.server.effects import LogLine, SendToPeers, ServerEffect
from loscar_core.server.membership.member import Member, SnapshotTransfer
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.run_clock import RunClock

FAST_OUTBOX_DRAIN_S = 0.05
"""If an outbox drains within this many seconds, the number of values that are queued at a time doubles."""

MAX_CHUNK_GROWTH_FACTOR = 4
"""Largest multiple of `snapshot_chunk_size` in one message. Beyond it, several messages are queued at a time."""

MAX_BACKLOG_FRACTION = 1 / 8
"""Fraction of the model's bytes that may be queued for a member if the memory policy avoids snapshots.

Loading a very large snapshot takes several rounds, so with a smaller backlog every snapshot would cause another one.
"""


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
        self._limits = aggregator.limits
        self._sizes = aggregator.limits.sizes
        self._avoids_snapshots = aggregator.memory_policy.spills_to_disk
        self._num_values = aggregator.replica.vector.size + aggregator.replica.buffers.size

    # --- The beginning of a catch-up ------------------------------------------------------------------------

    def on_join(self, member: Member, hello: Hello, now: float) -> list[ServerEffect]:
        """Return the effects that catch up a joining worker."""
        state = self._aggregator.aggregator_for(member).replica
        worker_round = hello.position.round

        if worker_round == 0:
            # A new worker with the initial model lacks only what the rounds have changed.
            has_rounds = state.position.round > 0
            has_initial_model = hello.vector_checksum == self._aggregator.initial_checksum
            if member.straggler_aggregator is not None:  # Its rounds may have begun from that model.
                return self.catch_up(member, now, is_usable=has_initial_model)
            is_usable = has_initial_model and not (has_rounds and hello.has_model_state)
            # A lone worker's open round holds many steps, without which the new worker should not begin.
            pending = (
                self._aggregator.open_round
                if has_rounds and self._aggregator.planner.pace is Pace.LONE_WORKER
                else None
            )
            return self.catch_up(member, now, 0, [pending.plan] if pending else [], is_usable=is_usable)

        # A returning worker continues from its last round if that is in this server's history. Two servers may have
        # used the same term, so only the digest shows that.
        digest = state.digest_at_position(hello.position)
        if digest not in (None, hello.digest):
            return [_report_differing_copy(member, worker_round), *self.catch_up(member, now)]
        return self.catch_up(member, now, worker_round, is_usable=digest is not None)

    def on_resync_request(self, member: Member, round_: int, now: float) -> list[ServerEffect]:
        """Resend the whole global model to a worker whose copy differs, or defer that if a resend is still queued."""
        if member.replication.resync_sent:
            member.require_resync()
            return []
        effects = self.catch_up(member, now)
        member.replication.resync_sent = True
        return [_report_differing_copy(member, round_), *effects]

    def catch_up(
        self,
        member: Member,
        now: float,
        base_round: int = 0,
        pending: Sequence[RoundPlan] = (),
        *,
        is_usable: bool = False,
    ) -> list[ServerEffect]:
        """Start sending a worker what it lacks, and the open round. A straggler is sent the server's copy for it.

        Args:
            base_round: Last round that the worker's replica has in common with the server's.
            pending: Open rounds whose coordinates are sent too.
            is_usable: Whether the catch-up may build on the worker's replica. If not, it sends the whole model, unless
                it can continue an interrupted catch-up.
        """
        aggregator = self._aggregator.aggregator_for(member)
        state = aggregator.replica
        # A straggler's first rounds follow the synchronous rounds before its demotion. Its log has only the last two.
        is_logged = self._aggregator.log.num_bytes(state.position.round - 1, state.position.round) is not None
        log = self._aggregator.log if is_logged and not ends_with_async_round(state.history.last(1)) else aggregator.log
        partial = member.replication.partial_snapshot
        if partial is not None and state.digest_at_position(partial.position) != partial.digest:
            partial = None
        everything = (Block(0, self._num_values),)
        if partial is not None:
            stale, num_replayed = self._plan(state, log, partial.position.round, partial.stale)
        elif not is_usable:
            stale, num_replayed = everything, 0
        elif pending:
            changed = [*self._changed_parameters(pending), Block(state.vector.size, self._num_values)]
            stale, num_replayed = self._plan(state, None, base_round, changed)
        else:  # Replay is optional for workers, so joining must not need it.
            stale, num_replayed = self._plan(
                state, log if base_round or member.straggler_aggregator else None, base_round, ()
            )

        inclusion = self._aggregator.inclusion.entries[member.incarnation]
        announcement = CatchUp(
            position=state.position,
            digest=state.digest,
            recent_rounds=state.history.last(max(NUM_RECENT_ROUNDS, num_replayed)),
            members=state.members,
            steps=state.steps,
            last_included=inclusion.number,
            excluded_buckets=inclusion.excluded_buckets,
            resumes=partial is not None and stale != everything,
            num_replayed=num_replayed,
            stale=stale,
        )
        member.start_streaming(state.position.round, SnapshotTransfer(stale) if stale else None)
        messages: list[ServerMessage] = [announcement]
        if num_replayed:
            messages += log.chunks(state.position.round - num_replayed, state.position.round)
            self._allow_time_to_load(member, now)
        opened = aggregator.messages_announcing_open_round(member.incarnation, self._clock.elapsed_s(now))
        messages += opened[:1] if self._withholds_aggregates(member) else opened
        if (transfer := member.replication.transfer) is not None:
            messages += self._next_blocks(member, transfer, now)
        return [SendToPeers((member.peer,), message) for message in messages]

    def _plan(
        self, state: GlobalModelReplica, log: AggregateLog | None, round_: int, stale: Sequence[Block]
    ) -> tuple[Blocks, int]:
        """Choose the cheaper way to `state` for a worker that holds the model of `round_`, except for `stale`.

        Returns:
            The blocks to send, and the number of rounds to replay before them.
        """
        stale = merge_blocks(stale, self._num_values)
        missed = state.history.plans_since(round_, state.position.round)
        if missed is None:
            return (Block(0, self._num_values),), 0
        if not missed:
            return stale, 0
        num_mutable = state.buffers.size if state.mutable_buffer_size is None else state.mutable_buffer_size
        buffers = Block(state.vector.size, state.vector.size + num_mutable)
        outdated = merge_blocks([*stale, *self._changed_parameters(missed), buffers], self._num_values)
        log_bytes = None if log is None else log.num_bytes(round_, state.position.round)
        if log_bytes is not None and log_bytes < state.vector.itemsize * (count_values(outdated) - count_values(stale)):
            return stale, len(missed)
        return outdated, 0

    def _changed_parameters(self, plans: Sequence[RoundPlan]) -> list[Block]:
        """Return blocks that cover the coordinates of these rounds. Only a range is not spread over the whole model."""
        size, seed = self._aggregator.replica.vector.size, self._aggregator.config.seed
        if not all(plan.selection is SelectionKind.RANGE and plan.count for plan in plans):
            return [Block(0, size)]
        return [Block(*coordinate_span(plan.indexer(seed, size))) for plan in plans]

    # --- Stale blocks ---------------------------------------------------------------------------------------

    def on_outbox_empty(self, member: Member, now: float) -> list[ServerEffect]:
        """Refill a worker's empty send queue with the next stale blocks, or with what it missed while it was paused."""
        progress = member.replication
        progress.backlog_rounds = progress.backlog_bytes = 0
        progress.resync_sent = False
        if not member.is_streaming:
            return self.catch_up(member, now, progress.sent_round, is_usable=progress.sent_round > 0)
        if (transfer := progress.transfer) is None:
            return []
        if now - transfer.last_sent_s < FAST_OUTBOX_DRAIN_S:
            transfer.growth = min(self._sizes.max_snapshot_growth, 2 * transfer.growth)
        else:  # Queue less, so that commits do not wait behind the blocks.
            transfer.growth = max(1, transfer.growth // 2)
        return [SendToPeers((member.peer,), message) for message in self._next_blocks(member, transfer, now)]

    def _next_blocks(self, member: Member, transfer: SnapshotTransfer, now: float) -> list[ServerMessage]:
        """Return the next batch of a worker's stale values. After the last, add the averages that were withheld."""
        state = self._aggregator.aggregator_for(member).replica
        messages: list[ServerMessage] = []
        # After a catch-up has fallen behind, its chunks shrink, so that fewer commits are queued between two of them.
        chunk_size = self._sizes.snapshot_chunk_size
        reduced_size = max(self._sizes.min_snapshot_chunk_size, chunk_size // 4**member.replication.num_overtaken)
        chunk_size = min(chunk_size, reduced_size)
        remaining = transfer.growth * chunk_size
        while transfer.stale and remaining:
            block = transfer.stale[0]
            count = min(block.stop - block.start, remaining, MAX_CHUNK_GROWTH_FACTOR * chunk_size)
            values = state.snapshot_values(block.start, block.start + count).tobytes()
            messages.append(SnapshotChunk(SnapshotKind.CATCH_UP, block.start, self._num_values, values))
            transfer.stale = blocks_from(transfer.stale, block.start + count)
            remaining -= count
        transfer.last_sent_s = now
        if member.stats.joined_s <= self.created_s:
            self.last_sent_s = now
        if not transfer.stale:
            if self._withholds_aggregates(member) and self._aggregator.open_round is not None:
                messages += self._aggregator.open_round.aggregated_chunks()
            member.finish_snapshot()
            self._allow_time_to_load(member, now)
        return messages

    def _allow_time_to_load(self, member: Member, now: float) -> None:
        if self._avoids_snapshots:
            member.replication.load_deadline_s = now + self._limits.round_timeout_s

    # --- New rounds -----------------------------------------------------------------------------------------

    def _withholds_aggregates(self, member: Member) -> bool:
        """Return whether the open round's averages are held back from a worker that has stale blocks.

        At the commit it gets only those for the blocks that it holds, which leaves more bandwidth for the others.
        """
        return member.replication.transfer is not None and member.straggler_aggregator is None

    def broadcast_chunks(self, chunks: Sequence[AggregateChunk]) -> list[ServerEffect]:
        """Send new averages of the open round to the workers, except those that are paused or have stale blocks."""
        streaming = self._members.streaming_peers() if chunks else ()
        peers = tuple(peer for peer in streaming if not self._withholds_aggregates(self._members.by_peer[peer]))
        return [SendToPeers(peers, chunk) for chunk in chunks]

    def send_deferred_aggregates(self, accumulator: RoundAccumulator) -> list[ServerEffect]:
        """Send the averages of a complete round that were held back, omitting the values of stale blocks."""
        stale_by_peer = {
            peer: member.replication.transfer.stale
            for peer, member in self._members.by_peer.items()
            if member.replication.transfer is not None and self._withholds_aggregates(member)
        }
        if not stale_by_peer:
            return []

        # A worker will download its stale blocks later, so it does not need their averages.
        sends = []
        for chunk in accumulator.aggregated_chunks():
            bucket = accumulator.buckets[chunk.bucket]
            skipping: tuple[int, ...] = ()
            if not bucket.is_buffer:
                start, stop = coordinate_span(slice_indexer(accumulator.indexer, slice(bucket.start, bucket.stop)))
                skipping = tuple(
                    peer
                    for peer, stale in stale_by_peer.items()
                    if any(block.start <= start and stop <= block.stop for block in stale)
                )
            sends.append(SendToPeers(tuple(peer for peer in stale_by_peer if peer not in skipping), chunk))
            # The worker still needs the bucket's contributors to find its own contribution.
            sends.append(SendToPeers(skipping, replace(chunk, values=b"")))
        return [send for send in sends if send.peers]

    def on_commit(self, accumulator: RoundAccumulator) -> None:
        """Count a committed round as queued for each worker, and pause workers that are too far behind."""
        plan, state = accumulator.plan, self._aggregator.replica
        max_backlog_bytes = MAX_BACKLOG_FRACTION * state.vector.nbytes if self._avoids_snapshots else 0
        size = accumulator.aggregate_bytes
        for peer in self._members.streaming_peers():
            member = self._members.by_peer[peer]
            member.replication.sent_round = plan.round
            member.replication.backlog_rounds += 1
            member.replication.backlog_bytes += size
            if member.replication.backlog_rounds <= self._limits.max_backlog_rounds:
                continue
            if member.replication.transfer is None and member.replication.backlog_bytes < max_backlog_bytes:
                member.is_contributing = False  # It is too far behind to contribute to the next round (R9).
            else:
                member.pause_streaming(state)


def _report_differing_copy(member: Member, round_: int) -> LogLine:
    return LogLine(f"worker {member.name}: its copy of the global model differs at round {round_}; sending it again")
