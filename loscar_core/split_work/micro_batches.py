"""The positions of a script's micro-batches, the messages that assign them, and a worker's side of the assignment.

In a run that splits a script's work, every worker runs the script's whole loop. It computes the micro-batches that the
server assigns to it, and skips the others.

Positions count *ticks*, of which every optimizer step has `TICKS_PER_STEP`. A step's micro-batches divide its ticks
evenly, so machines with different micro-batch sizes agree on positions. A micro-batch belongs to the worker that holds
its first tick.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice, takewhile

from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.split_work.ranges import merge_ranges, subtract_ranges, total_length

TickRange = tuple[int, int]
"""A half-open range [start, stop) of ticks."""

TICKS_PER_STEP = 1 << 24
MAX_MICRO_BATCHES_PER_STEP = 1 << 12
"""With at most this many micro-batches per step, different fractions of a step are different ticks."""

MAX_HELD_MICRO_BATCHES = 1024
MAX_REPORTED_STEPS = 256
MAX_REPORTED_SETTINGS = 128
MAX_LOOKAHEAD_S = 3600.0
MAX_TICK = 1 << 62

STRIDE_WINDOW = 16
"""Number of recent and of upcoming assignments from which a worker estimates its share of the work."""

MIN_LOOKAHEAD_S = 0.2
MAX_REGULAR_LOOKAHEAD_S = 30.0
"""Bounds of how far ahead a worker knows its micro-batches. A long time hides outages, but a failure affects more."""

LOOKAHEAD_RUN_FRACTION = 0.02
"""The lookahead grows with the run's time, so that a failure or a change of speed affects little of a run.

A late joiner uses the same time. With a shorter lookahead than the others, it would get its work in bursts.
"""

REQUEST_INTERVAL_S = 0.025
"""Seconds between the requests of a loop that waits for micro-batches."""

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


class Uncertainty(IntEnum):
    """Why a ledger's counts are not exact. A higher value leaves at least as much unknown, and replaces a lower one."""

    NONE = 0
    RESTART = 1
    LOST_WORKER = 2
    NOT_COMPARED = 3
    OTHER_BATCHES = 4


@dataclass(frozen=True, slots=True)
class MicroBatchLedger:
    """The run's account of its micro-batches. Workers repeat it in their reports, so that it survives the server.

    Attributes:
        done: The ticks that need no training anymore, as ascending ranges.
        position: All workers that train have passed this tick, so no earlier one is assigned anymore.
        num_trained: Number of different micro-batches that have been trained.
        num_repeated: Number of times that a micro-batch was trained once more.
        lost_ticks: Number of ticks that were never trained, and were added to `done` to keep it short.
        num_dropped: Number of trained micro-batches whose updates did not reach the model.
        uncertainty: The gravest reason why these counts may be wrong.
        num_arrivals: Number of loops that have entered the run.
        num_departures: Number of loops whose departure a server has accounted for. If it is lower at the run's end,
            a worker has vanished while the server was down, and its last ticks in `done` may not be in the model.
    """

    done: tuple[TickRange, ...] = ()
    position: int = 0
    num_trained: int = 0
    num_repeated: int = 0
    lost_ticks: int = 0
    num_dropped: int = 0
    uncertainty: Uncertainty = Uncertainty.NONE
    num_arrivals: int = 0
    num_departures: int = 0

    def __post_init__(self) -> None:
        counts = self.num_trained, self.num_repeated, self.num_dropped, self.num_arrivals, self.num_departures
        if max(self.position, self.lost_ticks, *counts) > MAX_TICK:
            raise MalformedMessageError("the counts of a micro-batch ledger are out of range")

    @property
    def end(self) -> int:
        """The tick after the last one that is done."""
        return self.done[-1][1] if self.done else 0

    def union(self, other: MicroBatchLedger) -> MicroBatchLedger:
        """Return what this ledger and an earlier or later version of it know together."""
        return MicroBatchLedger(
            done=tuple(merge_ranges(self.done + other.done)),
            position=max(self.position, other.position),
            num_trained=max(self.num_trained, other.num_trained),
            num_repeated=max(self.num_repeated, other.num_repeated),
            lost_ticks=max(self.lost_ticks, other.lost_ticks),
            num_dropped=max(self.num_dropped, other.num_dropped),
            uncertainty=max(self.uncertainty, other.uncertainty),
            num_arrivals=max(self.num_arrivals, other.num_arrivals),
            num_departures=max(self.num_departures, other.num_departures),
        )


@dataclass(frozen=True, slots=True)
class StepFingerprint:
    """What a worker's loop has read in one optimizer step, whether it has computed the step or not.

    Attributes:
        digest: A 32-bit hash of the values in the step's first batch, or 0 if they are unknown.
        num_samples: Number of samples in all micro-batches of the step, or 0 if it is unknown.
        order: A 32-bit hash of the indices of the first batch's samples, or 0 if they are unknown.
        dataset_size: Number of samples in the dataset of those indices, or 0.
        learning_rate: The script's highest learning rate, or 0 if it is unknown.
        first_sample: A 32-bit hash of the index of the step's first sample, or 0 if it is unknown. Unlike `order`, it
            does not depend on the size of the micro-batches.
    """

    step: int
    digest: int
    num_micro_batches: int
    num_samples: int
    order: int = 0
    dataset_size: int = 0
    learning_rate: float = 0.0
    first_sample: int = 0


