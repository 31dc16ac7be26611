"""Brings members to the server's state: sends missing values.

Both sides compute the union of the missed selections from the seeds, and the server streams the consensus on it while
rounds go on. Values are sent, since the server would have to keep a sum of missed averages for each absent member.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    AggregateChunk,
    CatchUp,
    Hello,
    PartialSnapshot,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
)
from loscar_core.protocol.replica import Replica, positions_within
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, RoundPlan, missed_coordinates
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.effects import Notice, Send, ServerEffect
from loscar_core.server.membership.members import Member, SnapshotTransfer
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.run_clock import RunClock


def plan_catch_up(
    state: Replica,
    seed: int,
    sizes: Sizes,
    term_history: TermHistory,
    round_: int | None,
    recent_plans: tuple[RoundPlan, ...] = (),
    digests: Mapping[Position, int] | None = None,
    chunk_size: int = 0,
) -> tuple[CatchUp, SnapshotTransfer | None]:
    """Plan what a member has to be sent.

    Args:
        state: the server's state.
        seed: the run's seed.
        sizes: this server's.
        term_history: of the member's replica.
        round_: the replica's round, or None if the replica cannot be trusted.
        recent_plans: plans of the last rounds that it committed; some may have been abandoned.
        digests: of the replica after its last rounds. Unless they contain the last common round with the server's
            digest, the member is sent everything, since two server processes may have used the same term number. None
            if the replica is known to be a copy.
        chunk_size: values in one message; 0 for the usual number.

    Returns:
        The announcement, and the stream that has to follow it (None if nothing is missing).
    """
    base, plans, changing = 0, None, state.mutable_buffer_size
    if round_ is not None:
        base = state.term_history.last_common_round(state.position.round, term_history, round_)
        shared = Position(state.term_history.term_of(base), base)
        known = None if digests is None else digests.get(shared)
        if digests is None or (known is not None and known == state.digest_at(shared)):
            newer = state.history.plans_since(base, state.position.round)
            abandoned = tuple(p for p in recent_plans if base < p.round <= round_)
            if newer is not None and len(abandoned) == round_ - base:
                plans = abandoned + newer
                changing = None if abandoned else changing
    indices = missed_coordinates(seed, state.vector.size, plans, sizes)
    full = indices is None
    statistics = state.buffers.size if full or changing is None else changing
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
        buffers=0 if full or not plans else statistics,
    )
    if plans == ():
        return announcement, None
    size = state.vector.size if indices is None else indices.size
    return announcement, SnapshotTransfer(indices, size + statistics, chunk_size or sizes.snapshot_chunk_size)


def resume_transfer(
    state: Replica,
    seed: int,
    sizes: Sizes,
    catch_up: CatchUp,
    transfer: SnapshotTransfer,
    partial_snapshot: PartialSnapshot,
) -> tuple[CatchUp, SnapshotTransfer, SnapshotTransfer | None]:
    """Resume an interrupted transfer of a whole state, if few of the member's values have changed since.

    Args:
        catch_up, transfer: of a whole state.
        partial_snapshot: the values that the member has.

    Returns:
        The announcement; the rest of the stream; and the changed values, which have to come before it at once.
    """
    dimension = state.vector.size
    if (
        not 0 < partial_snapshot.filled <= dimension
        or state.digest_at(partial_snapshot.position) != partial_snapshot.digest
    ):
        return catch_up, transfer, None
    newer = state.history.plans_since(partial_snapshot.position.round, state.position.round)
    indices = missed_coordinates(seed, dimension, newer, sizes)
    if newer is None or indices is None:
        return catch_up, transfer, None
    patch = indices[indices < partial_snapshot.filled]
    kept = replace(catch_up, plans=newer, resume_offset=partial_snapshot.filled)
    rest = replace(transfer, offset=partial_snapshot.filled)
    return kept, rest, SnapshotTransfer(patch, patch.size, transfer.chunk_size) if patch.size else None


def next_snapshot_chunk(state: Replica, transfer: SnapshotTransfer) -> SnapshotChunk:
    """The next message of a stream; its values are those of the last commit that was queued before it."""
    stop = min(transfer.offset + transfer.chunk_size * min(MAX_CHUNK_GROWTH, transfer.growth), transfer.total)
    values = state.snapshot_values(transfer.indices, transfer.offset, stop)
    chunk = SnapshotChunk(
        SnapshotKind.CATCH_UP, transfer.offset, transfer.total, values.astype("<f4", copy=False).tobytes()
    )
    transfer.offset = stop
    return chunk


FAST_DRAIN_S, MAX_CHUNK_GROWTH = 0.05, 4
"""As long as the transport takes a state's messages within this time, it is given more of the state at a time, up to a
limit: messages that are up to four times as large, then several of them. Each message, and each wait, costs time."""

MAX_BACKLOG_FRACTION = 1 / 8
"""Share of a very large model's bytes that the answers for a member may take while they wait. Otherwise it would be
sent the whole model after a pause of a few rounds; and loading that is such a pause."""


class CatchUpSender:
    """Sends members what they need besides the rounds. It exists as long as the server's state.

    Attributes:
        created_s: server clock when the state was complete.
        last_sent_s: server clock when a member that had joined before that was last sent something of it.
    """

    def __init__(self, aggregator: SyncAggregator, clock: RunClock, now: float) -> None:
        self.created_s = self.last_sent_s = now
        self._rounds = aggregator
        self._clock = clock
        self._members, self._config, self._limits = aggregator.members, aggregator.config, aggregator.limits
        self._sizes = aggregator.limits.sizes
        self._avoids_snapshots = aggregator.memory_policy.avoids_snapshots

    # --- the state ------------------------------------------------------------------------------------------

    def on_join(self, member: Member, hello: Hello, now: float) -> list[ServerEffect]:
        """Send a member what it lacks.

        Args:
            hello: tells which state of its lane it has.

        Raises:
            RoundMismatchError: it holds more of another run than there is here.
        """
        state = self._rounds.aggregator_for(member).replica
        held = hello.position.round
        if held == 0:
            # Before the first commit, a new worker with the initial model lacks nothing.
            first = state.position.round == 0
            same = first and hello.vector_checksum == state.digest
            return self._catch_up(member, now, TermHistory(), 0 if same else None)
        shared = state.term_history.last_common_round(state.position.round, hello.term_history, held)
        if held > state.position.round and not shared:
            # Otherwise its run would be lost to one that has hardly begun.
            raise RoundMismatchError(
                f"{member.name} holds round {held} of this run, which was begun anew here and is in round "
                f"{state.position.round}: restart this server to recover the older state"
            )
        known = state.digest_at(hello.position)
        if known is not None and known != hello.digest:
            notice = Notice(f"{member.name}: its replica differs at {hello.position}: sending all of it")
            return [notice, *self._catch_up(member, now, hello.term_history, None)]
        digests = {e.position: e.digest for e in hello.recent_rounds} | {hello.position: hello.digest}
        return self._catch_up(
            member, now, hello.term_history, held, tuple(e.plan for e in hello.recent_rounds), digests
        )

    def on_resync_request(self, member: Member, round_: int, now: float) -> list[ServerEffect]:
        """A member's replica has another digest than the server's at a round: send everything."""
        if member.resync_sent:
            member.require_resync()
            return []
        effects = self._catch_up(member, now, TermHistory(), None)
        member.resync_sent = True
        return [Notice(f"{member.name}: its replica diverged at round {round_}"), *effects]

    def on_drained(self, member: Member, now: float) -> list[ServerEffect]:
        """A member's outbox is empty: send the next messages."""
        member.backlog_rounds = member.backlog_bytes = 0
        member.resync_sent = False
        if (stream := member.snapshot_transfer) is not None:
            if now - stream.last_sent_s < FAST_DRAIN_S:
                stream.growth = min(self._sizes.max_snapshot_growth, 2 * stream.growth)
            else:  # a commit would have to wait behind too much
                stream.growth = max(1, stream.growth // 2)
            stream.last_sent_s = now
            slices = range(max(1, stream.growth // MAX_CHUNK_GROWTH))
            return [Send((member.peer,), message) for _ in slices for message in self._next_slice(member, now)]
        if not member.needs_catch_up:
            return []
        # Its replica is at `sent_round`.
        lineage = self._rounds.aggregator_for(member).replica.term_history.truncated(member.sent_round)
        return self._catch_up(member, now, lineage, member.sent_round or None)

    def send_full_snapshot(self, member: Member, now: float) -> list[ServerEffect]:
        """Send a member the whole state of its lane."""
        return self._catch_up(member, now, TermHistory(), None)

    def _catch_up(
        self,
        member: Member,
        now: float,
        lineage: TermHistory,
        round_: int | None,
        recent: tuple[RoundPlan, ...] = (),
        digests: dict[Position, int] | None = None,
    ) -> list[ServerEffect]:
        """Send a member what it lacks. Arguments as for `plan_catch_up`."""
        of = self._rounds.aggregator_for(member)
        state, seed, sizes, patch = of.replica, self._config.seed, self._sizes, None
        announcement, stream = plan_catch_up(state, seed, sizes, lineage, round_, recent, digests, member.chunk_size)
        if (lost := self._rounds.residual_lost_round) > 0:
            # The rounds before that tell a worker from another lane what they still carried.
            since = state.position.round - lost
            recent_ = state.history.last(NUM_RECENT_ROUNDS + (since if since < HISTORY_ROUNDS else 0))
            announcement = replace(announcement, residual_lost_round=lost, recent_rounds=recent_)
        if announcement.full and stream is not None and member.partial_snapshot is not None:
            announcement, stream, patch = resume_transfer(
                state, seed, sizes, announcement, stream, member.partial_snapshot
            )
        member.start_streaming(state.position.round, stream)
        messages: list[ServerMessage] = [announcement]
        while patch is not None and patch.offset < patch.total:
            messages.append(next_snapshot_chunk(state, patch))
        while member.snapshot_transfer is not None and member.snapshot_transfer.indices is not None:
            # All at once: there must be no commit within a partial catch-up.
            messages += self._next_slice(member, now)
        opened = of.open_round_messages(self._clock.elapsed_s(now))
        messages += (message for message in opened if not (self._skips(member) and isinstance(message, AggregateChunk)))
        messages += self._next_slice(member, now)
        return [Send((member.peer,), message) for message in messages]

    def _next_slice(self, member: Member, now: float) -> list[ServerMessage]:
        """The next message of a member's stream, if it has one; after the last, the answers that it was not sent."""
        if (stream := member.snapshot_transfer) is None:
            return []
        messages: list[ServerMessage] = [next_snapshot_chunk(self._rounds.aggregator_for(member).replica, stream)]
        if member.joined_s <= self.created_s:
            self.last_sent_s = now
        if stream.offset == stream.total:
            if self._skips(member) and self._rounds.open_round is not None:
                messages += self._rounds.open_round.closed_chunks()
            member.finish_snapshot()
            if stream.indices is None and self._avoids_snapshots:
                member.load_deadline_s = now + self._limits.round_timeout_s
        return messages

    # --- the rounds -----------------------------------------------------------------------------------------

    def _skips(self, member: Member) -> bool:
        """Whether a member gets the open round's answers only at the commit, and without what its stream will bring
        anyway: on a link that the rounds keep busy, that would get little."""
        stream, current = member.snapshot_transfer, self._rounds.open_round
        if stream is None or stream.indices is not None or member.straggler_aggregator is not None:
            return False
        return current is not None and not current.plan.is_top_k

    def broadcast_chunks(self, chunks: Sequence[AggregateChunk]) -> list[ServerEffect]:
        """Parts of the open round were closed: send these answers to all that follow and do not skip."""
        following = self._members.streaming_peers() if chunks else ()
        peers = tuple(peer for peer in following if not self._skips(self._members.by_peer[peer]))
        return [Send(peers, answer) for answer in chunks]

    def send_withheld_chunks(self, current: RoundAccumulator) -> list[ServerEffect]:
        """All its parts are closed: send those that skip the answers for the coordinates that they have."""
        skipping = (
            (m.peer, m.snapshot_transfer)
            for m in self._members.by_peer.values()
            if m.snapshot_transfer and self._skips(m)
        )
        have = {peer: positions_within(current.indexer, 0, stream.offset).stop for peer, stream in skipping}
        sends = []
        for answer in current.closed_chunks() if have else ():
            part = current.buckets[answer.bucket]
            sends.append(Send(tuple(p for p, n in have.items() if part.is_buffer or n > part.start), answer))
            if not part.is_buffer and answer.offset == 0:
                sends.append(Send(tuple(p for p, n in have.items() if n <= part.start), replace(answer, values=b"")))
        return [send for send in sends if send.peers]

    def on_commit(self, current: RoundAccumulator) -> None:
        """A round was committed, and its answers were queued for all members that follow."""
        plan, state = current.plan, self._rounds.replica
        room = MAX_BACKLOG_FRACTION * state.vector.nbytes if self._avoids_snapshots else 0
        size = sum(len(answer.values) + len(answer.indices) for answer in current.closed_chunks())
        for member in self._members.by_peer.values():
            if member.is_streaming and member.straggler_aggregator is None:
                member.sent_round = plan.round
                member.backlog_rounds += 1
                member.backlog_bytes += size
                if member.backlog_rounds <= self._limits.max_backlog_rounds:
                    continue
                if member.snapshot_transfer is None and member.backlog_bytes < room:
                    member.is_contributing = False  # to old rounds at most: the next one must not wait for it (R11)
                else:
                    member.pause_streaming(state, self._sizes.min_snapshot_chunk_size)
