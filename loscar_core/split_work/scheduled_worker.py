"""What the server knows about a worker's loop, and what it predicts from that."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from loscar_core.split_work.micro_batches import (
    MAX_HELD_MICRO_BATCHES,
    MAX_REPORTED_SETTINGS,
    MAX_REPORTED_STEPS,
    MAX_TICK,
    NUM_FIRST_STEPS,
    TICKS_PER_STEP,
    DatasetProbe,
    MicroBatchReport,
    ScriptSetting,
    StepFingerprint,
    TickRange,
)
from loscar_core.split_work.ranges import find_offset, subtract_merged_ranges, subtract_ranges, total_length
from loscar_core.split_work.script_comparison import AUGMENTATION_SETTING, NO_AUGMENTATION
from loscar_core.split_work.sketches import find_different_tensors
from loscar_core.split_work.window_planner import SLOW_PASS_FACTOR, LoopForecast

MIN_COMPUTE_COST_FRACTION = 0.1
"""Lower bound of the extra time for computing a micro-batch instead of skipping it, as a fraction of the total."""

HUNG_LOOP_S = 3600.0
"""A loop that stands still for this long is not evaluating anymore, so the run goes on as if it had left."""

MAX_UNTIMED_MICRO_BATCHES, SLOW_START_FACTOR = 2, 6
"""The first estimates of a speed are rough, so a queue holds 2 micro-batches at first, and 6n² after n timed ones."""

FAST_PASS_FACTOR = 1.5
"""A loop may be this many times as fast as it has reported."""

MAX_STALL_S = 0.5
"""A pass that takes this much longer than a slow one has stalled."""

MIN_PASS_S = 1e-6
MAX_COMPARED_STEPS = 1024


class _Milestone(NamedTuple):
    """The run's position at a server time, and the number of micro-batches that a worker had begun by then."""

    position: int = 0
    reached_s: float = 0.0
    num_begun: float = 0.0


@dataclass(slots=True)
class DataEvidence:
    """What the comparisons with the reference loop have shown about a worker's data.

    Attributes:
        has_equal_probes: Whether the probes of its datasets were the run's, or None if they could not be compared.
        has_compared_values: Whether both loops have had a sketch of the same batch.
        different_tensors: The positions in a batch of the tensors that have differed for the same sample indices.
        different_step: The first step whose values have differed without a known cause, or None.
        augmented_step: The first step whose values have differed where the worker augments them at random, or None.
    """

    has_equal_probes: bool | None = None
    has_compared_values: bool = False
    different_tensors: set[int] = field(default_factory=set)
    different_step: int | None = None
    augmented_step: int | None = None

    def compare_values(self, own: StepFingerprint, other: StepFingerprint, *, is_augmented: bool) -> bool:
        """Compare the sketches of a step in which both loops should have read the same batch. Return if they match."""
        self.has_compared_values = True
        different = find_different_tensors(own.sketch, other.sketch)
        has_indices = own.order and other.order
        if has_indices:
            self.different_tensors |= different

        if different and has_indices and is_augmented:
            # The worker either finds random augmentation in these very tensors, or leaves.
            self.augmented_step = own.step if self.augmented_step is None else self.augmented_step
        elif different or find_different_tensors(own.input_sketch, other.input_sketch):
            self.different_step = own.step if self.different_step is None else self.different_step
        return not different