@dataclass(frozen=True, slots=True)
class ScriptSetting:
    """A value that should be equal on all machines, such as an argument of the script or the learning rate.

    Attributes:
        must_match: Whether another value certainly changes the training. An argument, for example, may only be a path.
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
        generation: The run's generation when the loop joined.
        position: The loop has begun all micro-batches before this tick.
        frontier: The `frontier` of the last assignment that the worker has received.
        held: The assigned ticks that the optimizer has not trained yet.
        trained: One range for each micro-batch that the worker has trained, until a reply confirms it.
        ledger: The last ledger that the worker has received, and the ticks at which its loop had no micro-batch.
        compute_s: Seconds that the loop needs for a micro-batch that it computes.
        skip_s: Seconds that the loop needs for a micro-batch that it skips.
        lookahead_s: How many seconds ahead the worker wants to know its assignments; 0 once its loop has ended.
        steps: The steps that have ended since the previous report.
        settings: The script's settings, until the first reply.
        is_interrupted: Whether the loop has ended through an error or a signal, and is sending its last updates.
        next_pause: The tick at which the loop is expected to evaluate or save next, or 0 while it catches up.
        steps_per_group: If above 1, each group of this many steps should go to one worker.
    """

    per_step: int
    total_steps: int = 0
    takes_whole_steps: bool = False
    generation: int = 0
    position: int = 0
    frontier: int = 0
    held: tuple[TickRange, ...] = ()
    trained: tuple[TickRange, ...] = ()
    ledger: MicroBatchLedger = MicroBatchLedger()
    compute_s: float = 0.0
    skip_s: float = 0.0
    lookahead_s: float = 0.0
    steps: tuple[StepFingerprint, ...] = ()
    settings: tuple[ScriptSetting, ...] = ()
    is_interrupted: bool = False
    next_pause: int = 0
    steps_per_group: int = 0

    @property
    def has_ended(self) -> bool:
        return not self.lookahead_s and not self.is_interrupted

    def __post_init__(self) -> None:
        ticks = self.position, self.frontier, self.steps_per_group * TICKS_PER_STEP
        if not 0 < self.per_step <= MAX_MICRO_BATCHES_PER_STEP or max(ticks) > MAX_TICK // 2:
            raise MalformedMessageError("a micro-batch report has counts that are out of range")
        if not all(0 <= seconds <= MAX_LOOKAHEAD_S for seconds in (self.compute_s, self.skip_s, self.lookahead_s)):
            raise MalformedMessageError("a micro-batch report has durations that are out of range")
        if len(self.steps) > MAX_REPORTED_STEPS or len(self.settings) > MAX_REPORTED_SETTINGS:
            raise MalformedMessageError("a micro-batch report has too many steps or settings")


@dataclass(frozen=True, slots=True)
class MicroBatchAssignment:
    """The server's reply to a `MicroBatchReport`. It replaces all earlier replies.

    Attributes:
        frontier: The worker skips the ticks before this one that it does not hold, and waits at this one.
        held: All ticks that the worker has to train, as ascending ranges.
        cells_per_step: Number of equal parts of a step that the server assigns separately.
        largest_share: The fraction of the recent assignments that went to the fastest worker.
        run_position: The position of the main worker's loop, or in its absence that of the furthest loop.
        loop_end: The tick at which the run's training ends, or 0 while the script's loop goes on.
        has_other_values: Whether this loop reads the run's sample indices, but always gets other values for them.
        checkpoint_step: The script's step in the server's newest checkpoint, or 0.
        rate_backoff: How much of their scaled learning rate SGD and RMSprop give up, from 0 for none to 1 for all.
    """

    frontier: int
    held: tuple[TickRange, ...] = ()
    ledger: MicroBatchLedger = MicroBatchLedger()
    cells_per_step: int = 1
    largest_share: float = 1.0
    run_position: int = 0
    loop_end: int = 0
    has_other_values: bool = False
    checkpoint_step: int = 0
    rate_backoff: float = 0.0

    def __post_init__(self) -> None:
        if not (0 < self.largest_share <= 1 <= self.cells_per_step and 0 <= self.rate_backoff <= 1):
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


