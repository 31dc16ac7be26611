"""A run that may still be replaced by another state of the same run (R5)."""

from __future__ import annotations

from loscar_core.errors import RefusedError
from loscar_core.protocol.history import YOUNG_S
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import HISTORY_ROUNDS
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.members import Member
from loscar_core.server.recovery.election import Claim, Point

PROVISIONAL_S = 0.8 * YOUNG_S
"""Longest time for which a provisional run gives way to another one."""


class ProvisionalRun:
    """A run without the confirmation of a majority: for a while it gives way to workers that hold another state.

    For example, a new worker was the first to reach a restarted server, or the run was resumed from an old checkpoint
    or from a single worker. Then the workers arrive that hold the former run.

    Args:
        limits: this server's limits.
        now: server clock.
        begun: whether it was begun here, and not recovered.
        sure: whether a majority of several workers has confirmed the state.
        considered: the points that workers held when the state was chosen.
        abandoned: points of runs that were begun here before, and given up.

    Attributes:
        until_s: server clock when the run stops being provisional.
    """

    def __init__(
        self,
        limits: ServerLimits,
        now: float,
        *,
        begun: bool = False,
        sure: bool = False,
        considered: frozenset[Point] = frozenset(),
        abandoned: frozenset[Point] = frozenset(),
    ) -> None:
        self.until_s = now + (0.0 if sure else min(limits.recovery_timeout_s, PROVISIONAL_S))
        self._limits = limits
        self._begun = begun
        self._considered = considered
        self._abandoned = abandoned
        self._rivals: dict[bytes, float] = {}  # incarnations that hold another state -> when they last came

    def is_rival(self, hello: Hello, state: Replica) -> bool:
        """Whether a worker holds a state that is neither the run's, nor one of those that the recovery considered."""
        if state.position.round == 0 or hello.position.round == 0:
            return False
        if (hello.position, hello.digest) in self._considered:
            return False
        if not state.has_passed(hello.position):
            return True
        # Two server processes may have used the same term number.
        known = [(state.digest_at(position), digest) for position, digest in Claim.of(0, hello).chain]
        return any(ours is not None for ours, _ in known) and all(ours != theirs for ours, theirs in known)

    def add_rival(self, hello: Hello, workers: list[Member], now: float) -> None:
        """Count a rival. The run gives way only to as many rivals as there are workers here; if it was recovered from
        some of them, only those count.

        Raises:
            RefusedError: there are fewer so far; the worker may try again.
        """
        since = now - self._limits.recovery_timeout_s
        self._rivals = {i: t for i, t in self._rivals.items() if t >= since} | {hello.incarnation: now}
        present = 0 if self._begun else sum(m.hello.holds_state for m in workers)
        present = present or len(workers)
        if len(self._rivals) < present:
            raise RefusedError(f"{hello.name} holds another state of this run than {present} workers here")
        self._rivals.clear()

    def given_up(self, state: Replica) -> frozenset[Point]:
        """The points of all runs that were begun here and given up, including this one."""
        closed = [(e.position, e.digest) for e in state.history.last(HISTORY_ROUNDS)] if self._begun else []
        return self._abandoned.union(closed)
