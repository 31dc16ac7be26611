"""The divergence guard: keeps the updates of a diverging worker out of the global model.

An update is an outlier if it is far larger than the update of a typical other worker, and also either far larger than
the worker's own recent updates or larger than any difference in step counts could explain. A change that affects all
workers, such as a restart of the learning rate schedule, is therefore no outlier.

A worker with an outlier is quarantined. Its contributions are acknowledged but have no weight. Because a worker
subtracts what it has sent from its model, this resets the worker to the global model within one sweep (the rounds
that cover every parameter once). The quarantine ends after a sweep without outliers. If the outliers continue, the
worker has diverged and is disconnected.

The guard protects against accidents. It is no defense against a worker that deliberately stays below the limit.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from loscar_core.server.aggregation.step_tracker import WorkerStepTracker

MIN_HISTORY_STEPS = 32
"""A worker's history counts only after this many steps, because early updates grow quickly."""

MIN_OBSERVATIONS_PER_TENSOR = 2
"""The history must also have seen every tensor twice, because the size of updates differs from tensor to tensor."""

MIN_COMPARED_VALUES = 32
"""The size of a smaller bucket is too random to serve as the only evidence against another worker."""

GROWTH_STEPS, DECAY_STEPS = 64, 50
"""A worker's usual size can double in `GROWTH_STEPS` steps, and halves in `DECAY_STEPS` steps. Growth is limited so
that an exponential divergence cannot raise its own limit."""

MIN_FRACTION_OF_PEAK_UPDATE_SIZE = 0.25
"""The usual size never falls below this fraction of its peak, so a return to an earlier learning rate is no outlier."""

PEER_UPDATE_SIZE_TOLERANCE = 3.0
"""Extra factor for a worker whose updates have always been larger than the others', which its data may explain."""

LOSS_TOLERANCE = 0.1
"""Relative difference up to which two workers' training losses count as equal."""

MAX_STEP_RATIO = 100.0
"""Largest allowance for having taken more steps than another worker. It bounds the effect of a false step count."""

MIN_QUARANTINE_STEPS = 8
MAX_QUARANTINE_STEPS, MAX_QUARANTINE_SWEEPS = 300, 4.0
"""A worker that still sends outliers after both of these limits has diverged."""


@dataclass(slots=True)
class WorkerQuarantine:
    """State of a worker whose updates are discarded because it has sent an outlier.

    `steps` counts its optimizer steps and `sweeps` the sweeps since the first outlier.
    """

    steps: int = 0
    sweeps: float = 0.0
    last_outlier_steps: int = 0
    last_outlier_sweeps: float = 0.0

    @property
    def has_recovered(self) -> bool:
        """Whether a sweep and several steps have passed since the worker's last outlier."""
        enough_steps = self.steps - self.last_outlier_steps >= MIN_QUARANTINE_STEPS
        return enough_steps and self.sweeps - self.last_outlier_sweeps >= 1

    @property
    def has_diverged(self) -> bool:
        """Whether the worker has kept sending outliers for so long that it must be disconnected."""
        return self.last_outlier_steps >= MAX_QUARANTINE_STEPS and self.last_outlier_sweeps >= MAX_QUARANTINE_SWEEPS


@dataclass(slots=True)
class _SizeHistory:
    """Sizes of one worker's accepted updates.

    Attributes:
        total_steps: The worker's step count at its last update.
        update_steps: Steps in its last update. It falls slowly, because the error-feedback residual of a long update
            is sent with the following ones.
        usual: Largest recent root mean square of a bucket, divided by √`update_steps`.
        peak: Highest value of `usual` so far.
        steps: Number of steps that the history covers.
        coverage: How often the history has seen each tensor.
        marks: `usual` and `steps` at the last two times that `coverage` reached a whole number.
    """

    total_steps: int
    update_steps: float = 1.0
    usual: float = 0.0
    peak: float = 0.0
    steps: int = 0
    coverage: float = 0.0
    marks: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=2))

    @property
    def is_established(self) -> bool:
        return self.steps >= MIN_HISTORY_STEPS and self.coverage >= MIN_OBSERVATIONS_PER_TENSOR

    @property
    def expected_size(self) -> float:
        """Root mean square of a usual update. Noise dominates updates, so they grow with the root of their steps."""
        return self.usual * math.sqrt(self.update_steps)

    def record(self, size: float, new_steps: int, coverage: float, *, confirmed: bool) -> None:
        """Add an accepted update. It is `confirmed` if other workers' updates are about as large."""
        observed = size / math.sqrt(self.update_steps)
        self.steps += new_steps
        # Growth and decay refer to whole passes over the tensors, because only some tensors have the largest updates.
        if self.is_established and not confirmed:
            earlier_size, earlier_steps = self.marks[0]
            observed = min(observed, earlier_size * 2 ** min(8.0, (self.steps - earlier_steps) / GROWTH_STEPS))
        decayed = self.usual * 0.5 ** min(new_steps / DECAY_STEPS, coverage / 2)
        self.usual = max(observed, decayed, MIN_FRACTION_OF_PEAK_UPDATE_SIZE * self.peak)
        self.peak = max(self.peak, self.usual)
        if int(self.coverage + coverage) > int(self.coverage):
            self.marks.append((self.usual, self.steps))
        self.coverage += coverage


