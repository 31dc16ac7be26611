"""Assigns the micro-batches of a training script to workers, and accounts for each of them.

The server gives each micro-batch to the worker that can start it first (list scheduling). The assignments are therefore
interleaved in proportion to the workers' speeds, and all loops stay at about the same position. They are made ahead of
time, so that no worker waits for the network.

A tick is free if it is neither done nor held. The ticks of a worker that leaves become free again, and go to a worker
whose loop has not passed them. A loop cannot go back, so the remaining ones are never trained.

The main worker's loop sets the pace and the end. A loop that falls behind it, or falls silent, loses the ticks that
another loop can still take. While the main worker evaluates, the others train on up to its next evaluation.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain, pairwise, takewhile
from typing import NamedTuple

from loscar_core.split_work.micro_batches import (
    MAX_HELD_MICRO_BATCHES,
    MAX_REPORTED_SETTINGS,
    MAX_REPORTED_STEPS,
    MAX_TICK,
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchLedger,
    MicroBatchReport,
    ScriptSetting,
    StepFingerprint,
    TickRange,
    Uncertainty,
    first_tick,
)
from loscar_core.split_work.ranges import (
    MAX_REPORTED_RANGES,
    find_gaps,
    merge_ranges,
    subtract_merged_ranges,
    subtract_ranges,
    total_length,
)

MIN_COMPUTE_COST_FRACTION = 0.1
"""Lower bound of the extra time for computing a micro-batch instead of skipping it, as a fraction of the total."""

MAX_HELD_LOOKAHEADS = 2.0
"""A worker holds work for at most this multiple of its own lookahead, however far the other workers look ahead."""

SHARE_WINDOW = 64
"""Number of recent assignments from which the workers' shares are estimated."""

MAX_OLD_GAPS = 256
"""Number of untrained ranges that the ledger remembers, in case a disconnected worker has trained them after all."""

MAX_HARMLESS_UNTRAINED_FRACTION = 0.02
"""Fraction of untrained micro-batches above which a run is incomplete. Every worker that leaves takes a few with it."""

SLOW_PASS_FACTOR = 2.0
"""A micro-batch may take this multiple of its usual time before its loop counts as delayed."""

MAX_LAG_S = 1.0
"""A loop that follows the main worker's by more than this and a slow micro-batch gets no work until it catches up."""

MIN_COMPLETED_FRACTION = 0.95
"""Only the main worker can end a run before this fraction of its expected steps, which may be an estimate."""

HUNG_LOOP_S = 3600.0
"""A loop that stands still for this long is not evaluating anymore, so the run goes on as if it had left."""

RECONNECT_WINDOW_S = 30.0
"""The workers return to a restarted server within this time of each other, because their backoff is shorter."""

MAX_COMPARED_STEPS = 1024
FORGET_WORKER_AFTER_S = 600.0

UNCERTAINTY_REASONS = {
    Uncertainty.RESTART: "the run was restarted",
    Uncertainty.LOST_WORKER: "a worker has not delivered its last work",
    Uncertainty.NOT_COMPARED: "the workers' batches could not be compared",
    Uncertainty.OTHER_BATCHES: "the workers have read different batches",
}


class MicroBatchCounts(NamedTuple):
    """The account of a run. With any `uncertainty`, `repeated` is unknown, and the other numbers are estimates."""

    trained: int
    repeated: int = 0
    never_trained: int = 0
    uncertainty: Uncertainty = Uncertainty.NONE

    @property
    def known(self) -> dict[str, int]:
        """The numbers that may be shown, by name. An uncertain 0 would read as a guarantee."""
        numbers = {"trained": self.trained}
        if not self.uncertainty:
            numbers["repeated"] = self.repeated
        if self.never_trained or self.uncertainty <= Uncertainty.RESTART:
            numbers["never_trained"] = self.never_trained
        return numbers

    @property
    def note(self) -> str:
        """A sentence that says what is unknown and why, or an empty string if the counts are exact."""
        if not self.uncertainty:
            return ""
        outcome = "trained twice" if self.uncertainty is Uncertainty.RESTART else "trained twice or missed"
        return f"It is unknown how many samples were {outcome}, because {UNCERTAINTY_REASONS[self.uncertainty]}."

    @property
    def is_incomplete(self) -> bool:
        return self.never_trained > MAX_HARMLESS_UNTRAINED_FRACTION * self.trained


class _Milestone(NamedTuple):
    """The run's position at a server time, and the number of micro-batches that a worker had begun by then."""

    position: int = 0
    reached_s: float = 0.0
    num_begun: float = 0.0


