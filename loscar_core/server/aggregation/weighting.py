"""Chooses the weights of the contributions to a bucket, from the workers' recent work and the divergence guard.

Synchronous rounds, final rounds and the asynchronous rounds of stragglers all get their weights here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from loscar_core.compression.dtypes import NOISE_FRACTION
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.training_policy import MAX_SCALED_WORKERS, TrainingPolicy
from loscar_core.server.aggregation.divergence_guard import DivergenceGuard, Verdict
from loscar_core.server.aggregation.gain_control import GainController
from loscar_core.server.aggregation.outer_step import (
    MIN_LONG_ROW_SPLIT_WORK,
    SHORT_UPDATE_STEPS,
    SPLIT_WORK_SLOPE,
    UNKNOWN_MOMENTUM_COSINE,
    WARMUP_SWEEPS,
    MatrixIndex,
    MatrixSpan,
    OuterStep,
    choose_split_momentum_rate,
    estimate_noise_cosine,
)
from loscar_core.server.aggregation.step_tracker import WorkerStepTracker
from loscar_core.server.aggregation.update_rule import UPDATE_NORM_EXPONENT, BucketWeights
from loscar_core.split_work.ranges import MAX_REPORTED_RANGES, Range, merge_ranges

MIN_RELATIVE_WORKER_SPEED = 0.01
"""Lowest relative speed of a worker that sends an update. It bounds the effect of another worker's false step count."""

MAX_WHITENED_TABLE_STEPS = 8
"""A longer update of an embedding table is mostly the noise of its samples, which the whitening would amplify."""

MAX_FLEET_GAIN = 4.0
"""For k workers without split work, the whitening's limit b and the momentum's factor D grow with k, up to this."""

MIN_MOMENTUM_GAIN = 1.5
"""Their lowest D. Even one worker needs momentum, to restore the progress that the whitening has shrunk."""


