"""Decides whether enough of the last round's members are here for the run to go on (R9).

Workers that know several addresses may be training at another server, and two servers must not both go on with a run.
So a round is closed only with contributions from at least half of the members of the last committed round, and of the
one before it. A server that takes a run over needs more than half of the last round's members. Then a server whose
workers have moved to another one closes at most the open round.

A round's members here are the processes whose contributions are in it. Each knows whether it has been at another server
since. A restarted process does not know what the one before it did, whatever state it was given. It speaks for that one
only if it has looked at all other addresses since, and the run is at none of them (R18): had it gone on there with the
former process, this one would have found it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from loscar_core.errors import RejectedError
from loscar_core.protocol.history import Position
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member
from loscar_core.server.membership.terms import TermTracker

MAX_REMEMBERED_REDIRECTS = 4096


@dataclass(slots=True)
class Voters:
    """The members of one round: their number, and the processes that are known, by name."""

    incarnations: dict[str, bytes]
    size: int

    def count_votes(self, members: Collection[Member], limit: Position) -> int:
        """How many of them these members speak for.

        Args:
            limit: what a restarted process may not have found at another address.
        """
        former = [(self.incarnations.get(m.name), m) for m in members]
        return sum(process is not None and can_vote_for(process, m, limit) for process, m in former)


def can_vote_for(incarnation: bytes, member: Member, limit: Position) -> bool:
    """Whether a member is this process, or a later one of its worker that has looked elsewhere and found no run from
    `limit` on."""
    looked = member.hello.probed_position
    return incarnation == member.incarnation or (looked is not None and looked < limit)


class Quorum:
    """The members that decide whether the run goes on here, and the time since when too few of them are present.

    Args:
        limits: of this server.
        terms: this server's.
        has_other_servers: workers know other addresses, where the run may be going on. If not, any members suffice.
    """

    def __init__(self, limits: ServerLimits, terms: TermTracker, *, has_other_servers: bool = False) -> None:
        self.has_other_servers = has_other_servers
        self._limits = limits
        self._terms = terms
        self._electorates: list[Voters] = []
        self._open: dict[int, Member] = {}  # the open round's members, by slot
        self._short_since: float | None = None
        self._told_to_look: set[bytes] = set()  # incarnations sent to their other addresses before the run

    def requires_majority(self, position: Position) -> bool:
        """Whether the run may be going on elsewhere from this state. Then only a majority may resume it here, unless
        the operator has allowed a minority to."""
        return self.has_other_servers and self._limits.minority != position

    def try_take_over(self, state: Replica, members: Collection[Member]) -> bool:
        """Whether these members suffice to go on from a recovered state; if so, they decide about the next round."""
        position = state.position
        last, after = (
            state.inclusion.workers_last_included_in(position.round),
            replace(position, round=position.round + 1),
        )
        former = [(last.get(worker_id_of(m.incarnation)), m) for m in members]
        voters = {m.name: m.incarnation for process, m in former if process and can_vote_for(process, m, after)}
        needed = max(1, len(last)) if self.requires_majority(position) else 0
        if needed and 2 * len(voters) <= needed:
            return False
        self._electorates = [Voters(voters, needed)]
        return True

    def on_round_opened(self, members: Mapping[int, Member]) -> None:
        """A round was opened for these members, by slot."""
        self._open = dict(members)
        self._short_since = None

    def on_member_returned(self, member: Member) -> None:
        """A member of the open round is here again, and may have looked elsewhere meanwhile."""
        self._open[member.slot] = member

    def on_commit(self, slots: Iterable[int]) -> None:
        """The open round was committed with contributions from these slots."""
        processes = {self._open[slot].name: self._open[slot].incarnation for slot in slots}
        self._electorates = [*self._electorates[-1:], Voters(processes, len(processes))]

    def on_member_left(self, member: Member) -> None:
        """A member has left the run for good."""
        for electorate in self._electorates:
            if electorate.count_votes([member], self._limit):
                del electorate.incarnations[member.name]
                electorate.size -= 1

    def check_start(self, hello: Hello, *, is_first: bool) -> None:
        """Check that a run may begin here: only at the first of the workers' addresses, and if none runs at the others.

        Args:
            is_first: whether no other worker is here.

        Raises:
            RejectedError: the worker has to try its other addresses first.
        """
        if hello.position.round > 0:
            return
        if hello.further_address:
            raise RejectedError("no run is here, and none begins here: this is not the first of your addresses")
        if hello.probed_position is not None and hello.probed_position.term > 0:
            raise RejectedError("no run is here: it is at another one of your addresses")
        has_to_look = hello.other_servers and hello.probed_position is None
        if has_to_look and is_first and hello.incarnation not in self._told_to_look:
            if len(self._told_to_look) >= MAX_REMEMBERED_REDIRECTS:
                self._told_to_look.clear()
            self._told_to_look.add(hello.incarnation)
            raise RejectedError("no run is here yet: look at your other addresses first")

    # --- whether the run may go on --------------------------------------------------------------------------

    @property
    def _limit(self) -> Position:
        """No restarted process may have found the run in a later term. In this one it is here, since two addresses may
        lead to this server."""
        return Position(self._terms.current + 1)

    def has_quorum(self, members: Collection[Member]) -> bool:
        """Whether these members are enough to close a round, if workers know other addresses."""
        return all(2 * e.count_votes(members, self._limit) >= e.size for e in self._electorates)

    def may_continue(self, members: Collection[Member]) -> bool:
        """Whether these members may close a round, or none of them end the run."""
        return not self.has_other_servers or self.has_quorum(members)

    def may_close(self, slots: Collection[int]) -> bool:
        """Whether the open round may be closed with contributions from these slots. Without any it would be unknown who
        decides about the next one."""
        return not self.has_other_servers or (len(slots) > 0 and self.has_quorum([self._open[slot] for slot in slots]))

    # --- waiting for more of them ---------------------------------------------------------------------------

    def mark_lost(self, now: float) -> bool:
        """Note that too few members are here; True if there were enough before."""
        was_enough = self._short_since is None
        if was_enough:
            self._short_since = now
        return was_enough

    def mark_reached(self) -> None:
        """Note that enough members are here."""
        self._short_since = None

    def redirect_deadline(self) -> float | None:
        """When to send the present members to their other addresses, to find the others; None if enough are here."""
        if self._short_since is None:
            return None
        limits = self._limits
        return self._short_since + min(max(limits.recovery_timeout_s, limits.heartbeat_s), limits.worker_timeout_s)

    def on_redirected(self, now: float) -> None:
        """Note that they were sent there; those that find no server come back."""
        self._short_since = now
