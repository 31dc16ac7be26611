"""Decides whether a late worker's conflicting model replaces that of a run that has just started or resumed."""

from __future__ import annotations

from loscar_core.errors import RejectedError
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Hello
from loscar_core.protocol.round_plan import HISTORY_ROUNDS
from loscar_core.protocol.term_history import TERM_CONFIRMATION_S
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.recovery.source_selection import ReplicaReport, StateId

MAX_UNCONFIRMED_S = 0.8 * TERM_CONFIRMATION_S
"""Maximum number of seconds for which a conflicting replica can replace an unconfirmed run."""


class UnconfirmedRun:
    """The period in which late workers can replace the global model with theirs, because no majority has confirmed it.

    For example, a new worker may reach a restarted server first and start a fresh run, or the server may resume from an
    old checkpoint. The workers that hold the real run arrive shortly afterwards.

    Args:
        started_here: Whether the run was started on this server instead of being recovered.
        confirmed: Whether a majority of at least two workers has confirmed the server's model.
        considered: The model states that workers held when the server chose its model.
        abandoned: The states of earlier runs that this server started and then abandoned.

    Attributes:
        confirmed_at_s: Server time from which the run counts as confirmed.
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
        self._started_here = started_here
        self._considered = considered
        self._abandoned = abandoned
        self._conflicts: dict[bytes, float] = {}  # Last join time of each incarnation with a conflict.

    def is_conflicting(self, hello: Hello, state: GlobalModelReplica) -> bool:
        """Return whether a joining worker's model conflicts with the server's global model `state`.

        It does if it is not an earlier version of `state`, unless the recovery has already considered it.
        """
        if state.position.round == 0 or hello.position.round == 0:
            return False
        if (hello.position, hello.digest) in self._considered:
            return False
        if not state.has_reached_position(hello.position):
            return True
        # Two server processes may have used the same term number.
        digest_pairs = [
            (state.digest_at_position(position), digest)
            for position, digest in ReplicaReport.from_hello(0, hello).chain
        ]
        return any(ours is not None for ours, _ in digest_pairs) and all(
            ours != theirs for ours, theirs in digest_pairs
        )

    def add_conflicting_replica(self, hello: Hello, workers: list[Member], now: float) -> None:
        """Count a worker with a conflicting replica, and return only if the server must give up its global model.

        The server does so once such workers are as many as the connected `workers`. In a recovered run, only the
        connected workers that joined with a replica count, if there are any.

        Raises:
            RejectedError: If there are too few conflicting workers so far. The worker may try again.
        """
        since_s = now - self._limits.recovery_timeout_s
        self._conflicts = {
            incarnation: joined_s for incarnation, joined_s in self._conflicts.items() if joined_s >= since_s
        } | {hello.incarnation: now}
        num_supporters = 0 if self._started_here else sum(member.hello.has_model_state for member in workers)
        num_supporters = num_supporters or len(workers)
        if len(self._conflicts) < num_supporters:
            raise RejectedError(f"{hello.name} holds a model that conflicts with that of {num_supporters} workers")
        self._conflicts.clear()

    def discarded_run_states(self, state: GlobalModelReplica) -> frozenset[StateId]:
        """Return the IDs of the model states in all runs that this server started and then abandoned.

        The recent history of `state`, the model being abandoned now, is included if its run started on this server.
        """
        committed = (
            [(entry.position, entry.digest) for entry in state.history.last(HISTORY_ROUNDS)]
            if self._started_here
            else []
        )
        return self._abandoned.union(committed)
