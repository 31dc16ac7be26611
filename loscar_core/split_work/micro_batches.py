"""The positions of a script's micro-batches, the messages that assign them, and a worker's side of the assignment.

In a run that splits a script's work, every worker runs the script's whole loop. It computes the micro-batches that the
server assigns to it, and skips the others.

Positions count *ticks*, of which every optimizer step has `TICKS_PER_STEP`. A step's micro-batches divide its ticks
evenly, so machines with different micro-batch sizes agree on positions. A micro-batch belongs to the worker that holds
its first tick.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from itertools import islice, takewhile

from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.split_work.ranges import MAX_REPORTED_RANGES, merge_ranges, split_ranges, subtract_ranges, total_length
from loscar_core.split_work.rate_decisions import RateDecisions
from loscar_core.split_work.sketches import check_sketches
from loscar_core.units import ceil_div

TickRange = tuple[int, int]
"""A half-open range [start, stop) of ticks."""

TICKS_PER_STEP = 1 << 24
MAX_MICRO_BATCHES_PER_STEP = 1 << 12
"""With at most this many micro-batches per step, different fractions of a step are different ticks."""

MAX_HELD_MICRO_BATCHES = 1024
MAX_REPORTED_STEPS = 256
MAX_REPORTED_SETTINGS = 128
MAX_PROBED_DATASETS = 4
MAX_PASS_S = 3600.0
MAX_TICK = 1 << 62

STRIDE_WINDOW = 16
"""Number of recent and of upcoming assignments from which a worker estimates its share of the work."""

WINDOW_S, MIN_WINDOW_S = 1.0, 0.1
"""Usual and shortest time between two plans of the server, and between two reports of a worker."""

NUM_FIRST_STEPS = 7
"""Every loop loads and reports this number of its first steps, however many it skips afterward."""

AUDIT_INTERVAL_STEPS = 32
"""At this interval, every loop loads a batch for the server to compare, and runs its slow checks."""

MAX_SAMPLED_STEPS = 8
"""Limit of the fingerprints in a regular report. Only the main worker sends all, for comparison with the others."""

MIN_PROBED_BATCHES, MAX_PROBED_BATCHES = 16, 64
"""Size of a `DatasetProbe`. Fewer batches could pass for reproducible by chance."""

NUM_COMPARED_PAUSES = 4
MIN_STEPS_TO_UNKNOWN_PAUSE = 16


def behind_run_error(action: str) -> ConfigError:
    """Return the error for a script that has acted on the evaluations of steps that it has skipped."""
    return ConfigError(
        f"the script {action} while it skipped forward to the run, where each evaluation sees the same model. Put "
        "`if loscar.is_catching_up(): continue` before it acts on an evaluation, and repeat the command with "
        "--run-name and this run's name"
    )


def first_tick(step: int, index: int, per_step: int) -> int:
    """Return the tick at which micro-batch `index` of a step begins, if the step has `per_step` micro-batches."""
    return step * TICKS_PER_STEP + index * TICKS_PER_STEP // per_step


@dataclass(frozen=True, slots=True)
class MicroBatchLedger:
    """The run's account of its micro-batches, as a checkpoint stores it.

    Attributes:
        done: The ticks that need no training anymore, as ascending ranges.
        position: All workers that train have passed this tick, so no earlier one is assigned anymore.
        num_trained: Number of different micro-batches that have been trained.
        num_repeated: Number of times that a micro-batch was trained once more.
        lost_ticks: Number of ticks that were never trained, and were added to `done` to keep it short.
        num_dropped: Number of trained micro-batches whose updates did not reach the model.
        is_estimate: Whether these counts may be wrong, as after a restart or the loss of a worker.
    """

    done: tuple[TickRange, ...] = ()
    position: int = 0
    num_trained: int = 0
    num_repeated: int = 0
    lost_ticks: int = 0
    num_dropped: int = 0
    is_estimate: bool = False

    def __post_init__(self) -> None:
        if max(self.position, self.lost_ticks, self.num_trained, self.num_repeated, self.num_dropped) > MAX_TICK:
            raise MalformedMessageError("the counts of a micro-batch ledger are out of range")


@dataclass(frozen=True, slots=True)
class Watermark:
    """A summary of the ledger's settled part, which a worker hands to a restarted server.

    Attributes:
        tick: Every tick before this one is done or will never be assigned.
        lost_ticks: Number of those ticks that were never trained.
        num_dropped: Number of trained micro-batches whose updates did not reach the model.
    """

    tick: int = 0
    lost_ticks: int = 0
    num_dropped: int = 0

    def __post_init__(self) -> None:
        if max(self.tick, self.lost_ticks, self.num_dropped) > MAX_TICK:
            raise MalformedMessageError("the counts of a watermark are out of range")


@dataclass(frozen=True, slots=True)
class StepFingerprint:
    """What a worker's loop has read in one optimizer step, whether it has computed the step or not.

    Attributes:
        sketch: The sketch of the step's first batch, which is empty in most steps.
        num_micro_batches: Number of the step's micro-batches on all ranks of the worker together.
        num_samples: Number of samples in all micro-batches of the step, or 0 if it is unknown.
        order: A 32-bit hash of the indices of the first batch's samples, or 0 if they are unknown.
        dataset_size: Number of samples in the dataset of those indices, or 0.
        learning_rate: The script's highest learning rate, or 0 if it is unknown.
        first_sample: A 32-bit hash of the index of the step's first sample, or 0 if it is unknown. Unlike `order`, it
            does not depend on the size of the micro-batches.
        input_sketch: The sketch of what the script has made of a data loader's batch and passed to its model. Only a
            loop's first passes have it.
    """

    step: int
    sketch: bytes
    num_micro_batches: int
    num_samples: int
    order: int = 0
    dataset_size: int = 0
    learning_rate: float = 0.0
    first_sample: int = 0
    input_sketch: bytes = b""

    def __post_init__(self) -> None:
        check_sketches(self.sketch, self.input_sketch)


@dataclass(frozen=True, slots=True)
class DatasetProbe:
    """Samples that a loop has loaded from fixed indices with fixed seeds, whatever its own order and batch size.

    Attributes:
        step: The script's step at which the loop has started. A dataset may change as the training advances.
        batches: The sketches of small batches from all parts of the dataset. There are none if the dataset is too slow,
            or if the same index and seed do not always give the same sample.
    """

    step: int
    dataset_size: int
    batches: tuple[bytes, ...] = ()

    def __post_init__(self) -> None:
        check_sketches(*self.batches)
        if len(self.batches) > MAX_PROBED_BATCHES:
            raise MalformedMessageError(f"the probe of a dataset cannot have {len(self.batches)} batches")


@dataclass(frozen=True, slots=True)
class ScriptSetting:
    """A value that should be equal on all machines, such as an argument of the script or the learning rate.

    Attributes:
        must_match: Whether another value certainly changes the training, so that no user can allow it.
        is_argument: Whether it is a command-line argument, whose absence on another machine is a difference too. Other
            settings are absent where a worker cannot determine them.
    """

    name: str
    value: str
    must_match: bool = False
    is_argument: bool = False


@dataclass(frozen=True, slots=True)
class MicroBatchReport:
    """The state of a worker's training loop, which it sends with each heartbeat.

    Attributes:
        per_step: Number of micro-batches in the loop's current steps.
        total_steps: Number of optimizer steps that the script is expected to take, or 0 if it is unknown.
        takes_whole_steps: Whether the loop can only compute or skip all micro-batches of a step together.
        position: The loop has begun all micro-batches before this tick.
        frontier: The `frontier` of the last assignment that the worker has received.
        held: The assigned ticks that the optimizer has not trained yet.
        trained: One range for each micro-batch that the worker has trained, until a receipt confirms it. A new stream
            also repeats the confirmed ones above the watermark.
        num_omitted: Number of micro-batches that the worker has trained before those in `trained`.
        empty: The ticks above the watermark at which the loop had no micro-batch.
        watermark: The `watermark` of the last assignment that the worker has received.
        compute_s: Seconds that the loop needs for a micro-batch that it computes.
        skip_s: Seconds that the loop needs for a micro-batch that it skips.
        num_timed: Number of micro-batches that the loop has timed. While it is 0, `compute_s` is a guess.
        busy_s: Seconds since the loop began its current pass, or 0 while it waits for an assignment.
        num_prefetched: Number of micro-batches by which the script's data loader is ahead of its loop.
        is_early: Whether the loop has reached its assignment's `report_at`, so that it needs the next plan early.
        has_ended: Whether the loop has taken its last step.
        steps: The steps that have ended since the previous report, or a sample of them.
        settings: The script's settings, until the first reply.
        is_interrupted: Whether the loop has ended through an error or a signal, and is sending its last updates.
        next_pause: The tick at which the loop is expected to evaluate or save next, or 0 while it catches up.
        steps_per_group: If above 1, each group of this many steps should go to one worker.
        probes: One for each dataset that the loop's first step reads, until the first reply.
        num_ranks: Number of processes that form the worker, each of which has `per_step` micro-batches in a step.
        samples_per_step: Number of samples in a full step on all ranks together, or 0 if only `steps` show it.
        is_failing: Whether the loop's weights or recent losses are not finite, so that other loops should get its work.
        is_leaving: Whether a signal has asked the loop to stop, so that it only trains the ticks that it holds.
        num_spoiled: Total of the micro-batches that a failing loop with finite weights has computed in vain.
    """

    per_step: int
    total_steps: int = 0
    takes_whole_steps: bool = False
    position: int = 0
    frontier: int = 0
    held: tuple[TickRange, ...] = ()
    trained: tuple[TickRange, ...] = ()
    num_omitted: int = 0
    empty: tuple[TickRange, ...] = ()
    watermark: Watermark = Watermark()
    compute_s: float = 0.0
    skip_s: float = 0.0
    num_timed: int = 0
    busy_s: float = 0.0
    num_prefetched: int = 0
    is_early: bool = False
    has_ended: bool = False
    steps: tuple[StepFingerprint, ...] = ()
    settings: tuple[ScriptSetting, ...] = ()
    is_interrupted: bool = False
    next_pause: int = 0
    steps_per_group: int = 0
    probes: tuple[DatasetProbe, ...] = ()
    num_ranks: int = 1
    samples_per_step: int = 0
    is_failing: bool = False
    is_leaving: bool = False
    num_spoiled: int = 0

    @property
    def wants_work(self) -> bool:
        return not (self.has_ended or self.is_interrupted)

    def __post_init__(self) -> None:
        ticks = self.position, self.frontier, self.next_pause, self.num_omitted, self.steps_per_group * TICKS_PER_STEP
        if not 0 < self.per_step <= MAX_MICRO_BATCHES_PER_STEP or max(ticks) > MAX_TICK // 2:
            raise MalformedMessageError("a micro-batch report has counts that are out of range")
        if not all(0 <= seconds <= MAX_PASS_S for seconds in (self.compute_s, self.skip_s, self.busy_s)):
            raise MalformedMessageError("a micro-batch report has durations that are out of range")
        if len(self.steps) > MAX_REPORTED_STEPS or len(self.settings) > MAX_REPORTED_SETTINGS:
            raise MalformedMessageError("a micro-batch report has too many steps or settings")
        if len(self.probes) > MAX_PROBED_DATASETS:
            raise MalformedMessageError("a micro-batch report has too many probes")


@dataclass(frozen=True, slots=True)
class MicroBatchReceipt:
    """The server's reply to a `MicroBatchReport`.

    Attributes:
        num_trained: Number of the worker's micro-batches that the server has recorded.
        different_tensors: The positions in a batch of the tensors that have had other values than the run's for the
            same sample indices.
        checkpoint_step: The script's step in the server's newest checkpoint, or 0.
    """

    num_trained: int = 0
    different_tensors: tuple[int, ...] = ()
    checkpoint_step: int = 0


@dataclass(frozen=True, slots=True)
class MicroBatchAssignment:
    """A worker's part of the server's latest plan. It replaces all earlier assignments.

    Attributes:
        frontier: The worker skips the ticks before this one that it does not hold, and waits at any other that it
            does not hold. It is lower than before while a tick's owner is in doubt.
        held: All ticks that the worker has yet to begin, as ascending ranges.
        window_s: Seconds between the worker's regular reports.
        report_at: The worker reports at once if its loop gets to this tick before the next assignment arrives.
        watermark: The summary of the settled ticks.
        trained_end: The tick after the last one that any worker has trained.
        cells_per_step: Number of equal parts of a step that the server assigns separately.
        largest_share: The fraction of the recent assignments that went to the fastest worker.
        run_position: The position of the main worker's loop, or in its absence that of the furthest loop.
        loop_end: The tick at which the run's training ends, or 0 while the script's loop goes on.
        rate_backoff: How much of their scaled learning rate SGD and RMSprop give up, from 0 for none to 1 for all.
        rate_decisions: The main worker's, or None if its script makes none or it is not there to make them.
        is_last: Whether no further ticks follow, because the loop is leaving or the run pauses at `frontier`.
        turn, num_turns: The `Turn` in which the worker sends its buckets; 0 turns if it sends all of them.
    """

    frontier: int
    held: tuple[TickRange, ...] = ()
    window_s: float = WINDOW_S
    report_at: int = MAX_TICK
    watermark: Watermark = Watermark()
    trained_end: int = 0
    cells_per_step: int = 1
    largest_share: float = 1.0
    run_position: int = 0
    loop_end: int = 0
    rate_backoff: float = 0.0
    rate_decisions: RateDecisions | None = None
    is_last: bool = False
    turn: int = 0
    num_turns: int = 0

    def __post_init__(self) -> None:
        are_shares_valid = 0 < self.largest_share <= 1 <= self.cells_per_step and 0 <= self.rate_backoff <= 1
        if not (are_shares_valid and self.window_s >= MIN_WINDOW_S):
            raise MalformedMessageError("a micro-batch assignment has values that are out of range")

    @property
    def fastest_stride(self) -> float:
        """Number of the script's steps that pass for each one in which the fastest worker has a micro-batch."""
        return max(1.0, 1 / (self.largest_share * self.cells_per_step))


