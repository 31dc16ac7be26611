"""Terms: every server process opens a new one, to distinguish two processes that close the same round (R4)."""

from __future__ import annotations

from loscar_core.errors import WrongRoundError
from loscar_core.protocol.history import worker_of
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.server.config import ServerLimits

MAX_TERM_LEAD = 1 << 32
"""Terms beyond the known ones that a worker may name. Since every server process opens only one, a claim that is
further ahead is false, and would use up the numbers."""


class Terms:
    """This server's term, and the workers' reports of later ones.

    Args:
        limits: this server's limits.
        newest: see the attribute.

    Attributes:
        own: this server's term.
        newest: the latest term that any worker or checkpoint has named.
    """

    def __init__(self, limits: ServerLimits, newest: int = 0) -> None:
        self.own = newest + 1
        self.newest = newest
        self._limits = limits
        self._told: set[bytes] = set()  # incarnations that this server has told its term
        self._reports: dict[bytes, float] = {}  # workers that know of a later term -> since when

    def open(self, state: Replica) -> bool:
        """Open a term above every known one, for the rounds after a state; True if it is a new one."""
        before, self.own = self.own, max(self.newest, state.position.term) + 1
        self._told.clear()
        return self.own != before

    def hear(self, hello: Hello) -> bool:
        """Note the terms that a worker knows. True if another server has opened this server's term, or a later one."""
        self.newest = max(self.newest, hello.term, hello.position.term)
        self._reports.clear()
        return hello.term >= self.own and hello.incarnation not in self._told

    def told(self, incarnation: bytes) -> None:
        """Note that a worker was told this server's term."""
        self._told.add(incarnation)

    # --- whether the run goes on elsewhere ------------------------------------------------------------------

    def check(self, hello: Hello) -> None:
        """Raises WrongRoundError if a worker names an impossible term."""
        known, named = max(self.own, self.newest), max(hello.term, hello.position.term)
        if named > known + MAX_TERM_LEAD:
            raise WrongRoundError(f"{hello.name} names term {named}, far beyond {known}, the last one known here")

    def later_one(self, hello: Hello, state: Replica | None, *, deserted: bool, elsewhere: bool = False) -> str | None:
        """Why this server would be the stale one, if the worker's hello is true; None if it would not be.

        Args:
            state: the run's state on this server.
            deserted: no worker is here, although the run is on.
            elsewhere: workers know other addresses. Then a term that was only opened says nothing: its server may never
                have got a majority (R9). One in which rounds are open does.
        """
        held = hello.position
        if held.term > self.own:
            return f"{hello.name} holds {held}; this server is in term {self.own}"
        heard = (hello.looked or held).term if elsewhere else hello.term
        if heard > self.own and deserted:
            # Another server has opened a term, perhaps without closing a round in it.
            return f"{hello.name} has heard of term {heard}; this server is in {self.own}"
        if state is not None and held.term == self.own and held.round > state.position.round:
            # Another process has used the same term number, since no worker can be ahead of its server.
            return f"{hello.name} holds {held} of another server; this one is at {state.position}"
        return None

    def is_confirmed(self, hello: Hello, state: Replica | None, now: float, *, elsewhere: bool = False) -> bool:
        """Whether a later term is confirmed while no worker is here: by a majority of the last round's members, or by
        one of them for as long as a recovery waits.

        Args:
            elsewhere: workers know other addresses. Then one is not enough: this server cannot go on anyway, and
                restarted workers ask it whether the run is here (R18).
        """
        members = {} if state is None else state.inclusion.last_in(state.position.round)
        worker = worker_of(hello.incarnation)
        if worker in members:
            since = self._reports.setdefault(worker, now)
            if not elsewhere and now >= since + self._limits.recovery_timeout_s:
                return True
        return 2 * len(self._reports) > len(members) or not members