class Lookahead:
    """Chooses for how many seconds a loop wants to know its micro-batches in advance."""

    def __init__(self) -> None:
        self._min_s = MIN_LOOKAHEAD_S

    def on_late_reply(self, reply_s: float) -> None:
        """Record that the loop has had to wait for a reply that took `reply_s` seconds."""
        self._min_s = min(max(self._min_s, 4 * reply_s), MAX_REGULAR_LOOKAHEAD_S)

    def choose_s(
        self, elapsed_s: float, rtt_s: float, compute_s: float, num_computed: int, prefetch_s: float = 0.0
    ) -> float:
        """Return the lookahead after `num_computed` micro-batches of `compute_s` seconds each.

        Args:
            elapsed_s: Seconds since the start of the run.
            prefetch_s: Seconds by which the script's loader is ahead of its loop.
        """
        regular_s = LOOKAHEAD_RUN_FRACTION * elapsed_s
        network_s = max(self._min_s, 4 * rtt_s)
        slow_start_s = num_computed * compute_s  # The first estimates of the speeds are rough.
        return max(min(max(regular_s, network_s + prefetch_s), slow_start_s, MAX_REGULAR_LOOKAHEAD_S), 2 * compute_s)


class MicroBatchCursor:
    """A worker's side of the assignment. It is not thread-safe.

    Attributes:
        position: The loop has begun all micro-batches before this tick.
        assignment: The latest reply of the server.
        upcoming: The assigned ticks from `position` on.
    """

    def __init__(self) -> None:
        self.position = 0
        self.assignment = MicroBatchAssignment(frontier=0)
        self.upcoming: deque[TickRange] = deque()
        self._ledger = MicroBatchLedger()
        self._begun: list[TickRange] = []  # Computed, but the optimizer has not used their gradients yet.
        self._own_starts: set[int] = set()  # Of the computed micro-batches of the current step.
        self._trained: list[TickRange] = []
        self._num_reported = 0  # Of `_trained`.
        self._recent: deque[TickRange] = deque(maxlen=STRIDE_WINDOW)

    @property
    def stride(self) -> float:
        """The inverse of this worker's share of the micro-batches around its position."""
        ranges = [*self._recent, *islice(self.upcoming, STRIDE_WINDOW)]
        if len(ranges) < 2:
            return 1.0
        return max(1.0, (ranges[-1][0] - ranges[0][0]) / total_length(ranges[:-1]))

    def share_of_step(self, step: int) -> float:
        """Return the fraction of the current step that this worker has yet to compute, or 0 if it is not known."""
        end = (step + 1) * TICKS_PER_STEP
        ranges = takewhile(lambda ticks: ticks[0] < end <= self.assignment.frontier, self.upcoming)
        return sum(min(stop, end) - start for start, stop in ranges) / TICKS_PER_STEP

    def needs_more(self, per_step: int, compute_s: float, lookahead_s: float) -> bool:
        """Return whether the upcoming micro-batches of `compute_s` seconds each fill less than half the lookahead."""
        queued = total_length(self.upcoming) * per_step / TICKS_PER_STEP
        return 2 * queued * compute_s < lookahead_s and 2 * queued < MAX_HELD_MICRO_BATCHES

    def make_report(self, per_step: int) -> MicroBatchReport:
        """Return a report with the loop's position and its work, to which the caller adds the remaining fields."""
        trained = self._trained[:MAX_MICRO_BATCHES_PER_STEP]
        self._num_reported = len(trained)
        return MicroBatchReport(
            per_step=per_step,
            position=self.position,
            frontier=self.assignment.frontier,
            held=tuple(merge_ranges([*self._begun, *self.upcoming])),
            trained=tuple(trained),
            ledger=self._ledger,
        )

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        """Adopt a reply, which may answer an earlier report than the latest."""
        self.assignment = assignment
        self.upcoming = deque(subtract_ranges(assignment.held, [(0, self.position)]))
        self._ledger = self._ledger.union(assignment.ledger)
        reported, unreported = self._trained[: self._num_reported], self._trained[self._num_reported :]
        unconfirmed = {start for start, _ in subtract_ranges(reported, assignment.ledger.done)}
        # A partly confirmed range is one that another worker has trained with smaller micro-batches.
        self._trained = [ticks for ticks in reported if ticks[0] in unconfirmed]
        self._num_reported = len(self._trained)
        self._trained += unreported

    def is_own(self, step: int, index: int, per_step: int) -> bool | None:
        """Return whether the loop's next micro-batch is this worker's, or None if the server has not said so yet."""
        tick = first_tick(step, index % per_step, per_step)
        if index >= per_step:  # The step is longer than expected, so its owners repeat.
            return tick in self._own_starts
        if any(tick < stop for _, stop in takewhile(lambda ticks: ticks[0] <= tick, self.upcoming)):
            return True
        return False if tick < self.assignment.frontier else None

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

    def on_update(self, *, applies: bool) -> None:
        """Record that the optimizer has used the gradients of the begun micro-batches, or has discarded them."""
        if applies:
            self._trained += self._begun
        self._begun = []

    def pass_empty_ticks(self, stop: int) -> None:
        """Move to the tick `stop`, because no micro-batch lies before it. The last step of an epoch may be short."""
        if self.position < stop:
            self._ledger = self._ledger.union(MicroBatchLedger(done=((self.position, stop),)))
            self._advance_to(stop)

    def _advance_to(self, position: int) -> None:
        self.position = max(self.position, position)
        while self.upcoming and self.upcoming[0][0] < self.position:
            _, stop = self.upcoming.popleft()
            if self.position < stop:
                self.upcoming.appendleft((self.position, stop))