class ContributionWeighting:
    """Computes each worker's weight in the average from its recent speed, and gives diverging workers no weight.

    Args:
        divergence_factor: How many times larger than usual an update must be to need a trial.

    Attributes:
        data_differ: Whether the workers' data currently differ. The owner keeps it current.
        data_are_alike: Whether enough updates have been compared, and have raised no suspicion. The owner sets it.
        is_starting: Whether the step counts show only which worker has started first. The owner keeps it current.
        corrects_drift: Whether the workers currently correct their gradients. The owner keeps it current.
        repeating_workers: Names of the workers that train the same batches as another. The owner keeps it current.
        constrained: The ranges of coordinates that any worker's loop keeps editing.
        tables: The ranges of coordinates that belong to embedding tables.
        gain_controller: Limits the outer step. The rounds show it their updates.
    """

    def __init__(self, config: RunConfig, divergence_factor: float, layout: Layout) -> None:
        self._policy = TrainingPolicy.for_run(config)
        self.data_differ = False
        self.data_are_alike = False
        self.is_starting = False
        self.corrects_drift = False
        self.repeating_workers: Collection[str] = ()
        self.constrained: list[Range] = []
        self.work = WorkerStepTracker()
        self.guard = DivergenceGuard(
            divergence_factor if self._policy.guards_divergence else math.inf, self.work.is_idle
        )
        self._num_parameters = layout.num_parameters
        self.gain_controller = GainController(layout.num_parameters)
        self._seed = config.seed
        self._outer_sweeps = 0.0
        self.tables: Sequence[Range] = ()
        self._matrices = MatrixIndex(layout) if self._policy.whitens else None

    @property
    def _aggregation(self) -> Aggregation:
        return self._policy.aggregation_for_different_data if self.data_differ else self._policy.aggregation

    @property
    def rate_backoff(self) -> float:
        """The value for `MicroBatchAssignment.rate_backoff`. It is 1 without whitening, which measures the gain."""
        return 1 - max(0.0, self.gain_controller.level) if self._policy.whitens else 1.0

    def on_round_opened(self, plan: RoundPlan, names: Sequence[str]) -> None:
        """Advance to a new round, and forget all workers except the named ones."""
        self.work.on_round_opened(plan.count / self._num_parameters, names, is_final=plan.kind.ends_training)
        self.guard.retain_workers(names)

    def on_contribution(
        self, name: str, incarnation: bytes, message: Contribution, covered_fraction: float, *, is_straggler: bool
    ) -> None:
        """Record the steps behind a worker's update, which covers this fraction of the model in a regular round."""
        if message.samples_per_step and self._policy.weighs_by_batch_size:
            self.on_step_size(name, message.samples_per_step)
        self.guard.on_contribution(name, incarnation, message)
        was_deferred = self.guard.verdict(name) is Verdict.DEFER
        self.work.on_contribution(
            name,
            incarnation,
            total_steps=message.total_steps,
            update_steps=message.update_steps,
            missed_steps=message.missed_steps,
            is_straggler=is_straggler,
            was_deferred=was_deferred,
        )

        record = self.work.records[name]
        record.has_unknown_momentum = message.has_unknown_momentum
        record.has_averaged_momentum = message.has_averaged_momentum
        record.record_position(message.total_steps, message.run_steps)
        # During a long step or an evaluation, a worker contributes without having read its model.
        if message.values or message.run_steps:
            record.last_sent = message.total_steps, message.update_steps
            if message.total_steps == record.max_steps and not was_deferred:
                record.sweeps_since_step += covered_fraction

    def record_ranges(self, constrained: Sequence[Range], tables: Sequence[Range]) -> None:
        """Record the coordinates that a worker's loop keeps editing, and those of its embedding tables."""
        self.tables = tables or self.tables
        if constrained and len(self.constrained) < MAX_REPORTED_RANGES:
            self.constrained = merge_ranges([*self.constrained, *constrained])

    def on_step_size(self, name: str, size: float) -> None:
        """Record a number that is proportional to the samples in one step of the named worker."""
        self.work.work_per_step[name] = size

    def work_fractions(self, workers: Sequence[str]) -> dict[str, float]:
        """Return each worker's fraction of the recent work, leaving out workers whose updates are being discarded."""
        steps = {name: self.work.recent_work(name) or 0.0 for name in workers if not self.guard.is_quarantined(name)}
        total = sum(steps.values())
        return {name: count / total for name, count in steps.items() if count}

    def compute_weights(
        self,
        plan: RoundPlan,
        workers: Sequence[str],
        stragglers: Collection[str],
        bucket: Bucket,
        rms_by_worker: Mapping[str, float],
        *,
        has_turns: bool = False,
    ) -> BucketWeights:
        """Check the workers' updates for one bucket for divergence, and return their weights in the average.

        Args:
            workers: Names of all workers that count in the round, including stragglers and recently absent workers.
                A worker that only the previous server knew has an empty name.
            rms_by_worker: Root mean square of each contribution by worker name, in slot order; 0 if it has no values.
            has_turns: Whether the workers take turns. Their updates are then added, and get no outer step.

        Returns:
            The weights of the contributions that the guard does not defer.
        """
        if not bucket.is_buffer:
            updates = {name: size * self.work.stale_update_discount(name) for name, size in rms_by_worker.items()}
            fraction = bucket.size / self._num_parameters
            self.guard.check_updates(updates, len(workers), fraction, is_last=plan.kind.ends_training)
        verdict = self.guard.verdict
        suspects = {name for name in workers if verdict(name) is not Verdict.ACCEPT}
        rms_by_worker = {name: size for name, size in rms_by_worker.items() if verdict(name) is not Verdict.DEFER}
        trusted = [name for name in workers if name not in suspects]
        if self._aggregation is Aggregation.MEAN:
            scales = tuple(float(name not in suspects) for name in rms_by_worker)
            return BucketWeights(
                scales,
                max(1, len(trusted)),
                num_stragglers=len(stragglers),
                counts_unchanged_buffers=self._policy.counts_unchanged_buffers,
            )

        speeds = self._relative_speeds(trusted)
        for name, size in rms_by_worker.items():
            if size > 0 and name in speeds:
                speeds[name] = max(speeds[name], MIN_RELATIVE_WORKER_SPEED)
        sharing = trusted
        if self._aggregation is Aggregation.ADAPTIVE and not plan.kind.is_async:
            # Stale updates are worth less than fresh ones, so reserving weight for stragglers would slow down learning.
            sharing = [name for name in trusted if name not in stragglers]
        num_working = sum(speeds[name] > 0 for name in trusted)
        leader = max(speeds, key=speeds.__getitem__, default="")
        total_weight = max(1.0, sum(speeds[name] ** UPDATE_NORM_EXPONENT for name in sharing))
        if stragglers and self._policy.scales_optimizer:
            total_weight = self._adapt_to_stragglers(plan, total_weight, speeds.values(), self.work.step_size(leader))
        outer_step = None
        if not has_turns:
            outer_step = self._plan_outer_step(
                plan,
                bucket,
                rms_by_worker.keys() - suspects,
                # Workers with the same batches agree on their noise too, which the outer step would amplify.
                total_speed=sum(speed for name, speed in speeds.items() if name not in self.repeating_workers),
                straggler_speed=sum(speeds.get(name, 0.0) for name in sorted(stragglers)),
            )
        return BucketWeights(
            scales=tuple(0.0 if name in suspects else self._scale(name, leader) for name in rms_by_worker),
            total_weight=total_weight,
            speeds=tuple(speeds.get(name, 0.0) for name in rms_by_worker),
            min_weight=0.0 if plan.kind.is_async else 1 / max(1, num_working),
            outer_step=outer_step,
            num_stragglers=len(stragglers),
            counts_unchanged_buffers=self._policy.counts_unchanged_buffers,
            is_sum=has_turns,
        )

    @staticmethod
    def _adapt_to_stragglers(
        plan: RoundPlan, total_weight: float, speeds: Collection[float], step_share: float
    ) -> float:
        """Return `BucketWeights.total_weight` for workers that split a script's work, if some are stragglers.

        Workers that take steps in turn add up their progress. With gradient accumulation, the fastest computes only
        `step_share` of each step, and their updates are estimates of the same progress, which must be averaged.
        """
        mean_weight = sum(speed**UPDATE_NORM_EXPONENT for speed in speeds)
        if plan.top_k and plan.kind.is_async:
            # The top-k updates of several stragglers share few coordinates, so their mean would be too short.
            return min(total_weight, max(2.0, math.sqrt(total_weight / step_share)))
        return max(total_weight, min(mean_weight, 1 / step_share))

    def _scale(self, name: str, leader: str) -> float:
        """Return the factor for a worker's update, given the worker that does the most work."""
        scale = self.work.stale_update_discount(name)
        if self._aggregation is Aggregation.ADAPTIVE and self._policy.weighs_by_batch_size:
            # The noise of a step grows with the inverse square root of its batch size.
            ratio = self.work.step_size(name) / self.work.step_size(leader)
            scale *= math.sqrt(min(1.0, max(MIN_RELATIVE_WORKER_SPEED, ratio)))
        return scale

    def _plan_outer_step(
        self,
        plan: RoundPlan,
        bucket: Bucket,
        contributors: Collection[str],
        *,
        total_speed: float,
        straggler_speed: float,
    ) -> OuterStep | None:
        """Return the outer step for a bucket. Final rounds have none, because no training could correct its errors."""
        if not self._policy.has_outer_momentum or bucket.is_buffer or plan.kind is not RoundKind.TRAIN:
            return None
        if total_speed < self._policy.min_outer_step_speed:
            return None
        records = [self.work.records[name] for name in contributors if name in self.work.records]
        steps = [record.update_steps for record in records]
        if not any(steps):
            return None
        matrices: tuple[MatrixSpan, ...] = ()
        if self._matrices is not None:
            selected = plan.indexer(self._seed, self._num_parameters)
            assert isinstance(selected, slice)
            start, stop = selected.start + bucket.start, selected.start + bucket.stop
            excluded = self.tables if self._policy.scales_optimizer and max(steps) > MAX_WHITENED_TABLE_STEPS else ()
            matrices = self._matrices.within(start, stop, excluded)
        # After an outage, an update may hold as much of the training as a run's first ones, and would overshoot too.
        sweeps = min(self._outer_sweeps, max(0.0, sum(record.total_steps for record in records) / sum(steps) - 1))
        sweeps += WARMUP_SWEEPS * SHORT_UPDATE_STEPS / max(steps)
        self._outer_sweeps += bucket.size / self._num_parameters
        num_workers = max(1.0, total_speed)
        are_like_adam = all(record.has_averaged_momentum for record in self.work.records.values() if record.total_steps)
        self.gain_controller.set_optimizers(are_like_adam=are_like_adam)
        level = self.gain_controller.level
        outer_step = replace(OuterStep.after(sum(steps), sweeps, matrices), num_steps=max(steps))
        if self._policy.scales_optimizer:
            outer_step = self._adapt_to_split_work(outer_step, plan, num_workers, straggler_speed)
        else:
            fleet_gain = min(num_workers, MAX_FLEET_GAIN)
            outer_step = replace(
                outer_step, max_gain=outer_step.max_gain * fleet_gain, momentum_gain=max(MIN_MOMENTUM_GAIN, fleet_gain)
            )

        if self.corrects_drift:  # The corrections are old gradients already. Together with momentum, they oscillate.
            outer_step = replace(outer_step, momentum_gain=0.0)
        if any(record.has_unknown_momentum for record in records):
            # Such an optimizer reacts late to an overshoot, and its momentum makes noise look like steady progress.
            noise_cosine = max(outer_step.noise_cosine, UNKNOWN_MOMENTUM_COSINE)
            return replace(outer_step, noise_cosine=noise_cosine, num_steps=max(steps)).at_level(min(level, 0.0))
        return outer_step.at_level(level)

    def _adapt_to_split_work(
        self, outer_step: OuterStep, plan: RoundPlan, num_workers: float, straggler_speed: float
    ) -> OuterStep:
        """Return the outer step that makes up for the steps which each worker omits."""
        # The workers' learning rates have made up for a part of the omitted steps already, and the
        # stragglers' updates add to a steady update without passing through this step.
        sync_share = math.sqrt(max(0.0, 1 - straggler_speed / num_workers))
        stride = min(self.work.fastest_stride(), num_workers, MAX_SCALED_WORKERS)
        steady_gain = stride / self._policy.learning_rate_factor(num_workers, stride)
        return replace(
            outer_step,
            max_gain=outer_step.max_gain * math.sqrt(min(num_workers, MAX_SCALED_WORKERS)),
            momentum_gain=max(min(1.0, steady_gain), sync_share * steady_gain),
            momentum_rate=choose_split_momentum_rate(outer_step.num_steps),
            noise_cosine=estimate_noise_cosine(num_workers, stride, outer_step.num_steps),
            # With error feedback, an update holds the rounding errors of two rounds.
            steady_cosine=1 / math.sqrt(1 + 2 * NOISE_FRACTION.get(plan.contribution_dtype, 0.0)),
            slope=SPLIT_WORK_SLOPE,
            min_long_row=MIN_LONG_ROW_SPLIT_WORK,
            num_steps=stride * outer_step.num_steps,
        )

    def _relative_speeds(self, workers: Sequence[str]) -> dict[str, float]:
        """Return each worker's recent work as a fraction of the fastest worker's. An unknown speed counts as 1."""
        work = {name: amount for name in workers if (amount := self.work.recent_work(name)) is not None}
        fastest = max(work.values(), default=0.0)
        if fastest == 0 and self._policy.needs_every_update:
            # All have stopped, but only some may have anything left to send.
            work = {name: float(self.work.records[name].max_steps > 0) for name in work}
            fastest = max(work.values(), default=0.0)

        if self._aggregation is not self._policy.aggregation and fastest > 0:
            # The user has not asked for equal weights, so a worker that has run out of data must not dilute the mean.
            return {name: float(work.get(name, fastest) > 0) for name in workers}
        if self._aggregation is Aggregation.EQUAL or fastest == 0 or self.is_starting:
            return dict.fromkeys(workers, 1.0)
        return {name: work.get(name, fastest) / fastest for name in workers}