class PauseForecast:
    """Predicts where a loop pauses next to evaluate or save its model, from where it has paused so far.

    An evaluation must not see the training of later steps, so the other workers do not run far beyond that position.

    Example:
        >>> forecast = PauseForecast()
        >>> forecast.record(50 * TICKS_PER_STEP)
        >>> [forecast.next_after(step * TICKS_PER_STEP) // TICKS_PER_STEP for step in (50, 99, 100)]
        [100, 100, 150]
    """

    def __init__(self) -> None:
        self._last = 0
        self._are_announced = False
        self._intervals: deque[int] = deque(maxlen=NUM_COMPARED_PAUSES)

    def start_at(self, position: int) -> None:
        """Record that the loop begins to train at the tick `position`. A trainer does not pause while it catches up."""
        if not self._intervals:
            self._last = position

    def record(self, position: int, *, is_announced: bool = False) -> None:
        """Record a pause at the tick `position`. Once a trainer announces its pauses, measured ones are ignored."""
        self._are_announced |= is_announced
        if position > self._last and is_announced == self._are_announced:
            self._intervals.append(position - self._last)
            self._last = position

    def next_after(self, position: int) -> int:
        """Return the tick of the first pause after `position`. The loop may be pausing at `position` right now."""
        interval = max(self._intervals, default=0)  # Shorter ones may be due to a busy machine.
        distance = position - self._last
        if distance < interval:
            return self._last + interval
        is_regular = distance == interval > 0
        return position + (distance if is_regular else max(distance, MIN_STEPS_TO_UNKNOWN_PAUSE * TICKS_PER_STEP))


