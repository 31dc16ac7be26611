"""Assigns the micro-batches of a training script to workers, and accounts for each of them.

The server gives each micro-batch to the worker that can start it first (list scheduling). The assignments are therefore
interleaved in proportion to the workers' speeds, and all loops stay at about the same position. They are made ahead of
time, so that no worker waits for the network.

A tick is free if it is neither done nor held. The ticks of a worker that leaves become free again, and go to a worker
whose loop has not passed them. A loop cannot go back, so the remaining ones are never trained.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import NamedTuple

from loscar_core.data.micro_batches import (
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
    first_tick,
)
from loscar_core.data.ranges import MAX_REPORTED_RANGES, merge_ranges, subtract_ranges, total_length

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

MAX_COMPARED_STEPS = 1024
FORGET_WORKER_AFTER_S = 600.0


class MicroBatchCounts(NamedTuple):
    trained: int
    repeated: int
    never_trained: int

    @property
    def is_incomplete(self) -> bool:
        return self.never_trained > MAX_HARMLESS_UNTRAINED_FRACTION * self.trained


@dataclass(slots=True)
class ScheduledWorker:
    """What the server knows about one worker's loop.

    Attributes:
        held: The ticks that are assigned to the worker and not done.
        advanced_s: Server time at which the loop's position last changed.
        disconnected_s: Server time at which the worker lost its connection, or None while it is connected.
        has_trained: Whether the worker has trained a micro-batch, so that it no longer skips forward to the others.
        is_excluded: Whether it gets only the ticks that no other worker can take, as behind a very slow link.
        steps: The loop's recent steps, by their number.
        settings: The script's settings, by name.
        are_settings_checked: Whether the settings have been compared with the run's.
        num_trained: Number of micro-batches that the worker has reported as trained.
        num_unsent: Estimated number of those that no round had collected when it lost its connection.
    """

    name: str
    report: MicroBatchReport
    reported_s: float
    advanced_s: float
    held: list[TickRange] = field(default_factory=list)
    disconnected_s: float | None = None
    has_trained: bool = False
    is_excluded: bool = False
    steps: dict[int, StepFingerprint] = field(default_factory=dict)
    settings: dict[str, ScriptSetting] = field(default_factory=dict)
    are_settings_checked: bool = False
    num_trained: int = 0
    num_unsent: int = 0

    def record_script(self, report: MicroBatchReport) -> None:
        self.settings = self.settings or {setting.name: setting for setting in report.settings}
        self.steps |= {fingerprint.step: fingerprint for fingerprint in report.steps}
        for step in list(self.steps)[:-MAX_COMPARED_STEPS]:
            del self.steps[step]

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


@dataclass(slots=True)
class _Candidate:
    """A worker during one extension of the schedule, and the number of its micro-batches that it has not begun."""

    incarnation: bytes
    worker: ScheduledWorker
    num_queued: float

    @property
    def has_room(self) -> bool:
        report = self.worker.report
        is_short = self.num_queued * report.compute_s < MAX_HELD_LOOKAHEADS * report.lookahead_s
        return is_short and self.num_queued < MAX_HELD_MICRO_BATCHES

    def start_time_s(self, tick: int) -> float:
        """Return the time at which the worker's loop would reach `tick`."""
        report = self.worker.report
        extra_s = max(report.compute_s - report.skip_s, MIN_COMPUTE_COST_FRACTION * report.compute_s)
        distance = self.worker.count_micro_batches(tick - report.position)
        return self.worker.reported_s + distance * report.skip_s + self.num_queued * extra_s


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
        lead_name: The worker that leads the run whenever it trains.

    Attributes:
        workers: The workers by incarnation, in the order of their first reports.
        reference: The loop with which the others are compared. Its worker may have left.
        loop_end: The tick at which the lead's loop has ended, else that of a loop which it has not passed, or 0.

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
        lead_name: str | None = None,
    ) -> None:
        self.reference: ScheduledWorker | None = None
        if script is not None:
            self.reference = ScheduledWorker("", script, 0.0, 0.0, disconnected_s=0.0)
            self.reference.record_script(script)
        self._lead_name = lead_name
        self._ended_lead: ScheduledWorker | None = None
        self.ledger = ledger
        self.workers: dict[bytes, ScheduledWorker] = {}
        self._heartbeat_s = heartbeat_s
        self._adopted = replace(ledger, done=())  # The counts of previous servers.
        self._first_report_s = math.inf
        self._last_report = MicroBatchReport(per_step=1)
        self.loop_end = 0
        self._frontier = 0  # This server has made or adopted no assignment from this tick on.
        self._reserved: list[TickRange] = []
        self._reserved_until_s = 0.0
        self._recent: deque[tuple[bytes, int]] = deque(maxlen=SHARE_WINDOW)  # The worker and size of each assignment.

    @property
    def lead(self) -> ScheduledWorker:
        """The worker whose loop ends the run: of those that train, the named one, or else the oldest."""
        return self._ended_lead or max(
            self.workers.values(),
            key=lambda w: (w.disconnected_s is None, w.has_trained, w.name == self._lead_name),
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
            max(0, ledger.num_trained - ledger.num_dropped), ledger.num_repeated, never_trained + ledger.num_dropped
        )

    @property
    def cells_per_step(self) -> int:
        """Number of equal parts of a step that begin and end at a micro-batch in every connected loop."""
        return math.gcd(*(w.cells_per_step for w in self.workers.values() if w.disconnected_s is None)) or 1

    def ledger_at(self, steps: int) -> MicroBatchLedger:
        """Return the ledger of a model that contains `steps` of the script's steps, whatever was trained since."""
        ledger, stop = self.ledger, steps * TICKS_PER_STEP
        unreported = [(ledger.end, stop)] if len(self.workers) == 1 and ledger.end < stop else []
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

    def record(self, incarnation: bytes, name: str, report: MicroBatchReport, now: float) -> None:
        """Record a worker's position and what it has trained."""
        worker = self.workers.get(incarnation)
        is_returning = worker is None or worker.disconnected_s is not None
        if worker is None:
            worker = self.workers[incarnation] = ScheduledWorker(name, replace(report, trained=()), now, now)
            self._adopt_counts(report.ledger, now)
        already_counted = set(worker.report.trained)
        worker.num_trained += len(set(report.trained) - already_counted)
        self._count(report, already_counted)
        if report.position != worker.report.position:
            worker.advanced_s = now
        worker.report = self._last_report = report
        worker.reported_s = now
        worker.disconnected_s = None
        worker.num_unsent = 0
        worker.has_trained |= bool(report.trained)
        worker.record_script(report)
        if is_returning:
            self._adopt_assignments(worker, now)
        # The loop may have passed ticks before their assignment arrived.
        passed = subtract_ranges([(0, report.position)], report.held)
        worker.held = subtract_ranges(worker.held, passed)
        if not report.lookahead_s:
            worker.held = []
        if report.has_ended:
            self.loop_end = max(self.loop_end, report.position)
        lead = self.lead
        if lead.report.has_ended:
            self._ended_lead, self.loop_end = lead, lead.report.position
        elif lead.report.position > self.loop_end:
            self.loop_end = 0
        for other in self.workers.values():
            other.held = subtract_ranges(other.held, self.ledger.done)
        positions = (w.report.position for w in self.workers.values() if w.has_trained and w.disconnected_s is None)
        self.ledger = replace(self.ledger, position=max(self.ledger.position, min(positions, default=0)))

    def _adopt_counts(self, reported: MicroBatchLedger, now: float) -> None:
        """Add what a previous server had counted, as far as no checkpoint or other worker has told this one."""
        self._first_report_s = min(self._first_report_s, now)
        if now - self._first_report_s >= FORGET_WORKER_AFTER_S:
            return  # The worker may have these counts from this server.
        known, self._adopted = self._adopted, self._adopted.union(replace(reported, done=()))
        self.ledger = replace(
            self.ledger,
            num_trained=min(MAX_TICK, self.ledger.num_trained + self._adopted.num_trained - known.num_trained),
            num_repeated=min(MAX_TICK, self.ledger.num_repeated + self._adopted.num_repeated - known.num_repeated),
        )

    def _count(self, report: MicroBatchReport, already_counted: set[TickRange]) -> None:
        """Add the report's micro-batches to the ledger. A worker repeats them until a reply has reached it."""
        ledger = self.ledger.union(report.ledger)
        trained = [ticks for ticks in report.trained if ticks not in already_counted]
        num_new = len(subtract_ranges([(start, start + 1) for start, _ in trained], ledger.done))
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
        if report.frontier > self._frontier:
            # A previous server has assigned the ticks in between, and their workers have probably not returned yet.
            self._reserved = [(0, report.frontier)]
            self._reserved_until_s = now + 2 * self._heartbeat_s
            self._frontier = report.frontier

    def assign(self, incarnation: bytes, now: float) -> MicroBatchAssignment:
        """Extend the schedule as far as a worker has asked in the report just recorded, and return its assignment."""
        worker = self.workers[incarnation]
        frontier = self._assign_free_ticks(worker, now) if worker.report.lookahead_s else worker.report.position
        self._frontier = max(self._frontier, frontier)
        largest_share = max(self.shares().values(), default=1.0)
        held = tuple(worker.held[:MAX_REPORTED_RANGES])
        assignment = MicroBatchAssignment(frontier, held, self.ledger, self.cells_per_step, largest_share)
        if (lead := self.lead) is worker:
            return assignment
        return replace(assignment, main_position=lead.report.position, has_main_ended=lead.report.has_ended)

    def _assign_free_ticks(self, requester: ScheduledWorker, now: float) -> int:
        """Assign the ticks that a loop reaches within the requester's lookahead, and return its next free tick."""
        candidates = [
            _Candidate(key, w, w.count_micro_batches(total_length(subtract_ranges(w.held, [(0, w.report.position)]))))
            for key, w in self.workers.items()
            if w.disconnected_s is None and w.report.lookahead_s and now - w.reported_s <= 2 * self._heartbeat_s
        ]
        cells_per_step = self.cells_per_step
        earliest = max(self.ledger.position, min(candidate.worker.report.position for candidate in candidates))
        unavailable = [*self.ledger.done, *(ticks for worker in self.workers.values() for ticks in worker.held)]
        unavailable += self._reserved if now < self._reserved_until_s else []
        horizon_s = now + requester.report.lookahead_s
        for gap_start, gap_stop in subtract_ranges([(earliest, MAX_TICK)], unavailable):
            start = gap_start
            while start < gap_stop:
                stop = min(gap_stop, _next_boundary(start, cells_per_step))
                able = [candidate for candidate in candidates if candidate.worker.report.position <= start]
                able = [candidate for candidate in able if not candidate.worker.is_excluded] or able
                chosen = _choose(able, start, stop, horizon_s)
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

    def _grant(self, candidate: _Candidate, start: int, stop: int) -> None:
        worker = candidate.worker
        worker.held = merge_ranges([*worker.held, (start, stop)])
        candidate.num_queued += max(1.0, round(worker.count_micro_batches(stop - start)))
        self._recent.append((candidate.incarnation, stop - start))

    def on_leave(self, incarnation: bytes, now: float, num_unsent: int = 0, *, may_return: bool) -> None:
        """Stop assigning ticks to a worker. `release_departed` frees those that it holds."""
        worker = self.workers.get(incarnation)
        if worker is None:
            return
        may_return &= not worker.report.is_interrupted
        worker.disconnected_s = now if may_return else now - self._heartbeat_s
        worker.num_unsent = num_unsent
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
                self.drop_unsent(self.workers.pop(incarnation))
        return released

    def has_work_left(self, worker: ScheduledWorker) -> bool:
        """Return whether the run needs a worker's loop to continue, after another script's loop has ended."""
        remaining = subtract_ranges(
            [(max(self.ledger.position, worker.report.position), self.loop_end)], self.ledger.done
        )
        remaining += subtract_ranges(worker.held, [(self.loop_end, MAX_TICK)])
        return worker.has_trained or bool(remaining) or not self.loop_end


def _choose(able: list[_Candidate], start: int, stop: int, horizon_s: float) -> _Candidate | None:
    """Return the worker that can begin the ticks [start, stop) first, or None if none can by `horizon_s`."""
    # If loops with larger micro-batches have joined, the rest of a cell suits only a loop with the smaller ones.
    fitting = [c for c in able if all(_next_boundary(t - 1, c.worker.cells_per_step) == t for t in (start, stop))]
    available = (candidate for candidate in fitting or able if candidate.has_room)
    first = min(available, key=lambda candidate: (candidate.start_time_s(start), candidate.num_queued), default=None)
    return first if first is not None and first.start_time_s(start) <= horizon_s else None
