"""Brings members to the server's state: sends missing values.

Both sides compute the union of the missed selections from the seeds, and the server streams the consensus on it while
rounds go on. Values are sent, since the server would have to keep a sum of missed averages for each absent member.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from loscar_core.errors import WrongRoundError
from loscar_core.protocol.history import Lineage, Position
from loscar_core.protocol.messages import (
    RECENT_SENT,
    Answer,
    CatchUp,
    Hello,
    Partial,
    Purpose,
    ServerMessage,
    VectorChunk,
)
from loscar_core.protocol.replica import Replica, positions_within
from loscar_core.protocol.round_plan import HISTORY_ROUNDS, RoundPlan, missed_coordinates
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.aggregation.accumulator import ServerRound
from loscar_core.server.effects import Notice, Send, ServerEffect
from loscar_core.server.membership.members import Member, Stream
from loscar_core.server.rounds.sync_aggregator import Rounds
from loscar_core.server.run_clock import RunClock


def plan_catch_up(
    state: Replica,
    seed: int,
    sizes: Sizes,
    lineage: Lineage,
    round_: int | None,
    recent: tuple[RoundPlan, ...] = (),
    digests: Mapping[Position, int] | None = None,
    slice_values: int = 0,
) -> tuple[CatchUp, Stream | None]:
    """Plan what a member has to be sent.

    Args:
        state: the server's state.
        seed: the run's seed.
        sizes: this server's.
        lineage: of the member's replica.
        round_: the replica's round, or None if the replica cannot be trusted.
        recent: plans of the last rounds that it committed; some may have been abandoned.
        digests: of the replica after its last rounds. Unless they contain the last common round with the server's
            digest, the member is sent everything, since two server processes may have used the same term number. None
            if the replica is known to be a copy.
        slice_values: values in one message; 0 for the usual number.

    Returns:
        The announcement, and the stream that has to follow it (None if nothing is missing).
    """
    base, plans, changing = 0, None, state.changing
    if round_ is not None:
        base = state.lineage.last_common_round(state.position.round, lineage, round_)
        shared = Position(state.lineage.term_of(base), base)
        known = None if digests is None else digests.get(shared)
        if digests is None or (known is not None and known == state.digest_at(shared)):
            newer = state.history.since(base, state.position.round)
            abandoned = tuple(p for p in recent if base < p.round <= round_)
            if newer is not None and len(abandoned) == round_ - base:
                plans = abandoned + newer
                changing = None if abandoned else changing
    indices = missed_coordinates(seed, state.vector.size, plans, sizes)
    full = indices is None
    statistics = state.statistics.size if full or changing is None else changing
    announcement = CatchUp(
        position=state.position,
        digest=state.digest,
        lineage=state.lineage,
        base_round=base,
        plans=() if full or plans is None else plans,
        full=full,
        inclusion=state.inclusion.entries(),
        recent=state.history.last(RECENT_SENT),
        members=state.members,
        statistics=0 if full or not plans else statistics,
    )
    if plans == ():
        return announcement, None
    size = state.vector.size if indices is None else indices.size
    return announcement, Stream(indices, size + statistics, slice_values or sizes.stream)


def resume(
    state: Replica, seed: int, sizes: Sizes, announcement: CatchUp, stream: Stream, partial: Partial
) -> tuple[CatchUp, Stream, Stream | None]:
    """Resume an interrupted transfer of a whole state, if few of the member's values have changed since.

    Args:
        announcement, stream: of a whole state.
        partial: the values that the member has.

    Returns:
        The announcement; the rest of the stream; and the changed values, which have to come before it at once.
    """
    dimension = state.vector.size
    if not 0 < partial.filled <= dimension or state.digest_at(partial.position) != partial.digest:
        return announcement, stream, None
    newer = state.history.since(partial.position.round, state.position.round)
    indices = missed_coordinates(seed, dimension, newer, sizes)
    if newer is None or indices is None:
        return announcement, stream, None
    patch = indices[indices < partial.filled]
    kept = replace(announcement, plans=newer, resume=partial.filled)
    rest = replace(stream, offset=partial.filled)
    return kept, rest, Stream(patch, patch.size, stream.slice_values) if patch.size else None


def next_slice(state: Replica, stream: Stream) -> VectorChunk:
    """The next message of a stream; its values are those of the last commit that was queued before it."""
    stop = min(stream.offset + stream.slice_values * min(LARGER, stream.growth), stream.total)
    values = state.slice_by_value(stream.indices, stream.offset, stop)
    chunk = VectorChunk(Purpose.CATCH_UP, stream.offset, stream.total, values.astype("<f4", copy=False).tobytes())
    stream.offset = stop
    return chunk


SOON_S, LARGER = 0.05, 4
"""As long as the transport takes a state's messages within this time, it is given more of the state at a time, up to a
limit: messages that are up to four times as large, then several of them. Each message, and each wait, costs time."""

MOST_QUEUED = 1 / 8
"""Share of a very large model's bytes that the answers for a member may take while they wait. Otherwise it would be
sent the whole model after a pause of a few rounds; and loading that is such a pause."""


class Feeds:
    """Sends members what they need besides the rounds. It exists as long as the server's state.

    Attributes:
        since_s: server clock when the state was complete.
        last_s: server clock when a member that had joined before that was last sent something of it.
    """

    def __init__(self, rounds: Rounds, clock: RunClock, now: float) -> None:
        self.since_s = self.last_s = now
        self._rounds = rounds
        self._clock = clock
        self._members, self._config, self._limits = rounds.members, rounds.config, rounds.limits
        self._sizes = rounds.limits.sizes
        self._very_large = self._sizes.is_very_large(rounds.replica.vector.size)

    # --- the state ------------------------------------------------------------------------------------------

    def join(self, member: Member, hello: Hello, now: float) -> list[ServerEffect]:
        """Send a member what it lacks.

        Args:
            hello: tells which state of its lane it has.

        Raises:
            WrongRoundError: it holds more of another run than there is here.
        """
        state = self._rounds.followed_by(member).replica
        held = hello.position.round
        if held == 0:
            # Before the first commit, a new worker with the initial model lacks nothing.
            first = state.position.round == 0
            same = first and hello.vector_checksum == state.digest
            return self._catch_up(member, now, Lineage(), 0 if same else None)
        shared = state.lineage.last_common_round(state.position.round, hello.lineage, held)
        if held > state.position.round and not shared:
            # Otherwise its run would be lost to one that has hardly begun.
            raise WrongRoundError(
                f"{member.name} holds round {held} of this run, which was begun anew here and is in round "
                f"{state.position.round}: restart this server to recover the older state"
            )
        known = state.digest_at(hello.position)
        if known is not None and known != hello.digest:
            notice = Notice(f"{member.name}: its replica differs at {hello.position}: sending all of it")
            return [notice, *self._catch_up(member, now, hello.lineage, None)]
        digests = {e.position: e.digest for e in hello.recent} | {hello.position: hello.digest}
        return self._catch_up(member, now, hello.lineage, held, tuple(e.plan for e in hello.recent), digests)

    def refresh(self, member: Member, round_: int, now: float) -> list[ServerEffect]:
        """A member's replica has another digest than the server's at a round: send everything."""
        if member.refreshed:
            member.become_distrusted()
            return []
        effects = self._catch_up(member, now, Lineage(), None)
        member.refreshed = True
        return [Notice(f"{member.name}: its replica diverged at round {round_}"), *effects]

    def more(self, member: Member, now: float) -> list[ServerEffect]:
        """A member's outbox is empty: send the next messages."""
        member.behind = member.behind_bytes = 0
        member.refreshed = False
        if (stream := member.stream) is not None:
            if now - stream.since_s < SOON_S:
                stream.growth = min(self._sizes.stream_growth, 2 * stream.growth)
            else:  # a commit would have to wait behind too much
                stream.growth = max(1, stream.growth // 2)
            stream.since_s = now
            slices = range(max(1, stream.growth // LARGER))
            return [Send((member.peer,), message) for _ in slices for message in self._next_slice(member, now)]
        if not member.needs_state:
            return []
        # Its replica is at `sent_round`.
        lineage = self._rounds.followed_by(member).replica.lineage.truncated(member.sent_round)
        return self._catch_up(member, now, lineage, member.sent_round or None)

    def send_all(self, member: Member, now: float) -> list[ServerEffect]:
        """Send a member the whole state of its lane."""
        return self._catch_up(member, now, Lineage(), None)

    def _catch_up(
        self,
        member: Member,
        now: float,
        lineage: Lineage,
        round_: int | None,
        recent: tuple[RoundPlan, ...] = (),
        digests: dict[Position, int] | None = None,
    ) -> list[ServerEffect]:
        """Send a member what it lacks. Arguments as for `plan_catch_up`."""
        of = self._rounds.followed_by(member)
        state, seed, sizes, patch = of.replica, self._config.seed, self._sizes, None
        announcement, stream = plan_catch_up(state, seed, sizes, lineage, round_, recent, digests, member.slice_values)
        if (lost := self._rounds.remainder_lost) > 0:
            # The rounds before that tell a worker from another lane what they still carried.
            since = state.position.round - lost
            recent_ = state.history.last(RECENT_SENT + (since if since < HISTORY_ROUNDS else 0))
            announcement = replace(announcement, remainder_lost=lost, recent=recent_)
        if announcement.full and stream is not None and member.partial is not None:
            announcement, stream, patch = resume(state, seed, sizes, announcement, stream, member.partial)
        member.become_following(state.position.round, stream)
        messages: list[ServerMessage] = [announcement]
        while patch is not None and patch.offset < patch.total:
            messages.append(next_slice(state, patch))
        while member.stream is not None and member.stream.indices is not None:
            # All at once: there must be no commit within a partial catch-up.
            messages += self._next_slice(member, now)
        opened = of.announcement(self._clock.elapsed_s(now))
        messages += (message for message in opened if not (self._skips(member) and isinstance(message, Answer)))
        messages += self._next_slice(member, now)
        return [Send((member.peer,), message) for message in messages]

    def _next_slice(self, member: Member, now: float) -> list[ServerMessage]:
        """The next message of a member's stream, if it has one; after the last, the answers that it was not sent."""
        if (stream := member.stream) is None:
            return []
        messages: list[ServerMessage] = [next_slice(self._rounds.followed_by(member).replica, stream)]
        if member.joined_s <= self.since_s:
            self.last_s = now
        if stream.offset == stream.total:
            if self._skips(member) and self._rounds.open is not None:
                messages += self._rounds.open.closed_answers()
            member.become_caught_up()
            if stream.indices is None and self._very_large:
                member.loads_until_s = now + self._limits.round_timeout_s
        return messages

    # --- the rounds -----------------------------------------------------------------------------------------

    def _skips(self, member: Member) -> bool:
        """Whether a member gets the open round's answers only at the commit, and without what its stream will bring
        anyway: on a link that the rounds keep busy, that would get little."""
        stream, current = member.stream, self._rounds.open
        if stream is None or stream.indices is not None or member.lane is not None:
            return False
        return current is not None and not current.plan.explicit

    def answers(self, answers: Sequence[Answer]) -> list[ServerEffect]:
        """Parts of the open round were closed: send these answers to all that follow and do not skip."""
        following = self._members.following() if answers else ()
        peers = tuple(peer for peer in following if not self._skips(self._members.by_peer[peer]))
        return [Send(peers, answer) for answer in answers]

    def held_answers(self, current: ServerRound) -> list[ServerEffect]:
        """All its parts are closed: send those that skip the answers for the coordinates that they have."""
        skipping = ((m.peer, m.stream) for m in self._members.by_peer.values() if m.stream and self._skips(m))
        have = {peer: positions_within(current.where, 0, stream.offset).stop for peer, stream in skipping}
        sends = []
        for answer in current.closed_answers() if have else ():
            part = current.parts[answer.part]
            sends.append(Send(tuple(p for p, n in have.items() if part.statistics or n > part.start), answer))
            if not part.statistics and answer.offset == 0:
                sends.append(Send(tuple(p for p, n in have.items() if n <= part.start), replace(answer, values=b"")))
        return [send for send in sends if send.peers]

    def committed(self, current: ServerRound) -> None:
        """A round was committed, and its answers were queued for all members that follow."""
        plan, state = current.plan, self._rounds.replica
        room = MOST_QUEUED * state.vector.nbytes if self._very_large else 0
        size = sum(len(answer.values) + len(answer.indices) for answer in current.closed_answers())
        for member in self._members.by_peer.values():
            if member.following and member.lane is None:
                member.sent_round = plan.round
                member.behind += 1
                member.behind_bytes += size
                if member.behind <= self._limits.max_backlog_rounds:
                    continue
                if member.stream is None and member.behind_bytes < room:
                    member.contributes = False  # to old rounds at most: the next one must not wait for it (R11)
                else:
                    member.become_cut_off(state, self._sizes.least_stream)
