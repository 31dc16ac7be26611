"""The majority rule that prevents two servers from continuing the same run (rule R9 in proto/SPEC.md).

The rule applies only if workers know several server addresses. A round then closes only with contributions from at
least half of the voters of each of the last two committed rounds. A server that takes over a run needs more than half
of the last round's voters. A server whose workers have moved elsewhere can therefore commit at most its open round.

The voters of a round are the processes that contributed to it. A restarted process does not know whether its
predecessor moved to another server, so it inherits the vote only after it has probed all other addresses without
finding the run (rule R18).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from loscar_core.errors import RejectedError
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.term_history import Position
from loscar_core.protocol.worker_identity import worker_id_of
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.membership.terms import TermTracker

MAX_REMEMBERED_REDIRECTS = 4096


@dataclass(slots=True)
class Voters:
    """The worker processes that contributed to one round and so count for a quorum: IDs by name, and their number."""

    incarnations: dict[str, bytes]
    size: int

    def count_votes(self, members: Collection[Member], limit: Position) -> int:
        """Return how many of `members` are voters of this round, or restarted processes that inherit a vote.

        A process inherits a vote if it found no other server with the run at the term and round `limit` or beyond.
        """
        candidates = [(self.incarnations.get(member.name), member) for member in members]
        return sum(
            incarnation is not None and can_vote_for(incarnation, member, limit) for incarnation, member in candidates
        )


def can_vote_for(incarnation: bytes, member: Member, limit: Position) -> bool:
    """Return whether `member` may cast the quorum vote of the process with the ID `incarnation`.

    It may if it is that process. A restarted process of the same worker may only if it has probed the other server
    addresses and found no run at the term and round `limit` or beyond.
    """
    probed = member.hello.probed_position
    return incarnation == member.incarnation or (probed is not None and probed < limit)


class Quorum:
    """Tracks the voters (the workers that contributed to the last rounds), and whether enough of them are connected.

    Args:
        limits: This server's timeouts.
        terms: This server's terms.
        has_other_servers: Whether workers know other server addresses. If not, any set of members is a quorum.
    """

    def __init__(self, limits: ServerLimits, terms: TermTracker, *, has_other_servers: bool = False) -> None:
        self.has_other_servers = has_other_servers
        self._limits = limits
        self._terms = terms
        self._recent_voters: list[Voters] = []
        self._participants: dict[int, Member] = {}  # The open round's participants, by slot.
        self._lost_since_s: float | None = None
        self._redirected: set[bytes] = set()  # Incarnations that were asked to probe their other addresses.

    def on_hello(self, hello: Hello) -> None:
        """Enable the majority rule if a joining worker knows other server addresses."""
        self.has_other_servers |= hello.other_servers

    def requires_majority(self, position: Position) -> bool:
        """Return whether resuming from this term and round needs a majority, which `--without-majority` can waive."""
        return self.has_other_servers and self._limits.minority != position

    def try_take_over(self, state: GlobalModelReplica, members: Collection[Member]) -> bool:
        """Return whether `members` may resume the run from the recovered model `state`, and if so make them the
        voters.

        If other servers exist, they must include a majority of the workers that contributed to its last round.
        """
        position = state.position
        last_voters = state.inclusion.workers_last_included_in(position.round)
        next_position = replace(position, round=position.round + 1)
        candidates = [(last_voters.get(worker_id_of(member.incarnation)), member) for member in members]
        voters = {
            member.name: member.incarnation
            for incarnation, member in candidates
            if incarnation and can_vote_for(incarnation, member, next_position)
        }
        num_voters = max(1, len(last_voters)) if self.requires_majority(position) else 0
        if num_voters and 2 * len(voters) <= num_voters:
            return False
        self._recent_voters = [Voters(voters, num_voters)]
        return True

    def on_round_opened(self, members: Mapping[int, Member]) -> None:
        """Record the participants of a new round, given by worker index."""
        self._participants = dict(members)
        self._lost_since_s = None

    def on_member_returned(self, member: Member) -> None:
        """Record that a worker of the open round has reconnected, perhaps with news about the other servers."""
        self._participants[member.slot] = member

    def on_commit(self, slots: Iterable[int]) -> None:
        """Record the indices of the workers that contributed to the committed round. They form the next quorums."""
        incarnations = {self._participants[slot].name: self._participants[slot].incarnation for slot in slots}
        self._recent_voters = [*self._recent_voters[-1:], Voters(incarnations, len(incarnations))]

    def on_member_left(self, member: Member) -> None:
        """Remove the vote of a member that has left the run permanently."""
        for voters in self._recent_voters:
            if voters.count_votes([member], self._probe_limit):
                del voters.incarnations[member.name]
                voters.size -= 1

    def check_may_start_new_run(self, hello: Hello, *, is_first: bool) -> None:
        """Check that a new run may start here: this must be the worker's first address, and no other may have the run.

        Args:
            hello: The joining worker's hello.
            is_first: Whether no other worker is connected.

        Raises:
            RejectedError: If the worker has to try its other addresses first.
        """
        if hello.position.round > 0:
            return
        if hello.further_address:
            raise RejectedError("this server has no run, and a run starts only at the first of the worker's addresses")
        if hello.probed_position is not None and hello.probed_position.term > 0:
            raise RejectedError("this server has no run; the run is at another of the worker's addresses")
        must_probe = hello.other_servers and hello.probed_position is None
        if must_probe and is_first and hello.incarnation not in self._redirected:
            if len(self._redirected) >= MAX_REMEMBERED_REDIRECTS:
                self._redirected.clear()
            self._redirected.add(hello.incarnation)
            raise RejectedError("this server has no run yet; try the other server addresses first")

    @property
    def _probe_limit(self) -> Position:
        """The start of the next term. A run that a worker found at an earlier term or round is no sign of a
        takeover.

        In particular, a run in the current term is this server's own, reached under another address.
        """
        return Position(self._terms.current + 1)

    def has_quorum(self, members: Collection[Member]) -> bool:
        """Return whether `members` include at least half of the contributors of each of the last two rounds."""
        return all(2 * voters.count_votes(members, self._probe_limit) >= voters.size for voters in self._recent_voters)

    def may_continue(self, members: Collection[Member]) -> bool:
        """Return whether the run may continue on this server with only these members."""
        return not self.has_other_servers or self.has_quorum(members)

    def may_commit_round(self, slots: Collection[int]) -> bool:
        """Return whether the workers with the indices `slots` are a quorum for committing the open round."""
        return not self.has_other_servers or (
            len(slots) > 0 and self.has_quorum([self._participants[slot] for slot in slots])
        )

    def mark_quorum_lost(self, now: float) -> bool:
        """Record that there is no quorum, and return whether there was one until now."""
        had_quorum = self._lost_since_s is None
        if had_quorum:
            self._lost_since_s = now
        return had_quorum

    def mark_quorum_reached(self) -> None:
        """Record that there is a quorum."""
        self._lost_since_s = None

    def failover_redirect_deadline(self) -> float | None:
        """Return when to tell the workers to try their other server addresses, or None while there is a quorum."""
        if self._lost_since_s is None:
            return None
        limits = self._limits
        return self._lost_since_s + min(max(limits.recovery_timeout_s, limits.heartbeat_s), limits.worker_timeout_s)

    def on_redirected(self, now: float) -> None:
        """Restart the wait for a quorum after the members were sent to their other addresses."""
        self._lost_since_s = now
