"""A run that may still be replaced by another state of the same run (R5)."""

from __future__ import annotations

from loscar_core.errors import RejectedError
from loscar_core.protocol.history import TERM_CONFIRMATION_S
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import HISTORY_ROUNDS
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member
from loscar_core.server.recovery.election import ReplicaReport, StateId

MAX_UNCONFIRMED_S = 0.8 * TERM_CONFIRMATION_S
"""Longest time for which a provisional run gives way to another one."""


class UnconfirmedRun:
    """A run without the confirmation of a majority: for a while it gives way to workers that hold another state.

    For example, a new worker was the first to reach a restarted server, or the run was resumed from an old checkpoint
    or from a single worker. Then the workers arrive that hold the former run.

    Args:
        limits: this server's limits.
        now: server clock.
        started_here: whether it was begun here, and not recovered.
        confirmed: whether a majority of several workers has confirmed the state.
        considered: the points that workers held when the state was chosen.
        abandoned: points of runs that were begun here before, and given up.

    Attributes:
        confirmed_at_s: server clock when the run stops being provisional.
    """

    def __init__(
        self,
        limits: ServerLimits,
        now: float,
        *,
        started_here: bool = False,
        confirmed: bool = False,
        considered: frozenset[StateId] = frozenset(),
        abandoned: frozenset[StateId] = frozenset(),
    ) -> None:
        self.confirmed_at_s = now + (0.0 if confirmed else min(limits.recovery_timeout_s, MAX_UNCONFIRMED_S))
        self._limits = limits
        self._begun = started_here
        self._considered = considered
        self._abandoned = abandoned
        self._rivals: dict[bytes, float] = {}  # incarnations that hold another state -> when they last came

    def is_conflicting(self, hello: Hello, state: Replica) -> bool:
        """Whether a worker holds a state that is neither the run's, nor one of those that the recovery considered."""
        if state.position.round == 0 or hello.position.round == 0:
            return False
        if (hello.position, hello.digest) in self._considered:
            return False
        if not state.has_reached(hello.position):
            return True
        # Two server processes may have used the same term number.
        known = [(state.digest_at(position), digest) for position, digest in ReplicaReport.from_hello(0, hello).chain]
        return any(ours is not None for ours, _ in known) and all(ours != theirs for ours, theirs in known)

    def add_conflicting_replica(self, hello: Hello, workers: list[Member], now: float) -> None:
        """Count a rival. The run gives way only to as many rivals as there are workers here; if it was recovered from
        some of them, only those count.

        Raises:
            RejectedError: there are fewer so far; the worker may try again.
        """
        since = now - self._limits.recovery_timeout_s
        self._rivals = {i: t for i, t in self._rivals.items() if t >= since} | {hello.incarnation: now}
        present = 0 if self._begun else sum(m.hello.has_state for m in workers)
        present = present or len(workers)
        if len(self._rivals) < present:
            raise RejectedError(f"{hello.name} holds another state of this run than {present} workers here")
        self._rivals.clear()

    def abandoned_states(self, state: Replica) -> frozenset[StateId]:
        """The points of all runs that were begun here and given up, including this one."""
        closed = [(e.position, e.digest) for e in state.history.last(HISTORY_ROUNDS)] if self._begun else []
        return self._abandoned.union(closed)
