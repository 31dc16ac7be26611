"""A lane of a run: a consensus, the round that is open on it, and what its rounds are like."""

from __future__ import annotations

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Included
from loscar_core.protocol.messages import Commit, OpenRound, ServerMessage
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import RoundPlan, end_plan
from loscar_core.server.aggregation.accumulator import ServerRound
from loscar_core.server.aggregation.autotune import Tuning
from loscar_core.server.config import ServerLimits


class Lane:
    """What `Rounds`, the lane of all usual members, and `Aside`, that of a single one, have in common.

    Args:
        replica: the state to start from; kept, not copied.
        config: the run's configuration.
        limits: this server's limits.

    Attributes:
        tuning: the size, value type and pause of ordinary rounds.
        open: the open round; None before the first and after the last.
        opened_s, asked_s: server clock at its opening, and when its pause is over.
        ended: whether the last round is over.
        taken_in: what the next commit has to tell of contributions made aside, see `Commit`.
    """

    def __init__(self, replica: Replica, config: RunConfig, limits: ServerLimits) -> None:
        self.replica = replica
        self.config = config
        self.limits = limits
        self.open: ServerRound | None = None
        self.opened_s = self.asked_s = 0.0
        self.ended = False
        self.taken_in: dict[bytes, Included] = {}
        self.retune()

    def retune(self) -> None:
        """Measure anew what rounds cost, since other members take part; begin with rounds like the last ones."""
        dimension, last = self.replica.vector.size, self.replica.history.last_ordinary()
        self.tuning = Tuning(self.config, dimension, self.limits.sizes, last)

    def begin(self, current: ServerRound, now: float) -> None:
        """A round is open."""
        self.open = current
        self.opened_s, self.asked_s = now, now + self.tuning.pause_s

    def end(self) -> None:
        """No round follows."""
        self.open = None
        self.ended = True

    @property
    def pause_ms(self) -> int:
        """From a round's opening to the contributions."""
        return round(1000 * self.tuning.pause_s)

    def commit_message(self, plan: RoundPlan, elapsed_s: float) -> Commit:
        """Tells that the last round is committed.

        Args:
            plan: of the next one.
            elapsed_s: run time.
        """
        state = self.replica
        elapsed_ms = round(1000 * elapsed_s)
        taken_in, self.taken_in = self.taken_in, {}
        return Commit(state.position.round, state.members, state.digest, plan, elapsed_ms, self.pause_ms, taken_in)

    def announcement(self, elapsed_s: float) -> list[ServerMessage]:
        """The messages for a member that joins during a round: the round's plan, and the answers so far."""
        if self.ended:
            return [OpenRound(end_plan(self.replica.position.round + 1), elapsed_s)]
        if self.open is None:
            return []
        return [OpenRound(self.open.plan, elapsed_s, self.pause_ms), *self.open.closed_answers()]
