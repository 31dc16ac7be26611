"""Terms: every server process opens a new one, to distinguish two processes that close the same round (R4)."""

from __future__ import annotations

from loscar_core.errors import RoundMismatchError
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.server.config import ServerLimits

MAX_TERM_LEAD = 1 << 32
"""Terms beyond the known ones that a worker may name. Since every server process opens only one, a claim that is
further ahead is false, and would use up the numbers."""


class TermTracker:
    """This server's term, and the workers' reports of later ones.

    Args:
        limits: this server's limits.
        highest_seen: see the attribute.

    Attributes:
        current: this server's term.
        newest: the latest term that any worker or checkpoint has named.
    """

    def __init__(self, limits: ServerLimits, highest_seen: int = 0) -> None:
        self.current = highest_seen + 1
        self.highest_seen = highest_seen
        self._limits = limits
        self._told: set[bytes] = set()  # incarnations that this server has told its term
        self._reports: dict[bytes, float] = {}  # workers that know of a later term -> since when

    def start_term(self, state: Replica) -> bool:
        """Open a term above every known one, for the rounds after a state; True if it is a new one."""
        before, self.current = self.current, max(self.highest_seen, state.position.term) + 1
        self._told.clear()
        return self.current != before

    def on_hello(self, hello: Hello) -> bool:
        """Note the terms that a worker knows. True if another server has opened this server's term, or a later one."""
        self.highest_seen = max(self.highest_seen, hello.term, hello.position.term)
        self._reports.clear()
        return hello.term >= self.current and hello.incarnation not in self._told

    def mark_announced(self, incarnation: bytes) -> None:
        """Note that a worker was told this server's term."""
        self._told.add(incarnation)

    # --- whether the run goes on elsewhere ------------------------------------------------------------------

    def check(self, hello: Hello) -> None:
        """Raises RoundMismatchError if a worker names an impossible term."""
        known, named = max(self.current, self.highest_seen), max(hello.term, hello.position.term)
        if named > known + MAX_TERM_LEAD:
            raise RoundMismatchError(f"{hello.name} names term {named}, far beyond {known}, the last one known here")

    def stale_reason(
        self, hello: Hello, state: Replica | None, *, no_workers: bool, has_other_servers: bool = False
    ) -> str | None:
        """Why this server would be the stale one, if the worker's hello is true; None if it would not be.

        Args:
            state: the run's state on this server.
            no_workers: no worker is here, although the run is on.
            has_other_servers: workers know other addresses. Then a term that was only opened says nothing: its server may never
                have got a majority (R9). One in which rounds are open does.
        """
        held = hello.position
        if held.term > self.current:
            return f"{hello.name} holds {held}; this server is in term {self.current}"
        heard = (hello.probed_position or held).term if has_other_servers else hello.term
        if heard > self.current and no_workers:
            # Another server has opened a term, perhaps without closing a round in it.
            return f"{hello.name} has heard of term {heard}; this server is in {self.current}"
        if state is not None and held.term == self.current and held.round > state.position.round:
            # Another process has used the same term number, since no worker can be ahead of its server.
            return f"{hello.name} holds {held} of another server; this one is at {state.position}"
        return None

    def is_confirmed(self, hello: Hello, state: Replica | None, now: float, *, has_other_servers: bool = False) -> bool:
        """Whether a later term is confirmed while no worker is here: by a majority of the last round's members, or by
        one of them for as long as a recovery waits.

        Args:
            has_other_servers: workers know other addresses. Then one is not enough: this server cannot go on anyway, and
                restarted workers ask it whether the run is here (R18).
        """
        members = {} if state is None else state.inclusion.workers_last_included_in(state.position.round)
        worker = worker_id_of(hello.incarnation)
        if worker in members:
            since = self._reports.setdefault(worker, now)
            if not has_other_servers and now >= since + self._limits.recovery_timeout_s:
                return True
        return 2 * len(self._reports) > len(members) or not members