@dataclass(slots=True)
class ScheduledWorker:
    """What the server knows about one worker's loop.

    Attributes:
        held: The ticks that are assigned to the worker and not done.
        advanced_s: Server time at which the loop's position last changed.
        disconnected_s: Server time at which the worker lost its connection, or None while it is connected.
        has_trained: Whether the worker has trained a micro-batch, so that it no longer skips forward to the others.
        has_received_work: Whether the worker has ever held ticks.
        is_account_open: Whether the ledger counts the loop's arrival, but not its departure.
        is_excluded: Whether it gets only the ticks that no other worker can take, as behind a very slow link.
        steps: The loop's recent steps, by their number.
        settings: The script's settings, by name.
        are_settings_checked: Whether the settings have been compared with the run's.
        comparison: The worst result of comparing its batches with the run's, or None without any result.
        num_trained: Number of micro-batches that the worker has reported as trained.
        num_unsent: Estimated number of those that no round had collected when it lost its connection.
        own_steps: Number of updates that its optimizer has applied, including those under a previous server.
        milestone: A position of the run that the loop has yet to reach.
        lag_s: Seconds by which the loop is known to follow the run, apart from computing its own micro-batches.
    """

    name: str
    report: MicroBatchReport
    reported_s: float
    advanced_s: float
    held: list[TickRange] = field(default_factory=list)
    disconnected_s: float | None = None
    has_trained: bool = False
    has_received_work: bool = False
    is_account_open: bool = False
    is_excluded: bool = False
    steps: dict[int, StepFingerprint] = field(default_factory=dict)
    settings: dict[str, ScriptSetting] = field(default_factory=dict)
    are_settings_checked: bool = False
    comparison: Uncertainty | None = None
    num_trained: int = 0
    num_unsent: int = 0
    own_steps: int = 0
    milestone: _Milestone = field(default_factory=_Milestone)
    lag_s: float = 0.0

    def is_running(self, now: float) -> bool:
        """Return whether the loop is connected, and has neither ended nor hung."""
        return self.disconnected_s is None and self.report.lookahead_s > 0 and now - self.advanced_s < HUNG_LOOP_S

    @property
    def is_at_work(self) -> bool:
        """Whether the loop has trained or holds ticks, and has not announced its end."""
        return self.report.lookahead_s > 0 and (self.has_trained or bool(self.report.held))

    @property
    def first_undecided_tick(self) -> int:
        """The first tick for which the loop does not know yet whether to compute or to skip it."""
        return max(self.report.position, self.report.frontier)

    def measure_lag(self, run_position: int, now: float) -> None:
        """Update `lag_s` from the report just received."""
        begun = subtract_ranges(self.report.held, [(self.report.position, MAX_TICK)])
        num_begun = self.num_trained + self.count_micro_batches(total_length(begun))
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
        self.steps |= {fingerprint.step: fingerprint for fingerprint in report.steps}
        for step in list(self.steps)[:-MAX_COMPARED_STEPS]:
            del self.steps[step]

    def compare_batches(self, reference: ScheduledWorker, steps: Iterable[int]) -> None:
        """Update `comparison` with the given steps, as far as both loops have reported them."""
        for step in self.steps.keys() & steps & reference.steps.keys():
            own, other = self.steps[step], reference.steps[step]
            if own.dataset_size != other.dataset_size:
                continue  # One of the fingerprints describes the last batch of an evaluation.
            hashes = (own.order, other.order) if own.order and other.order else (own.digest, other.digest)
            if own.num_micro_batches != other.num_micro_batches:
                result = Uncertainty.NOT_COMPARED
            elif all(hashes):
                result = Uncertainty.NONE if hashes[0] == hashes[1] else Uncertainty.OTHER_BATCHES
            else:
                continue
            self.comparison = max(result, self.comparison or Uncertainty.NONE)

    def describe_script(self) -> MicroBatchReport:
        settings = tuple(self.settings.values())[:MAX_REPORTED_SETTINGS]
        steps = tuple(self.steps.values())[-MAX_REPORTED_STEPS:]
        return MicroBatchReport(self.report.per_step, self.report.total_steps, steps=steps, settings=settings)

    @property
    def cells_per_step(self) -> int:
        """Number of equal parts of a step that the loop can compute or skip separately."""
        return 1 if self.report.takes_whole_steps else self.report.per_step

    def count_micro_batches(self, ticks: int) -> float:
        return ticks * self.report.per_step / TICKS_PER_STEP