class DivergenceGuard:
    """Detects workers that send outliers, and quarantines them.

    Args:
        factor: How many times larger than usual an outlier is. Infinity disables the guard.
        merge_precision: Relative error with which workers merge an average.

    Attributes:
        quarantined: State of the quarantined workers, by name.
        notices: Log lines that the server has not emitted yet.
    """

    def __init__(self, factor: float, work: WorkerStepTracker, merge_precision: float) -> None:
        self.quarantined: dict[str, WorkerQuarantine] = {}
        self.notices: list[str] = []
        self._factor = factor
        self._work = work
        self._merge_precision = merge_precision
        self._histories: dict[str, _SizeHistory] = {}

    def retain_workers(self, names: Collection[str]) -> None:
        """Forget all workers except the named ones."""
        self._histories = {name: self._histories[name] for name in names if name in self._histories}
        self.quarantined = {name: state for name, state in self.quarantined.items() if name in self._histories}

    def check_update_sizes(
        self,
        rms_by_worker: Mapping[str, float],
        workers: Collection[str],
        num_values: int,
        fraction: float,
        coverage: float,
    ) -> None:
        """Compare the sizes of the workers' updates for one bucket with their usual sizes, and quarantine outliers.

        Args:
            rms_by_worker: Root mean square of each update that is not zero, by worker name.
            workers: Names of all workers that take part in the run.
            fraction: Fraction of the model that the bucket covers.
            coverage: Fraction of the model's tensors of which the bucket contains values.
        """
        new_steps = {name: self._advance(name, fraction) for name in rms_by_worker}
        trusted = {name for name in workers if name not in self.quarantined}
        peers = sorted(
            (max(history.expected_size, rms_by_worker.get(name, 0.0)), name)
            for name in trusted
            if (history := self._histories.get(name)) is not None and (history.is_established or name in rms_by_worker)
        )
        ranks = {name: rank for rank, (_, name) in enumerate(peers)}
        for name, size in rms_by_worker.items():
            history = self._histories[name]
            own_size = history.expected_size if history.is_established else math.inf
            peer_size, max_explained = self._compare(name, _median_without(peers, ranks.get(name)), num_values)
            reference = max(peer_size, min(own_size, max_explained))
            is_alone = trusted == {name}  # There is nobody to protect, and nothing to compare with.
            # The limit is lower in quarantine, because later updates carry the quantization error of an outlier.
            factor = math.sqrt(self._factor) if name in self.quarantined else self._factor
            is_outlier = not is_alone and size > factor * reference
            if is_outlier or name in self.quarantined:
                self._update_quarantine(name, new_steps[name], fraction, size / reference if is_outlier else None)
            else:
                history.record(size, new_steps[name], coverage, confirmed=is_alone or size <= 2 * peer_size)

    def _advance(self, name: str, fraction: float) -> int:
        """Take over the worker's latest step counts, and return the number of steps since its previous update."""
        record = self._work.records.get(name)
        total_steps, update_steps = (0, 0) if record is None else (record.total_steps, record.update_steps)
        history = self._histories.setdefault(name, _SizeHistory(total_steps))
        new_steps = max(0, total_steps - history.total_steps)
        history.total_steps = total_steps
        history.update_steps = max(1.0, update_steps, history.update_steps * 0.5**fraction)
        return new_steps

    def _compare(self, name: str, peer: tuple[float, str] | None, num_values: int) -> tuple[float, float]:
        """Return the size of another worker's update scaled to this worker's steps, and the largest plausible size.

        `peer` is the update size and the name of a typical other worker, or None if there is no other worker.
        """
        if peer is None:
            return 0.0, math.inf
        size, peer_name = peer
        own, other = self._histories[name], self._histories[peer_name]
        step_ratio = min(MAX_STEP_RATIO, own.update_steps / other.update_steps)
        comparable = size * math.sqrt(max(0.1, step_ratio))
        is_weak_evidence = not other.is_established and num_values < MIN_COMPARED_VALUES
        # A peer without progress of its own returns the rounding errors of the accepted updates that it has merged.
        is_weak_evidence |= size < self._merge_precision * own.expected_size
        if is_weak_evidence or other.total_steps == 0 < own.total_steps or self._learns_as_well(name, peer_name):
            return comparable, math.inf
        # A worker that has taken fewer steps in total may still be warming up its learning rate.
        age_ratio = min(MAX_STEP_RATIO, own.total_steps / max(1, other.total_steps))
        return comparable, max(size, comparable) * PEER_UPDATE_SIZE_TOLERANCE * max(1.0, age_ratio)

    def _learns_as_well(self, name: str, peer_name: str) -> bool:
        """Return whether the worker's reported loss is not clearly higher than the peer's.

        Sizes alone cannot tell whether one worker's learning rate is far too high or the other's is far too low.
        """
        own, other = self._work.records.get(name), self._work.records.get(peer_name)
        if own is None or other is None or own.loss is None or other.loss is None:
            return False
        return own.loss <= other.loss + LOSS_TOLERANCE * abs(other.loss)

    def _update_quarantine(self, name: str, new_steps: int, fraction: float, outlier_ratio: float | None) -> None:
        """Start, extend or end a worker's quarantine.

        `outlier_ratio` is the latest update's size relative to the usual size, or None if its size is normal.
        """
        state = self.quarantined.get(name)
        if state is None:
            self.quarantined[name] = WorkerQuarantine()
            self.notices.append(
                f"worker {name} sent an update {outlier_ratio:.3g} times as large as usual and may be diverging; "
                "its updates are discarded, which resets it to the global model"
            )
            return
        state.steps += new_steps
        state.sweeps += fraction
        if outlier_ratio is not None:
            state.last_outlier_steps = state.steps
            state.last_outlier_sweeps = state.sweeps
        elif state.has_recovered:
            del self.quarantined[name]
            self.notices.append(f"worker {name} has recovered; its updates are used again")


def _median_without(ordered: list[tuple[float, str]], rank: int | None) -> tuple[float, str] | None:
    """Return the upper median of a sorted list without the entry at `rank`, or None if no other entry exists."""
    count = len(ordered) - (rank is not None)
    if count == 0:
        return None
    middle = count // 2
    return ordered[middle + (rank is not None and rank <= middle)]
