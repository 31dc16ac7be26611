"""Decides how large and how frequent the rounds are, and which round comes next."""

from __future__ import annotations

from dataclasses import replace
from enum import Enum, auto

from loscar_core.compression.dtypes import WireDtype, payload_size, widest
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.model_size_policy import MAX_FINAL_ROUNDS, MemoryPolicy
from loscar_core.protocol.round_plan import (
    RoundKind,
    RoundPlan,
    covers_all_coordinates,
    is_lone_sweep_round,
    make_end_of_run_plan,
    plan_round,
)
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind, rounds_to_cover_model
from loscar_core.server.aggregation.autotune import AutoTuner

LONE_WORKER_PAUSE_S = 5.0
"""Mean time between the rounds of a lone worker, which only keep the checkpoints and downloads current."""

NUM_SMALL_LONE_ROUNDS, MAX_SMALL_LONE_STEPS = 3, 32
"""The first rounds leave most weights alone, so that a machine which starts a little later need not download them."""

MAX_SMALL_FINAL_ROUND_VALUES = 1 << 18


class Pace(Enum):
    """How large and how frequent the rounds are."""

    TUNED = auto()
    LONE_WORKER = auto()
    """Rare and lossless rounds, with which a lone worker trains as fast and as well as its script alone."""
    DOWNLOAD = auto()
    """Rare and small rounds, which leave the link of a second worker to its download of the model."""


class RoundPlanner:
    """Plans the rounds of one replica, whose position and history it only reads.

    Attributes:
        pace: The pace for which the latest round was planned.
        tuner: Chooses the density, the wire dtype and the pause of regular rounds.
    """

    def __init__(self, replica: GlobalModelReplica, config: RunConfig, sizes: TransferSizes) -> None:
        self.pace = Pace.TUNED
        self._replica = replica
        self._config = config
        self._sizes = sizes
        self._policy = TrainingPolicy.for_run(config)
        self._memory_policy = MemoryPolicy.for_model(replica.vector.size, sizes)
        self.reset_tuner()

    def reset_tuner(self) -> None:
        """Restart the auto-tuning of round size and frequency from its last settings, because the workers changed."""
        num_parameters, last_plan = self._replica.vector.size, self._replica.history.last_regular_plan()
        if self._policy.spares_lone_worker and last_plan is not None and last_plan.wire_dtype is WireDtype.FLOAT32:
            last_plan = None  # The rounds of a lone worker would be far too large for a real link.
        self.tuner = AutoTuner(self._config, num_parameters, self._sizes, last_plan)

    def _set_pace(self, pace: Pace) -> None:
        previous, self.pace = self.pace, pace
        config, size = self._config, self._replica.vector.size
        if self.pace is Pace.LONE_WORKER:
            count = self._memory_policy.final_round_count
            if self._replica.position.round < NUM_SMALL_LONE_ROUNDS and self._replica.steps < MAX_SMALL_LONE_STEPS:
                count = min(count, self._sizes.min_bucket_size)
            config = replace(config, density=count / size, wire_dtype=WireDtype.FLOAT32, selection=SelectionKind.RANGE)
        if self.pace is not Pace.TUNED:
            self.tuner = AutoTuner(replace(config, sync_interval_s=LONE_WORKER_PAUSE_S), size, self._sizes)
        elif previous is not Pace.TUNED:
            self.reset_tuner()

    def plan_next(
        self, pace: Pace, *, stopping: bool, has_deferred_update: bool, has_constraints: bool = False
    ) -> RoundPlan:
        """Return the plan of the round after the last committed one.

        Args:
            stopping: Whether the run is ending.
            has_deferred_update: Whether a worker holds back an update that the server has found too large.
            has_constraints: Whether the final model should keep the exact values that a loop has given its weights.
        """
        round_ = self._replica.position.round + 1
        size = self._replica.vector.size
        config = self._config

        # Final rounds repeat until they have covered the model.
        plans = [entry.plan for entry in self._replica.history.last(MAX_FINAL_ROUNDS)]
        if plans and plans[-1].kind is RoundKind.FINAL:
            is_complete = covers_all_coordinates(plans, size)
            return make_end_of_run_plan(round_) if is_complete else replace(plans[-1], round=round_)

        self._set_pace(pace)
        wire_dtype = self.tuner.encoding.wire_dtype
        if stopping and self._policy.needs_every_update and has_deferred_update:
            # A deferred update holds many steps, and four bits would round its smaller values to zero for good.
            wire_dtype = widest(wire_dtype, WireDtype.INT8)
        has_spare_bandwidth = wire_dtype is self._policy.widest_tuned_dtype or size <= MAX_SMALL_FINAL_ROUND_VALUES
        if stopping and has_constraints and has_spare_bandwidth and config.wire_dtype is None:
            wire_dtype = WireDtype.FLOAT32  # Rounding would make a pruned weight nonzero.

        if pace is Pace.LONE_WORKER:
            config = replace(config, selection=SelectionKind.RANGE)  # Nothing is averaged, and ranges cover the model.
        plan = plan_round(config, size, self._sizes, round_, self.tuner.count, wire_dtype, stopping=stopping)
        if not plan.kind.is_regular:
            return plan
        plan = replace(plan, has_large_buckets=self.tuner.has_large_buckets, top_k=self.tuner.top_k)
        return plan.with_reply_dtype(self.tuner.replies.dtype)

    def pause_between_sweeps(self, plan: RoundPlan, *, is_within_sweep: bool, remaining_s: float) -> None:
        """Let the rounds of a lone worker's sweep follow each other at once, and pause only before the next sweep.

        Within a sweep, the parts of the model are from different steps, so the server cannot write a checkpoint.
        """
        size = self._replica.vector.size
        if is_lone_sweep_round(plan, self._config, size, self._memory_policy):
            sweep_pause_s = LONE_WORKER_PAUSE_S * rounds_to_cover_model(size, plan.count)
            self.tuner.pause_s = 0.0 if is_within_sweep else min(sweep_pause_s, remaining_s)

    def suits_lone_worker(self, upload_rate: float) -> bool:
        """Return whether a worker that uploads this many bytes per second can have `Pace.LONE_WORKER`."""
        # The slow link of a tunnel looks local too, but a lossless final round would take long on it.
        round_bytes = payload_size(WireDtype.FLOAT32, self._memory_policy.final_round_count)
        return self._policy.spares_lone_worker and round_bytes < upload_rate * LONE_WORKER_PAUSE_S