class _Candidate:
    """A worker during one extension of the schedule. Every tick compares all candidates, so they cache their values.

    Attributes:
        num_queued: Number of its micro-batches that it has not begun.
        has_room: Whether it may receive more of them.
    """

    def __init__(self, incarnation: bytes, worker: ScheduledWorker) -> None:
        report = worker.report
        self.incarnation = incarnation
        self.worker = worker
        self.position = report.position
        self.num_queued = 0.0
        self._skip_s_per_tick = worker.count_micro_batches(1) * report.skip_s
        self._extra_s = max(report.compute_s - report.skip_s, MIN_COMPUTE_COST_FRACTION * report.compute_s)
        begun = takewhile(lambda ticks: ticks[0] < report.position, worker.held)
        begun_ticks = sum(min(stop, report.position) - start for start, stop in begun)
        self.enqueue(worker.count_micro_batches(total_length(worker.held) - begun_ticks))

    def enqueue(self, num_micro_batches: float) -> None:
        report = self.worker.report
        self.num_queued += num_micro_batches
        is_short = self.num_queued * report.compute_s < MAX_HELD_LOOKAHEADS * report.lookahead_s
        self.has_room = is_short and self.num_queued < MAX_HELD_MICRO_BATCHES
        self._free_s = self.worker.reported_s + self.num_queued * self._extra_s

    def start_time_s(self, tick: int) -> float:
        """Return the time at which the worker's loop would reach `tick`."""
        return self._free_s + (tick - self.position) * self._skip_s_per_tick

    def would_be_overtaken(self, tick: int, horizon_s: float) -> bool:
        """Return whether `tick` lies beyond this loop's next evaluation, which it does not reach by `horizon_s`."""
        is_near = self.has_room and self.start_time_s(tick) <= horizon_s
        return self.worker.report.position < self.worker.report.next_pause <= tick and not is_near


def _next_boundary(tick: int, per_step: int) -> int:
    """Return the first tick after `tick` at which one of `per_step` equal parts of a step begins."""
    step, offset = divmod(tick, TICKS_PER_STEP)
    return first_tick(step, math.ceil((offset + 1) * per_step / TICKS_PER_STEP), per_step)


