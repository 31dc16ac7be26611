"""A lane of a run: a consensus, the round that is open on it, and what its rounds are like."""

from __future__ import annotations

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import Commit, OpenRound, ServerMessage
from loscar_core.protocol.replica import Replica
from loscar_core.protocol.round_plan import RoundPlan, make_end_plan
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.config import ServerLimits


class Aggregator:
    """What `SyncAggregator`, the lane of all usual members, and `StragglerAggregator`, that of a single one, have in common.

    Args:
        replica: the state to start from; kept, not copied.
        config: the run's configuration.
        limits: this server's limits.

    Attributes:
        tuner: the size, value type and pause of ordinary rounds.
        open_round: the open round; None before the first and after the last.
        opened_s, pause_end_s: server clock at its opening, and when its pause is over.
        ended: whether the last round is over.
        async_applied: what the next commit has to tell of contributions made aside, see `Commit`.
    """

    def __init__(self, replica: Replica, config: RunConfig, limits: ServerLimits) -> None:
        self.replica = replica
        self.config = config
        self.limits = limits
        self.open_round: RoundAccumulator | None = None
        self.opened_s = self.pause_end_s = 0.0
        self.ended = False
        self.async_applied: dict[bytes, InclusionEntry] = {}
        self.reset_tuner()

    @property
    def memory_policy(self) -> MemoryPolicy:
        """The memory policy for this run's model."""
        return MemoryPolicy.for_model(self.replica.vector.size, self.limits.sizes)

    def reset_tuner(self) -> None:
        """Measure anew what rounds cost, since other members take part; begin with rounds like the last ones."""
        dimension, last = self.replica.vector.size, self.replica.history.last_regular_plan()
        self.tuner = AutoTuner(self.config, dimension, self.limits.sizes, last)

    def set_open_round(self, current: RoundAccumulator, now: float) -> None:
        """A round is open."""
        self.open_round = current
        self.opened_s, self.pause_end_s = now, now + self.tuner.pause_s

    def end(self) -> None:
        """No round follows."""
        self.open_round = None
        self.ended = True

    @property
    def pause_ms(self) -> int:
        """From a round's opening to the contributions."""
        return round(1000 * self.tuner.pause_s)

    def make_commit_message(self, plan: RoundPlan, elapsed_s: float) -> Commit:
        """Tells that the last round is committed.

        Args:
            plan: of the next one.
            elapsed_s: run time.
        """
        state = self.replica
        elapsed_ms = round(1000 * elapsed_s)
        taken_in, self.async_applied = self.async_applied, {}
        return Commit(state.position.round, state.members, state.digest, plan, elapsed_ms, self.pause_ms, taken_in)

    def open_round_messages(self, elapsed_s: float) -> list[ServerMessage]:
        """The messages for a member that joins during a round: the round's plan, and the answers so far."""
        if self.ended:
            return [OpenRound(make_end_plan(self.replica.position.round + 1), elapsed_s)]
        if self.open_round is None:
            return []
        return [OpenRound(self.open_round.plan, elapsed_s, self.pause_ms), *self.open_round.closed_chunks()]
