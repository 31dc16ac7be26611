"""Decides whether a server that has just started gives up its global model for the replica of a returning worker."""

from __future__ import annotations

import math

from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import (
    Hello,
)
from loscar_core.server.state import ServerPhase, ServerState


class UnconfirmedRun:
    """The period after a server's start in which its model may turn out to be outdated.

    A new worker may have reached this server first, so that it started the run again or from an old checkpoint.

    Args:
        replica: The server's global model, which has not changed since it was recovered in `generation`.
        is_confirmed: Whether a majority of several workers has confirmed that `replica` is the run's latest state.
    """

    def __init__(
        self, server: ServerState, replica: GlobalModelReplica, generation: int, *, is_confirmed: bool
    ) -> None:
        self._server = server
        self._replica = replica
        self._recovered = generation, replica.position
        self._until_s = -math.inf if is_confirmed else math.inf

    def on_first_round(self) -> None:
        self._until_s = min(self._until_s, self._server.now + self._server.limits.recovery_timeout_s)

    def yields_to(self, hello: Hello, *, is_straggler: bool) -> bool:
        """Return whether the replica of a joining worker takes precedence over the server's model."""
        server = self._server
        is_ending = server.ending.stop_reason is not None or server.phase is ServerPhase.FINISHED
        if is_ending or server.now >= self._until_s:
            return False
        if hello.is_from_another_start(server.config):
            return server.config.start_id == server.own_start_id

        ours = server.config.generation, self._replica.position.round
        # A replica from before the recovered term is an abandoned branch, however many rounds it has.
        is_live_branch = (hello.generation, hello.position) > self._recovered
        is_ahead = is_live_branch and (hello.generation, hello.position.round) > ours
        return (is_ahead or hello.position.term > server.terms.current) and not is_straggler

    def warn_about_abandoned_rounds(self, hello: Hello) -> None:
        """Warn if a worker's replica has rounds that the run lacks, other than a last one that can be repeated."""
        replica, last = self._replica, hello.position.round
        shared = replica.term_history.last_common_round(replica.position.round, hello.term_history, last)
        if last > shared + 1:
            self._server.warn(
                f"the run continues without rounds {shared + 1} to {last}, which worker {hello.name} held"
            )