class MicroBatchScheduler:
    """The server's side of the assignment.

    Args:
        heartbeat_s: Seconds between a worker's regular reports. A disconnected worker keeps its ticks for that long,
            and a worker that has been silent for twice as long receives no further ticks.
        ledger: The ledger from a checkpoint, if the run is resumed.
        script: The description of the script from that checkpoint.

    Attributes:
        workers: The workers by incarnation, in the order of their first reports.
        reference: The loop with which the others are compared. Its worker may have left.
        main: The latest process of the main worker, or None if none has reported to this server.
        expected_steps: The known or estimated number of the script's steps, or 0.
        ended_worker: The worker whose loop has ended the run's training, or None.
        loop_ended_s: Server time at which that became known.

    Example:
        >>> scheduler = MicroBatchScheduler(heartbeat_s=2.0)
        >>> scheduler.record(b"a", "a", MicroBatchReport(per_step=4, compute_s=1.0, lookahead_s=2.0), now=0.0)
        >>> [(start / TICKS_PER_STEP, stop / TICKS_PER_STEP) for start, stop in scheduler.assign(b"a", now=0.0).held]
        [(0.0, 0.75)]
    """

    def __init__(
        self,
        heartbeat_s: float,
        ledger: MicroBatchLedger = MicroBatchLedger(),
        script: MicroBatchReport | None = None,
    ) -> None:
        self.reference: ScheduledWorker | None = None
        if script is not None:
            self.reference = ScheduledWorker("", script, 0.0, 0.0, disconnected_s=0.0)
            self.reference.record_script(script)
        self.main: ScheduledWorker | None = None
        self.expected_steps = 0
        self.ended_worker: ScheduledWorker | None = None
        self.loop_ended_s = math.inf
        self.ledger = ledger
        self.workers: dict[bytes, ScheduledWorker] = {}
        self._heartbeat_s = heartbeat_s
        self._last_report = MicroBatchReport(per_step=script.per_step if script else 1)
        self._frontier = 0  # This server has made or adopted no assignment from this tick on.
        self._inherited_frontier = 0  # A previous server has assigned the ticks before this one.
        self._inherited_s = -math.inf
        self._inherited_ledger = ledger  # What previous servers have counted. Late workers may add to it.
        self._num_arrivals = self._num_departures = 0  # At this server.
        self._recent: deque[tuple[bytes, int]] = deque(maxlen=SHARE_WINDOW)  # The worker and size of each assignment.

    @property
    def loop_end(self) -> int:
        """The tick at which the run's training ends, or 0 while the script's loop goes on."""
        return 0 if self.ended_worker is None else self.ended_worker.report.position

    def _run_position(self, now: float) -> int:
        """Return the position of the main worker's loop, or that of the furthest loop while the main one is away."""
        if self.main is not None and self.main.has_trained and self.main.is_running(now):
            return self.main.report.position
        return max((w.report.position for w in self.workers.values() if w.disconnected_s is None), default=0)

    def has_given_up(self, worker: ScheduledWorker) -> bool:
        """Return whether a loop has ended early for a reason of its own machine, such as a time limit."""
        is_early = worker.report.position < MIN_COMPLETED_FRACTION * self.expected_steps * TICKS_PER_STEP
        return worker.report.has_ended and is_early and worker is not self.main and not self.loop_end

    def _find_ended_worker(self, now: float) -> ScheduledWorker | None:
        """Return the main worker if its loop has ended, or in its absence a worker that has taken the last step."""
        if self.main is not None and self.main.report.has_ended:
            return self.main
        ended = (worker for worker in self.workers.values() if worker.report.has_ended)
        furthest = max(ended, key=lambda worker: worker.report.position, default=None)
        if furthest is None or self.has_given_up(furthest):
            return None
        is_complete = 0 < self.expected_steps * TICKS_PER_STEP <= furthest.report.position

        def may_go_further(worker: ScheduledWorker) -> bool:
            if worker is self.main:
                return worker.has_trained or not is_complete
            is_relevant = self.expected_steps > 0 or (worker.has_trained and not self._is_lagging(worker))
            return worker.report.position > furthest.report.position or (is_relevant and not is_complete)

        return None if any(w.is_running(now) and may_go_further(w) for w in self.workers.values()) else furthest

    def estimate_pass_s(self, worker: ScheduledWorker) -> float:
        """Return the usual seconds of a worker's micro-batch. A new worker may not have measured them yet."""
        return max(worker.report.compute_s, (self.main or worker).report.compute_s)

    def estimate_saved_s(self, worker: ScheduledWorker) -> float:
        """Return the seconds that the loop which has ended the run would have needed for a worker's micro-batches."""
        assert self.ended_worker is not None
        trained = max(worker.num_trained, worker.own_steps) * TICKS_PER_STEP // worker.report.per_step
        held = total_length(subtract_ranges(worker.held, [(self.loop_end, MAX_TICK)]))
        return self.ended_worker.compute_s_for(trained + held)

    def _is_lagging(self, worker: ScheduledWorker) -> bool:
        return worker is not self.main and worker.lag_s > MAX_LAG_S + SLOW_PASS_FACTOR * self.estimate_pass_s(worker)

    def _is_silent(self, worker: ScheduledWorker, now: float) -> bool:
        return now - worker.reported_s > 2 * self._heartbeat_s

    def add_uncertainty(self, uncertainty: Uncertainty) -> None:
        self.ledger = replace(self.ledger, uncertainty=max(self.ledger.uncertainty, uncertainty))

    def close_account(self, worker: ScheduledWorker, *, is_complete: bool) -> None:
        """Account for a worker that reports nothing more. `is_complete` says that the model has its last update."""
        if worker.has_trained and worker.comparison is None:
            self.add_uncertainty(Uncertainty.NOT_COMPARED)
        if is_complete:
            worker.num_unsent = 0
        elif worker.disconnected_s is not None and worker.is_at_work:
            self.add_uncertainty(Uncertainty.LOST_WORKER)
        self.drop_unsent(worker)
        self._count_loop(worker, is_present=False)

    def _count_loop(self, worker: ScheduledWorker, *, is_present: bool) -> None:
        """Add a loop's arrival or departure to the ledger, unless the ledger already counts it."""
        self._num_arrivals += is_present and not worker.is_account_open
        self._num_departures += worker.is_account_open and not is_present
        worker.is_account_open = is_present
        self.ledger = replace(
            self.ledger,
            num_arrivals=min(MAX_TICK, self._inherited_ledger.num_arrivals + self._num_arrivals),
            num_departures=min(MAX_TICK, self._inherited_ledger.num_departures + self._num_departures),
        )

    def drop(self, num_micro_batches: float) -> None:
        """Record that the updates of trained micro-batches did not reach the model."""
        num_dropped = min(self.ledger.num_trained, self.ledger.num_dropped + round(num_micro_batches))
        self.ledger = replace(self.ledger, num_dropped=num_dropped)

    @property
    def total_steps(self) -> int:
        """The number of steps that the script is known to take, or 0."""
        return self._last_report.total_steps

    @property
    def trained_steps(self) -> float:
        """The script's steps that have been trained, without repetitions."""
        return (total_length(self.ledger.done) - self.ledger.lost_ticks) / TICKS_PER_STEP

    @property
    def counts(self) -> MicroBatchCounts:
        """The account up to the last trained micro-batch, or up to the end of the loop if a script has reached it."""
        ledger = self.ledger
        untrained_ticks = (
            total_length(subtract_ranges([(0, self.loop_end or ledger.end)], ledger.done)) + ledger.lost_ticks
        )
        per_step = self._last_report.per_step
        never_trained = max(round(untrained_ticks * per_step / TICKS_PER_STEP), min(untrained_ticks, 1))
        return MicroBatchCounts(
            max(0, ledger.num_trained - ledger.num_dropped),
            ledger.num_repeated,
            never_trained + ledger.num_dropped,
            ledger.uncertainty,
        )

    @property
    def cells_per_step(self) -> int:
        """Number of equal parts of a step that begin and end at a micro-batch in every connected loop."""
        return math.gcd(*(w.cells_per_step for w in self.workers.values() if w.disconnected_s is None)) or 1

    @property
    def final_ledger(self) -> MicroBatchLedger:
        """The ledger of a finished run, which ends with the loop even if its last micro-batches were never trained."""
        if not self.loop_end:
            return self.ledger
        whole = ((0, self.loop_end),)
        lost_ticks = self.ledger.lost_ticks + total_length(subtract_ranges(whole, self.ledger.done))
        return replace(
            self.ledger,
            done=whole,
            position=min(self.ledger.position, self.loop_end),
            lost_ticks=min(MAX_TICK, lost_ticks),
        )

    def ledger_at(self, steps: int) -> MicroBatchLedger:
        """Return the ledger of a model that contains `steps` of the script's steps, whatever was trained since."""
        ledger, stop = self.ledger, steps * TICKS_PER_STEP
        is_alone = len(self.workers) == 1
        if is_alone and any(worker.is_account_open for worker in self.workers.values()):
            # The model has all of this worker's steps up to `stop`, so the worker may vanish without a loss.
            ledger = replace(ledger, num_arrivals=ledger.num_arrivals - 1)
        unreported = [(ledger.end, stop)] if is_alone and ledger.end < stop else []
        done = subtract_ranges(merge_ranges([*ledger.done, *unreported]), [(stop, MAX_TICK)])
        per_step = self._last_report.per_step
        num_undone = round((total_length(ledger.done) - total_length(done)) * per_step / TICKS_PER_STEP)
        num_trained = max(0, ledger.num_trained - num_undone)
        return replace(ledger, done=tuple(done), position=min(ledger.position, stop), num_trained=num_trained)

    def shares(self) -> dict[bytes, float]:
        """Return each connected worker's fraction of the recent assignments, by incarnation."""
        ticks: Counter[bytes] = Counter()
        for incarnation, size in self._recent:
            worker = self.workers.get(incarnation)
            if worker is not None and worker.disconnected_s is None:
                ticks[incarnation] += size
        return {incarnation: size / ticks.total() for incarnation, size in ticks.items()}

    def record(
        self,
        incarnation: bytes,
        name: str,
        report: MicroBatchReport,
        now: float,
        *,
        is_main: bool = False,
        own_steps: int = 0,
    ) -> None:
        """Record a worker's position and what it has trained. `ScheduledWorker` describes `own_steps`."""
        worker = self.workers.get(incarnation)
        is_returning = worker is None or worker.disconnected_s is not None
        if worker is None:
            worker = self.workers[incarnation] = ScheduledWorker(name, replace(report, trained=()), now, now)
            self._adopt_counts(report.ledger)
            self._inherited_ledger = self._inherited_ledger.union(report.ledger)
            worker.is_account_open = report.ledger.num_arrivals > 0
            if report.frontier:  # A previous server has assigned work to it.
                self.add_uncertainty(Uncertainty.RESTART)

        # Count the micro-batches that are new in this report.
        already_counted = set(worker.report.trained)
        worker.num_trained += len(set(report.trained) - already_counted)
        done_before = self.ledger.done
        self._count(report, already_counted)
        # No two workers hold the same tick, so the others are affected only by ticks that this one did not hold.
        affects_others = subtract_ranges(subtract_merged_ranges(self.ledger.done, done_before), worker.held)

        # Update what is known about the worker.
        if report.position != worker.report.position:
            worker.advanced_s = now
        worker.report = self._last_report = report
        worker.reported_s = now
        worker.disconnected_s = None
        worker.num_unsent = 0
        worker.own_steps = own_steps
        worker.has_trained |= bool(report.trained or own_steps)
        worker.record_script(report)
        if is_returning:
            self._adopt_assignments(worker, now)
            self._count_loop(worker, is_present=True)

        # The loop may have passed ticks before their assignment arrived.
        passed = subtract_ranges([(0, report.position)], report.held)
        worker.held = subtract_ranges(worker.held, passed)
        if not report.lookahead_s:
            worker.held = []

        if is_main:
            self.main = worker
        worker.measure_lag(self._run_position(now), now)
        if not self.loop_end:
            self.ended_worker = self._find_ended_worker(now)
            self.loop_ended_s = now

        # Finished work is no longer assigned to anyone.
        affected = self.workers.values() if affects_others else [worker]
        for other in affected:
            other.held = subtract_merged_ranges(other.held, self.ledger.done)

        if now < self._inherited_s + RECONNECT_WINDOW_S:
            return  # A loop that has not returned yet may be further behind.
        # No tick before this position is assigned again, so it must not pass the first ticks of a new worker.
        connected = (w for w in self.workers.values() if w.disconnected_s is None)
        positions = (w.report.position for w in connected if w.has_trained or w.has_received_work)
        self.ledger = replace(self.ledger, position=max(self.ledger.position, min(positions, default=0)))

    def _adopt_counts(self, reported: MicroBatchLedger) -> None:
        """Add the trained micro-batches that only a previous server has counted."""
        if not subtract_ranges(self.ledger.done, reported.done):
            return  # The reported ledger contains this one, so its own count is exact.
        new_ticks = total_length(subtract_ranges(reported.done, self.ledger.done))
        num_new = round(reported.num_trained * new_ticks / max(1, total_length(reported.done)))
        self.ledger = replace(self.ledger, num_trained=min(MAX_TICK, self.ledger.num_trained + num_new))

    def _count(self, report: MicroBatchReport, already_counted: set[TickRange]) -> None:
        """Add the report's micro-batches to the ledger. A worker repeats them until a reply has reached it."""
        ledger = self.ledger.union(report.ledger)
        trained = [ticks for ticks in report.trained if ticks not in already_counted]
        num_new = len(subtract_merged_ranges([(start, start + 1) for start, _ in trained], ledger.done))
        done = merge_ranges([*ledger.done, *trained])
        gaps = [(before[1], after[0]) for before, after in pairwise(done)]
        num_old = sum(stop <= ledger.position for _, stop in gaps)
        forgotten = gaps[: max(0, num_old - MAX_OLD_GAPS, len(done) - MAX_REPORTED_RANGES // 2)]
        self.ledger = replace(
            ledger,
            done=tuple(merge_ranges(done + forgotten)),
            num_trained=min(MAX_TICK, ledger.num_trained + num_new),
            num_repeated=min(MAX_TICK, ledger.num_repeated + len(trained) - num_new),
            lost_ticks=min(MAX_TICK, ledger.lost_ticks + total_length(forgotten)),
        )

    def _adopt_assignments(self, worker: ScheduledWorker, now: float) -> None:
        """Let a worker keep the ticks that it got before an interruption, unless another worker has them by now."""
        report = worker.report
        taken = [ticks for other in self.workers.values() if other is not worker for ticks in other.held]
        worker.held = merge_ranges([*worker.held, *subtract_ranges(report.held, taken)])
        worker.has_received_work |= bool(worker.held)
        if report.frontier > self._frontier:
            # A previous server has assigned the ticks in between, and their workers have probably not returned yet.
            self._frontier = self._inherited_frontier = report.frontier
            self._inherited_s = now

    def assign(self, incarnation: bytes, now: float) -> MicroBatchAssignment:
        """Extend the schedule as far as a worker has asked in the report just recorded, and return its assignment."""
        worker = self.workers[incarnation]
        if worker.report.lookahead_s and not (worker.is_excluded or self._is_lagging(worker)):
            self._release_delayed_ticks(worker.report.position, now)
        frontier = self._assign_free_ticks(worker, now) if worker.report.lookahead_s else worker.report.position
        self._frontier = max(self._frontier, frontier)
        largest_share = max(self.shares().values(), default=1.0)
        held = tuple(worker.held[:MAX_REPORTED_RANGES])
        assignment = MicroBatchAssignment(frontier, held, self.ledger, self.cells_per_step, largest_share)
        run_position = self._run_position(now)
        if self.has_given_up(worker) and not (self.main is not None and self.main.is_running(now)):
            run_position = worker.report.position + TICKS_PER_STEP  # The worker leaves, and the run waits for others.
        return replace(assignment, run_position=run_position, loop_end=self.loop_end)

    def _release_delayed_ticks(self, position: int, now: float) -> None:
        """Free the ticks from `position` on that lagging or silent workers hold, before another loop skips them."""
        for worker in self.workers.values():
            if self._is_lagging(worker) or self._is_silent(worker, now):
                worker.held = subtract_ranges(worker.held, [(max(position, worker.report.position), MAX_TICK)])

    def _assign_free_ticks(self, requester: ScheduledWorker, now: float) -> int:
        """Assign the ticks that a loop reaches within the requester's lookahead, and return its next free tick."""
        candidates = [
            _Candidate(key, w)
            for key, w in self.workers.items()
            if w.disconnected_s is None and w.report.lookahead_s and not self._is_silent(w, now)
        ]
        punctual = {c.incarnation for c in candidates if not self._is_lagging(c.worker)}
        main = next((c for c in candidates if c.worker is self.main and c.worker.is_running(now)), None)
        cells_per_step = self.cells_per_step
        group_ticks = requester.report.steps_per_group * TICKS_PER_STEP
        earliest = max(self.ledger.position, min(candidate.worker.report.position for candidate in candidates))
        unavailable = list(chain(self.ledger.done, *(worker.held for worker in self.workers.values())))
        if now < self._inherited_s + 2 * self._heartbeat_s:
            # A tick that no worker has claimed may belong to one that is about to return. But its assignment may also
            # have been lost with the previous server, so the requester waits there instead of skipping it.
            unclaimed = subtract_ranges([(0, self._inherited_frontier)], [(0, earliest), *unavailable])
            if ahead := subtract_ranges(unclaimed, [(0, requester.first_undecided_tick)]):
                return ahead[0][0]
            if main is not None and unclaimed and main.worker.first_undecided_tick < unclaimed[-1][1]:
                return requester.first_undecided_tick  # The main worker's evaluations must not see later steps.
            unavailable.append((0, self._inherited_frontier))
        horizon_s = now + requester.report.lookahead_s
        furthest = max(candidate.position for candidate in candidates)
        # With more cells left than this, not even the slowest worker would finish its cell late.
        step_times_s = [time_s for c in candidates if (time_s := c.worker.compute_s_for(TICKS_PER_STEP))]
        num_critical_cells = (
            SLOW_PASS_FACTOR * max(step_times_s, default=0) * sum(1 / time_s for time_s in step_times_s)
        )

        @cache
        def find_able(tick: int) -> list[_Candidate]:
            able = [candidate for candidate in candidates if candidate.position <= tick]
            able = [candidate for candidate in able if not candidate.worker.is_excluded] or able
            return [candidate for candidate in able if candidate.incarnation in punctual] or able

        for gap_start, gap_stop in find_gaps(unavailable, earliest, MAX_TICK):
            start = gap_start
            while start < gap_stop:
                stop = min(gap_stop, _next_boundary(start, cells_per_step))
                if group_ticks > TICKS_PER_STEP:
                    stop = min(gap_stop, (start // group_ticks + 1) * group_ticks)
                able = find_able(min(start, furthest))
                if 0 < self.expected_steps * TICKS_PER_STEP - start < num_critical_cells * (stop - start):
                    able = self._without_late_finishers(able, start, stop)
                if main is not None and main.would_be_overtaken(start, horizon_s):
                    able = [main]
                chosen = _choose(_prefer_fitting(able, start, stop, cells_per_step), start, horizon_s)
                if chosen is None and start == requester.report.position:
                    # Its loop waits at these ticks, so its queue of later ones would never get shorter.
                    chosen = next((candidate for candidate in able if candidate.worker is requester), None)
                if chosen is not None:
                    self._grant(chosen, start, stop)
                elif start >= requester.report.position:
                    return start
                else:  # Only a loop that is further behind can take these ticks, when it asks for more.
                    stop = requester.report.position
                start = stop
        return MAX_TICK // 2

    def _without_late_finishers(self, able: list[_Candidate], start: int, stop: int) -> list[_Candidate]:
        """Leave out the slow workers that would still compute the ticks [start, stop) when the others have ended."""
        num_left = (self.expected_steps * TICKS_PER_STEP - start) / (stop - start)
        durations_s = [candidate.worker.compute_s_for(stop - start) for candidate in able]
        if num_left <= 0 or min(durations_s, default=0.0) <= 0:
            return able
        left_s = num_left / sum(1 / duration_s for duration_s in durations_s)
        limit_s = max(left_s / SLOW_PASS_FACTOR, SLOW_PASS_FACTOR * min(durations_s))
        return [candidate for candidate, duration_s in zip(able, durations_s, strict=True) if duration_s <= limit_s]

    def _grant(self, candidate: _Candidate, start: int, stop: int) -> None:
        worker = candidate.worker
        worker.has_received_work = True
        first_affected = max(0, bisect_left(worker.held, (start, stop)) - 1)
        worker.held[first_affected:] = merge_ranges([*worker.held[first_affected:], (start, stop)])
        candidate.enqueue(max(1.0, round(worker.count_micro_batches(stop - start))))
        self._recent.append((candidate.incarnation, stop - start))

    def on_leave(self, incarnation: bytes, now: float, num_unsent: int = 0, *, may_return: bool) -> None:
        """Stop assigning ticks to a worker. `release_departed` frees those that it holds."""
        worker = self.workers.get(incarnation)
        if worker is None:
            return
        may_return &= not worker.report.is_interrupted
        worker.disconnected_s = now if may_return else now - self._heartbeat_s
        worker.num_unsent = num_unsent
        if not (may_return or worker.is_at_work):  # Otherwise the next server must learn that work may be missing.
            self._count_loop(worker, is_present=False)
        # Without other workers, the run resumes from its checkpoint, and trains these micro-batches again.
        if not may_return and any(other.disconnected_s is None for other in self.workers.values()):
            self.drop_unsent(worker)

    def drop_unsent(self, worker: ScheduledWorker) -> None:
        self.drop(worker.num_unsent)
        worker.num_unsent = 0

    def release_departed(self, now: float) -> list[tuple[str, int]]:
        """Free the ticks of workers that have not returned, and return their names and numbers of micro-batches."""
        released = []
        for incarnation, worker in list(self.workers.items()):
            if worker.disconnected_s is None or worker.disconnected_s > now - self._heartbeat_s:
                continue
            if worker.held:
                released.append((worker.name, math.ceil(worker.count_micro_batches(total_length(worker.held)) - 0.01)))
                worker.held = []
            if now - worker.disconnected_s > FORGET_WORKER_AFTER_S:
                self.close_account(self.workers.pop(incarnation), is_complete=False)
        return released

    def has_work_left(self, worker: ScheduledWorker) -> bool:
        """Return whether a worker holds a micro-batch before `loop_end`, or can still take one that is free."""
        taken = [ticks for other in self.workers.values() for ticks in other.held]
        ahead = [(max(self.ledger.position, worker.report.position), self.loop_end)]
        can_take_more = worker.report.lookahead_s > 0 and worker.has_trained and not worker.is_excluded
        free = subtract_ranges(ahead, [*self.ledger.done, *taken]) if can_take_more else []
        return bool(free or subtract_ranges(worker.held, [(self.loop_end, MAX_TICK)]))


def _prefer_fitting(able: list[_Candidate], start: int, stop: int, common_cells_per_step: int) -> list[_Candidate]:
    """Return the workers for which the ticks [start, stop) are whole micro-batches, or all if there are none."""

    def fits(cells_per_step: int) -> bool:
        return all(_next_boundary(tick - 1, cells_per_step) == tick for tick in (start, stop))

    if fits(common_cells_per_step):
        return able
    # If loops with larger micro-batches have joined, the rest of a cell suits only a loop with the smaller ones.
    return [candidate for candidate in able if fits(candidate.worker.cells_per_step)] or able


def _choose(able: list[_Candidate], start: int, horizon_s: float) -> _Candidate | None:
    """Return the worker that can begin at the tick `start` first, or None if none can by `horizon_s`."""
    available = [candidate for candidate in able if candidate.has_room]
    first = min(available, key=lambda candidate: (candidate.start_time_s(start), candidate.num_queued), default=None)
    return first if first is not None and first.start_time_s(start) <= horizon_s else None