@dataclass(slots=True, eq=False)
class ScheduledWorker:
    """What the server knows about one worker's loop.

    Attributes:
        begun: The ticks that the loop has begun to compute, and whose gradients its optimizer has not used yet.
        queue: The assigned ticks that the loop had not begun at its latest report.
        given_up: The ticks that have moved from its queue to a loop that has not confirmed them yet.
        frontier: The frontier of the latest plan that it was sent, even if its loop had to stop earlier.
        advanced_s: Server time at which the loop's position last changed.
        disconnected_s: Server time at which the worker lost its connection, or None while it is connected.
        has_received_work: Whether the worker has ever held ticks.
        is_excluded: Whether it gets only the ticks that no other worker can take, as behind a very slow link.
        had_rare_averages: Whether the averages have ever been too rare for its model, which excludes it for good.
        is_on_hold: Whether it gets nothing, because the main worker has yet to report the loop to compare it with.
        difference: Why it gets nothing although it has been compared, or an empty string.
        steps: The loop's recent steps, by their number.
        settings: The script's settings, by name.
        probes: Samples of the script's datasets.
        are_settings_checked: Whether the settings and the probes have been compared with the run's.
        compared_script: The settings of the script with which this one was last compared, and their difference.
        has_equal_batches: Whether all of its compared batches were the run's, or None if none could be compared.
        num_trained: Number of micro-batches that the worker has reported as trained.
        num_unsent: Estimated number of those that no round had collected when it lost its connection.
        unreported: The ticks that it had trained and sent by then, but not reported.
        own_steps: Number of updates that its optimizer has applied, including those under a previous server.
        rtt_s: The usual round-trip time of its reports.
        milestone: A position of the run that the loop has yet to reach.
        lag_s: Seconds by which the loop is known to follow the run, apart from computing its own micro-batches.
    """

    name: str
    report: MicroBatchReport
    reported_s: float
    advanced_s: float
    begun: list[TickRange] = field(default_factory=list)
    queue: list[TickRange] = field(default_factory=list)
    given_up: list[TickRange] = field(default_factory=list)
    frontier: int = 0
    disconnected_s: float | None = None
    has_received_work: bool = False
    is_excluded: bool = False
    had_rare_averages: bool = False
    is_on_hold: bool = False
    difference: str = ""
    steps: dict[int, StepFingerprint] = field(default_factory=dict)
    settings: dict[str, ScriptSetting] = field(default_factory=dict)
    probes: tuple[DatasetProbe, ...] = ()
    data: DataEvidence = field(default_factory=DataEvidence)
    are_settings_checked: bool = False
    compared_script: tuple[dict[str, ScriptSetting], str | None] | None = None
    has_equal_batches: bool | None = None
    num_trained: int = 0
    num_unsent: int = 0
    unreported: list[TickRange] = field(default_factory=list)
    own_steps: int = 0
    rtt_s: float = 0.0
    milestone: _Milestone = field(default_factory=_Milestone)
    lag_s: float = 0.0

    @property
    def has_trained(self) -> bool:
        """Whether the worker has trained a micro-batch, so that it no longer skips forward to the others."""
        return self.num_trained + self.own_steps > 0

    @property
    def is_kept_idle(self) -> bool:
        """Whether the worker gets no work, because it is not known to do the run's training."""
        return self.is_on_hold or bool(self.difference)

    @property
    def is_augmented(self) -> bool:
        """Whether the same sample of its dataset may have other values each time."""
        setting = self.settings.get(AUGMENTATION_SETTING)
        return setting is None or setting.value != NO_AUGMENTATION

    @property
    def status(self) -> tuple[bool, ...]:
        """The facts whose change calls for a new plan."""
        report = self.report
        reported = report.has_ended, report.is_interrupted, report.is_failing, report.is_leaving
        return self.disconnected_s is None, self.is_stalled, *reported

    def is_running(self, now: float) -> bool:
        """Return whether the loop is connected, and has neither ended nor hung."""
        return self.disconnected_s is None and self.report.wants_work and now - self.advanced_s < HUNG_LOOP_S

    @property
    def is_at_work(self) -> bool:
        """Whether the loop has trained or holds ticks, and has not announced its end."""
        return self.report.wants_work and (self.has_trained or bool(self.report.held))

    @property
    def planned_position(self) -> int:
        """The loop's position, without the unassigned ticks that it skips while it leaves."""
        return min(self.report.position, self.report.frontier) if self.report.is_leaving else self.report.position

    @property
    def is_stalled(self) -> bool:
        """Whether the loop's current pass takes far longer than usual, as it does if the script evaluates."""
        return self.report.busy_s > MAX_STALL_S + SLOW_PASS_FACTOR * self.report.compute_s

    @property
    def held(self) -> list[TickRange]:
        """The ticks that are assigned to the worker and not done."""
        return self.begun + self.queue

    def release(self, ticks: Sequence[TickRange] = ((0, MAX_TICK),)) -> None:
        """Take some ticks from the worker, or by default all of them. The ranges must be ascending."""
        self.begun = subtract_merged_ranges(self.begun, ticks)
        self.queue = subtract_merged_ranges(self.queue, ticks)

    def record_unreported(self, sent_steps: int) -> None:
        """Conclude which held ticks the model has, from the script's steps that the worker's updates have covered."""
        # The loop may have skipped an earlier tick before it heard that the tick was its own.
        unconfirmed = subtract_ranges([(0, self.report.frontier)], self.report.held)
        self.unreported = subtract_ranges(self.held, [*unconfirmed, (sent_steps * TICKS_PER_STEP, MAX_TICK)])

    @property
    def tick_s(self) -> float:
        """Seconds that the loop needs to compute one tick, which are never 0."""
        return self.count_micro_batches(1) * max(MIN_PASS_S, self.report.compute_s)

    def forecast(self, now: float, window_s: float) -> LoopForecast:
        """Predict the loop's course from its latest report and its queue."""
        report, queued = self.report, total_length(self.queue)
        skip_s = self.count_micro_batches(1) * report.skip_s
        compute_s = max(self.tick_s, skip_s + MIN_COMPUTE_COST_FRACTION * self.tick_s)
        is_computing = bool(self.begun) and self.begun[-1][1] == report.position
        work_s = is_computing * max(0.0, report.compute_s - report.busy_s) + queued * (compute_s - skip_s)

        # A loop that has stalled or missed a report is assumed to stand still, so its full queue gets no further work.
        age_s = 0.0 if self.is_stalled else min(now - self.reported_s, window_s) + self.rtt_s / 2
        max_queued = min(
            MAX_HELD_MICRO_BATCHES, max(MAX_UNTIMED_MICRO_BATCHES, SLOW_START_FACTOR * report.num_timed**2)
        )
        capacity = max_queued / self.count_micro_batches(1) - queued
        return LoopForecast(report.position, work_s - age_s, compute_s, skip_s, capacity, self.cells_per_step)

    def find_reserve(self, reserve_s: float) -> int:
        """Return the tick from which the loop's queue lasts `reserve_s` seconds, but at least its middle."""
        queued = total_length(self.queue)
        skipping_s = (
            self.count_micro_batches(max(0, self.frontier - self.report.position - queued)) * self.report.skip_s
        )
        fraction = reserve_s / max(2 * reserve_s, queued * self.tick_s + skipping_s)
        return find_offset(self.queue, (1 - fraction) * queued, default=MAX_TICK)

    def find_reach(self, now: float) -> int:
        """Return a tick that the loop has hardly passed by the time that an assignment sent now arrives."""
        duration_s = FAST_PASS_FACTOR * (now - self.reported_s + self.rtt_s) + self.report.compute_s
        return find_offset(self.queue, duration_s / self.tick_s, default=max(self.frontier, self.report.position))

    def measure_lag(self, run_position: int, now: float) -> None:
        """Update `lag_s` from the report just received."""
        num_begun = self.num_trained + self.count_micro_batches(total_length(self.begun))
        position, reached_s, num_begun_before = self.milestone
        delay_s = now - reached_s - (num_begun - num_begun_before) * self.report.compute_s
        if self.report.position < min(position, run_position):
            self.lag_s = max(self.lag_s, delay_s)
        else:
            self.lag_s = min(self.lag_s, delay_s) if self.report.position < run_position else 0.0
            self.milestone = _Milestone(run_position, now, num_begun)

    def compute_s_for(self, ticks: int) -> float:
        return self.count_micro_batches(ticks) * self.report.compute_s

    def record_script(self, report: MicroBatchReport) -> None:
        self.settings = self.settings or {setting.name: setting for setting in report.settings}
        self.probes = self.probes or report.probes
        self.steps |= {fingerprint.step: fingerprint for fingerprint in report.steps}
        # The first steps stay, because a fast loop that joins late may have no other step in common with this one.
        for step in list(islice(self.steps, NUM_FIRST_STEPS, max(0, len(self.steps) - MAX_COMPARED_STEPS))):
            del self.steps[step]

    def compare_batches(self, reference: ScheduledWorker, steps: Iterable[int]) -> None:
        """Update `has_equal_batches` and `data` with the given steps, as far as both loops have reported them."""
        for step in sorted(self.steps.keys() & steps & reference.steps.keys()):
            own, other = self.steps[step], reference.steps[step]
            if own.dataset_size != other.dataset_size:
                continue  # One of the fingerprints describes the last batch of an evaluation.
            has_indices = own.order and other.order
            if own.num_micro_batches != other.num_micro_batches or (has_indices and own.order != other.order):
                # Ranks divide a step in their own way, but its first sample and its size still identify it.
                has_ranks = max(self.report.num_ranks, reference.report.num_ranks) > 1
                if has_ranks and not (own.first_sample and other.first_sample):
                    continue  # A loader that reads ahead has loaded nothing for the last step of an epoch.
                is_same_step = (own.first_sample, own.num_samples) == (other.first_sample, other.num_samples)
                self.has_equal_batches = has_ranks and is_same_step and self.has_equal_batches is not False
                continue
            has_values = own.sketch and other.sketch
            has_equal_values = has_values and self.data.compare_values(own, other, is_augmented=self.is_augmented)
            if (has_indices or has_values) and self.has_equal_batches is not False:
                self.has_equal_batches = bool(has_indices or has_equal_values)

    def describe_script(self) -> MicroBatchReport:
        settings = tuple(self.settings.values())[:MAX_REPORTED_SETTINGS]
        steps = tuple(self.steps.values())[-MAX_REPORTED_STEPS:]
        return MicroBatchReport(
            self.report.per_step,
            self.report.total_steps,
            steps=steps,
            settings=settings,
            probes=self.probes,
            num_ranks=self.report.num_ranks,
            samples_per_step=self.report.samples_per_step,
        )

    @property
    def cells_per_step(self) -> int:
        """Number of equal parts of a step that the loop can compute or skip separately."""
        return 1 if self.report.takes_whole_steps else self.report.per_step

    def count_micro_batches(self, ticks: int) -> float:
        return ticks * self.report.per_step / TICKS_PER_STEP
