"""The base class of aggregators. An aggregator owns a replica and runs a sequence of rounds on it."""

from __future__ import annotations

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Commit, OpenRound, ServerMessage
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import RoundPlan, make_end_of_run_plan
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.aggregate_log import AggregateLog
from loscar_core.server.aggregation.round_planner import RoundPlanner
from loscar_core.server.config import ServerLimits


class Aggregator:
    """Base class of the objects that run a sequence of averaging rounds on a replica.

    `SyncAggregator` runs the rounds that the workers share, and `StragglerAggregator` those of one straggler.

    Args:
        replica: The global model to start from. It is not copied.

    Attributes:
        policy: The run's training policy.
        log: The aggregates of the latest rounds, for workers that have missed them.
        planner: Chooses the density, the wire dtype and the pause of regular rounds.
        open_round: The open round; None before the first round and after the last.
        opened_s: Time on the server's clock when that round opened.
        pause_end_s: Time on the server's clock from which workers contribute to that round.
        ended: Whether the last round is over.
        wants_gradients: Whether the commits ask the workers for their mean gradients.
    """

    def __init__(self, replica: GlobalModelReplica, config: RunConfig, limits: ServerLimits) -> None:
        self.replica = replica
        self.config = config
        self.policy = TrainingPolicy.for_run(config)
        self.limits = limits
        self.log = AggregateLog(replica.vector.size, limits.sizes.memory, limits.file_allocator)
        self.open_round: RoundAccumulator | None = None
        self.opened_s = self.pause_end_s = 0.0
        self.ended = False
        self.wants_gradients = False
        self.planner = RoundPlanner(replica, config, limits.sizes)

    @property
    def memory_policy(self) -> MemoryPolicy:
        return MemoryPolicy.for_model(self.replica.vector.size, self.limits.sizes)

    def set_open_round(self, current: RoundAccumulator, now: float) -> None:
        """Make `current` the open round. Workers send their updates after a pause that starts at `now`."""
        self.open_round = current
        self.opened_s = now
        self.pause_end_s = now + self.planner.tuner.pause_s

    def end(self) -> None:
        self.open_round = None
        self.ended = True

    @property
    def pause_ms(self) -> int:
        """Milliseconds from the opening of a round until the workers contribute."""
        return round(1000 * self.planner.tuner.pause_s)

    def make_commit_message(self, plan: RoundPlan, elapsed_s: float) -> Commit:
        """Return the message that announces the round just committed, and the next round with this `plan`."""
        replica, elapsed_ms = self.replica, round(1000 * elapsed_s)
        return Commit(
            replica.position.round,
            replica.members,
            replica.digest,
            plan,
            elapsed_ms,
            self.pause_ms,
            steps=replica.steps,
            wants_gradients=self.wants_gradients,
        )

    def messages_announcing_open_round(self, incarnation: bytes, elapsed_s: float) -> list[ServerMessage]:
        """Return messages with the open round's settings and its averages so far, for a worker that joins mid-round."""
        if self.ended:
            return [OpenRound(make_end_of_run_plan(self.replica.position.round + 1), elapsed_s)]
        if self.open_round is None:
            return []
        slot = next((slot for slot, holder in self.open_round.slots.items() if holder == incarnation), None)
        return [OpenRound(self.open_round.plan, elapsed_s, self.pause_ms, slot), *self.open_round.aggregated_chunks()]