class MicroBatchCursor:
    """A worker's side of the assignment. It is not thread-safe.

    Attributes:
        position: The loop has begun all micro-batches before this tick.
        assignment: The worker's part of the server's latest plan.
        receipt: The server's latest reply to a report.
        is_early: Whether an early report is due.
        is_leaving: Whether the loop wants no further ticks.
        upcoming: The assigned ticks from `position` on.
    """

    def __init__(self) -> None:
        self.position = 0
        self.assignment = MicroBatchAssignment(frontier=0)
        self.upcoming: deque[TickRange] = deque()
        self.receipt = MicroBatchReceipt()
        self._report_at = 0
        self.is_early = False
        self.is_leaving = False
        self._empty: list[TickRange] = []
        self._begun: list[TickRange] = []  # Computed, but the optimizer has not used their gradients yet.
        self._own_starts: set[int] = set()  # Of the computed micro-batches of the current step.
        self._trained: deque[TickRange] = deque()  # Kept until no restarted server would need them.
        self._num_forgotten = 0  # Trained micro-batches before those.
        self._recent: deque[TickRange] = deque(maxlen=STRIDE_WINDOW)

    @property
    def stride(self) -> float:
        """The inverse of this worker's share of the micro-batches around its position."""
        ranges = [*self._recent, *islice(self.upcoming, STRIDE_WINDOW)]
        if len(ranges) < 2:
            return 1.0
        return max(1.0, (ranges[-1][0] - ranges[0][0]) / total_length(ranges[:-1]))

    @property
    def has_trained_all(self) -> bool:
        """Whether the optimizer has trained the ticks of the server's last assignment."""
        return self.assignment.is_last and not (self._begun or self.upcoming)

    def share_of_step(self, step: int) -> float:
        """Return the fraction of the current step that this worker has yet to compute, or 0 if it is not known."""
        end = (step + 1) * TICKS_PER_STEP
        if end > self.assignment.frontier or self.skips_until(end):
            return 0.0
        ranges = takewhile(lambda ticks: ticks[0] < end, self.upcoming)
        return sum(min(stop, end) - start for start, stop in ranges) / TICKS_PER_STEP

    def skips_until(self, tick: int) -> bool:
        """Return whether this worker is known to compute nothing before `tick`."""
        return tick <= self.assignment.frontier and (not self.upcoming or tick <= self.upcoming[0][0])

    def claim_early_report(self) -> bool:
        """Return whether the loop has to report before its next micro-batch. This is true once per assignment."""
        if self.position < self._report_at:
            return False
        self._report_at = MAX_TICK
        self.is_early = True
        return True

    def make_report(self, per_step: int) -> MicroBatchReport:
        """Return a report with the loop's position and its work, to which the caller adds the remaining fields."""
        first = max(0, min(len(self._trained), self.receipt.num_trained - self._num_forgotten))
        is_early, self.is_early = self.is_early, False
        return MicroBatchReport(
            per_step=per_step,
            position=self.position,
            frontier=self.assignment.frontier,
            held=tuple(merge_ranges([*self._begun, *self.upcoming])),
            trained=tuple(islice(self._trained, first, first + MAX_REPORTED_RANGES)),
            num_omitted=self._num_forgotten + first,
            empty=tuple(self._empty[-MAX_REPORTED_RANGES:]),
            watermark=self.assignment.watermark,
            is_early=is_early,
            is_leaving=self.is_leaving,
        )

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        """Adopt an assignment, which may be based on an earlier report than the latest."""
        self.assignment = assignment
        self.upcoming = deque(split_ranges(assignment.held, self.position)[1])
        self._report_at = assignment.report_at
        self._empty = subtract_ranges(self._empty, [(0, assignment.watermark.tick)])
        for _ in range(min(len(self._trained), self.receipt.num_trained - self._num_forgotten)):
            if self._trained[0][1] > assignment.watermark.tick:
                break
            self._trained.popleft()
            self._num_forgotten += 1

    def on_disconnect(self) -> None:
        """Report all micro-batches above the watermark again, because the next stream may reach another server."""
        self.receipt = replace(self.receipt, num_trained=0)

    def is_own(self, step: int, index: int, per_step: int) -> bool | None:
        """Return whether the loop's next micro-batch is this worker's, or None if the server has not said so yet."""
        tick = first_tick(step, index % per_step, per_step)
        if index >= per_step:  # The step is longer than expected, so its owners repeat.
            return tick in self._own_starts
        for start, stop in self.upcoming:
            if tick < start:
                break
            if tick < stop:
                return True
        # A leaving loop has to reach the optimizer step that uses its last micro-batch, whoever gets those in between.
        is_decided = tick < self.assignment.frontier or (self.is_leaving and self.assignment.is_last)
        return False if is_decided else None

    def begin(self, step: int, index: int, per_step: int, *, is_own: bool) -> None:
        """Record that the loop computes or skips its next micro-batch."""
        if index == 0:
            self._own_starts.clear()
        lap, index = divmod(index, per_step)
        start, stop = first_tick(step, index, per_step), first_tick(step, index + 1, per_step)
        if is_own and lap:
            self._begun.append((start, start + lap))  # The server counts ranges, so each needs a distinct one.
        elif is_own:
            self._begun.append((start, stop))
            self._recent.append((start, stop))
            self._own_starts.add(start)
        self._advance_to(stop)

    def begin_next_own(self, stop: int = MAX_TICK, per_step: int = 1) -> bool:
        """Skip to the next assigned micro-batch before the tick `stop` and begin it, or return False if there is none.

        This serves simulated loops, whose steps all have `per_step` micro-batches, and which skip in no time.
        """
        reachable = max(self.position, self.assignment.frontier)
        if self.upcoming and self.upcoming[0][0] < stop and self.upcoming[0][0] <= reachable:
            step, index = divmod(ceil_div(self.upcoming[0][0] * per_step, TICKS_PER_STEP), per_step)
            self.begin(step, index, per_step, is_own=True)
            return True
        self._advance_to(min(self.assignment.frontier, stop))
        return False

    def on_update(self, *, applies: bool) -> None:
        """Record that the optimizer has used the gradients of the begun micro-batches, or has discarded them."""
        if applies:
            self._trained += self._begun
        self._begun = []

    def abandon(self) -> None:
        """Record that the script has left out the micro-batch that this worker has begun last."""
        if self._begun:
            self._empty.append(self._begun.pop())

    def pass_empty_ticks(self, stop: int) -> None:
        """Move to the tick `stop`, because no micro-batch lies before it. The last step of an epoch may be short."""
        if self.position < stop:
            self._empty.append((self.position, stop))
            self._advance_to(stop)

    def _advance_to(self, position: int) -> None:
        self.position = max(self.position, position)
        while self.upcoming and self.upcoming[0][0] < self.position:
            _, stop = self.upcoming.popleft()
            if self.position < stop:
                self.upcoming.appendleft((self.position, stop))
