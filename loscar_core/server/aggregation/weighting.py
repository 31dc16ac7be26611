"""Chooses the weights of the contributions to a bucket, from the workers' recent work and the divergence guard.

Synchronous rounds, final rounds and the asynchronous rounds of stragglers all get their weights here.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.divergence_guard import DivergenceGuard, Verdict
from loscar_core.server.aggregation.outer_step import MatrixIndex, OuterStep
from loscar_core.server.aggregation.step_tracker import WorkerStepTracker
from loscar_core.server.aggregation.update_rule import EXTRAPOLATION_EXPONENT, UPDATE_NORM_EXPONENT, BucketWeights

MIN_RELATIVE_WORKER_SPEED = 0.01
"""Lowest relative speed of a worker that sends an update. It bounds the effect of another worker's false step count."""

BATCH_SIZE_AGREEMENT = 0.3, 0.45
"""Batch sizes cease to count while the mean cosine between the updates rises from the first value to the second.

Updates that agree are not limited by gradient noise. The batches then exceed the critical batch size, above which only
more steps bring more progress (McCandlish et al., arXiv 1812.06162).
"""


class ContributionWeighting:
    """Computes each worker's weight in the average from its recent speed, and gives diverging workers no weight.

    Args:
        divergence_factor: How many times larger than usual an update must be to need a trial.
    """

    def __init__(self, config: RunConfig, divergence_factor: float, layout: Layout) -> None:
        self.aggregation = config.aggregation_rule
        self.work = WorkerStepTracker()
        self.guard = DivergenceGuard(divergence_factor, self.work.is_idle)
        self._num_parameters = layout.num_parameters
        self._seed = config.seed
        self._splits_work = config.split_work
        self._agreement = 0.0  # Moving average over about two sweeps.
        self._batch_size_exponent = 1.0
        self._matrices = None if config.setting_without_outer_step else MatrixIndex(layout)

    def on_round_opened(self, plan: RoundPlan, names: Sequence[str]) -> None:
        """Advance to a new round, and forget all workers except the named ones."""
        self.work.on_round_opened(plan.count / self._num_parameters, names)
        self.guard.retain_workers(names)

    def on_round_committed(self, plan: RoundPlan, agreements: Sequence[float]) -> None:
        """Record the mean cosine between the workers' updates in each bucket that has one."""
        if agreements:
            rate = plan.count / self._num_parameters / 2
            self._agreement += rate * (sum(agreements) / len(agreements) - self._agreement)
            self._batch_size_exponent = float(np.interp(self._agreement, BATCH_SIZE_AGREEMENT, (1, 0)))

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
    ) -> BucketWeights:
        """Check the workers' updates for one bucket for divergence, and return their weights in the average.

        Args:
            workers: Names of all workers that count in the round, including stragglers and recently absent workers.
                A worker that only the previous server knew has an empty name.
            rms_by_worker: Root mean square of each contribution by worker name, in slot order; 0 if it has no values.

        Returns:
            The weights of the contributions that the guard does not defer.
        """
        if not bucket.is_buffer:
            selected = bucket.size * plan.count / self._num_parameters if plan.is_top_k else bucket.size
            updates = {name: size * self.work.stale_update_discount(name) for name, size in rms_by_worker.items()}
            fraction = selected / self._num_parameters
            # A scattered selection samples all tensors in every round.
            coverage = fraction if plan.selection is SelectionKind.RANGE else selected / plan.count
            self.guard.check_updates(updates, len(workers), fraction, coverage, is_last=plan.kind.ends_training)
        verdict = self.guard.verdict
        suspects = {name for name in workers if verdict(name) is not Verdict.ACCEPT}
        rms_by_worker = {name: size for name, size in rms_by_worker.items() if verdict(name) is not Verdict.DEFER}
        trusted = [name for name in workers if name not in suspects]
        if self.aggregation is Aggregation.MEAN:
            return BucketWeights(tuple(float(name not in suspects) for name in rms_by_worker), max(1, len(trusted)))

        speeds = self._relative_speeds(trusted)
        for name, size in rms_by_worker.items():
            if size > 0 and name in speeds:
                speeds[name] = max(speeds[name], MIN_RELATIVE_WORKER_SPEED)
        sharing = trusted
        if self.aggregation is Aggregation.ADAPTIVE and not plan.kind.is_async:
            # Stale updates are worth less than fresh ones, so reserving weight for stragglers would slow down learning.
            sharing = [name for name in trusted if name not in stragglers]
        num_working = sum(speeds[name] > 0 for name in trusted)
        leader = max(speeds, key=speeds.__getitem__, default="")
        is_alone = self._splits_work and num_working < 2  # A script's own training stays as its author has tuned it.
        return BucketWeights(
            scales=tuple(0.0 if name in suspects else self._scale(name, leader) for name in rms_by_worker),
            total_weight=max(1.0, sum(speeds[name] ** UPDATE_NORM_EXPONENT for name in sharing)),
            speeds=tuple(speeds.get(name, 0.0) for name in rms_by_worker),
            min_weight=0.0 if plan.kind.is_async else 1 / max(1, num_working),
            # Other kinds of rounds only collect what is left, and top-k updates disagree by construction.
            extrapolation_exponent=EXTRAPOLATION_EXPONENT
            if plan.kind is RoundKind.TRAIN and not plan.is_top_k
            else 0.0,
            outer_step=None if is_alone else self._plan_outer_step(plan, bucket, rms_by_worker.keys() - suspects),
        )

    def _scale(self, name: str, leader: str) -> float:
        """Return the factor for a worker's update, given the worker that does the most work."""
        scale = self.work.stale_update_discount(name)
        if self.aggregation is Aggregation.ADAPTIVE and not self._splits_work:
            # The noise of a step grows with the inverse square root of its batch size.
            ratio = self._step_worth(name) / self._step_worth(leader)
            scale *= math.sqrt(min(1.0, max(MIN_RELATIVE_WORKER_SPEED, ratio)))
        return scale

    def _step_worth(self, name: str) -> float:
        """Return the work in one of the worker's steps, as far as more samples make a step better."""
        size = self.work.step_size(name)
        return size if self._splits_work else math.pow(size, self._batch_size_exponent)

    def _plan_outer_step(self, plan: RoundPlan, bucket: Bucket, contributors: Collection[str]) -> OuterStep | None:
        """Return the outer step for a bucket. Final rounds have none, because no training could correct its errors."""
        if self._matrices is None or bucket.is_buffer or not plan.kind.is_regular:
            return None
        if any(map(self.work.is_late, contributors)):  # It may hold most of the run's training, so it would overshoot.
            return None
        selected = plan.indexer(self._seed, self._num_parameters)
        assert isinstance(selected, slice)
        matrices = self._matrices.within(selected.start + bucket.start, selected.start + bucket.stop)
        records = self.work.records
        steps = max((records[name].update_steps for name in contributors if name in records), default=0)
        sweeps = (plan.round - 1) * plan.count / self._num_parameters
        return OuterStep.after(steps, sweeps, matrices) if matrices else None

    def _relative_speeds(self, workers: Sequence[str]) -> dict[str, float]:
        """Return each worker's recent work as a fraction of the fastest worker's. An unknown speed counts as 1."""
        steps = {name: self.work.recent_steps(name) for name in workers}
        work = {name: count * self._step_worth(name) for name, count in steps.items() if count is not None}
        fastest = max(work.values(), default=0.0)
        if self.aggregation is Aggregation.EQUAL or fastest == 0:
            return dict.fromkeys(workers, 1.0)
        return {name: work.get(name, fastest) / fastest for name in workers}
