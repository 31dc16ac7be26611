"""Records the workers' reports, and once per window plans the next micro-batches of all workers together.

A plan reaches two windows and a round trip ahead, so the next one arrives before a queue is empty. A report only
updates its own worker and the ledger. All work that visits every worker happens in `plan`.

A tick is free if it is neither done nor held. The ticks of a worker that fails or falls behind become free again, and
go to a worker whose loop has not passed them. A loop cannot go back, so a worker that leaves first trains its ticks.
`tick_rescue` describes what becomes of the ticks of a worker that dies.

While the main worker evaluates, the others train on up to its next evaluation.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import chain

from loscar_core.split_work.ledger import Ledger, MicroBatchCounts
from loscar_core.split_work.loop_end import LoopEnd
from loscar_core.split_work.micro_batches import (
    MAX_HELD_MICRO_BATCHES,
    MAX_TICK,
    MIN_WINDOW_S,
    TICKS_PER_STEP,
    WINDOW_S,
    MicroBatchAssignment,
    MicroBatchLedger,
    MicroBatchReport,
    TickRange,
)
from loscar_core.split_work.pause import Pause
from loscar_core.split_work.ranges import (
    MAX_REPORTED_RANGES,
    add_range,
    find_gaps,
    find_offset,
    merge_ranges,
    split_ranges,
    subtract_merged_ranges,
    subtract_ranges,
    total_length,
)
from loscar_core.split_work.rate_decisions import RateDecisions
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.tick_rescue import TickRescue
from loscar_core.split_work.window_planner import SLOW_PASS_FACTOR, LoopForecast, ScriptShape, plan_window

WINDOW_RUN_FRACTION = 0.02
"""The window grows to `WINDOW_S` as this fraction of the run's time, so a failure affects little of a short run."""

MAX_EARLY_REPORTS_PER_S = 16
"""A window is shorter than `WINDOW_S` only as far as all workers together report at most this often."""

MAX_REPORTS_PER_S = 64
"""A fleet that would report more often gets a longer window, up to the interval of its heartbeats."""

WINDOW_ROUND_TRIPS = 2
MAX_HIDDEN_DELAY_S = 30.0
"""Limit of the time by which round trips and the prefetching of data loaders extend a plan."""

RESERVE_WINDOWS = 0.75
"""A loop reports early if its queue falls below this number of windows, because it has been faster than planned."""

PLANNING_INTERVAL_S_PER_WORKER, NUM_FREELY_PLANNED_WORKERS = 0.02, 8
"""Early plans keep this distance for each further worker, so that their cost does not grow with the fleet's square."""

MIN_SHARE_SAMPLES, SHARE_SAMPLES_PER_WORKER = 64, 8
"""Number of recently assigned cells from which the workers' shares are estimated."""

MAX_LAG_S = 1.0
"""A loop that follows the main worker's by more than this and a slow micro-batch gets no work until it catches up."""

RECONNECT_WINDOW_S = 30.0
"""The workers return to a restarted server within this time of each other, because their backoff is shorter."""

FORGET_WORKER_AFTER_S = 600.0


class MicroBatchScheduler:
    """The server's side of the assignment.

    Args:
        heartbeat_s: Longest time between a worker's reports, in seconds. A worker keeps its ticks while it is
            disconnected for half as long, or silent for twice as long.
        ledger: The ledger from a checkpoint, if the run is resumed.
        script: The description of the script from that checkpoint.

    Attributes:
        workers: The workers by incarnation, in the order of their first reports.
        reference: The loop with which the others are compared. Its worker may have left.
        main: The latest process of the main worker, or None if none has reported to this server.
        total_steps: The number of steps that the script is known to take, or 0.
        plan_due_s: Server time at which to call `plan`. It is infinite until the next report.
        window_s: Seconds between two regular plans, and between two regular reports of a worker.
        shape: How the latest plan has divided the steps.
        shares: The fraction of the recent assignments that went to each connected worker.

    Example:
        >>> scheduler = MicroBatchScheduler(heartbeat_s=2.0)
        >>> worker = scheduler.record(b"a", "a", MicroBatchReport(per_step=4, compute_s=1.0, num_timed=8), now=0.0)
        >>> scheduler.plan(now=0.0)
        >>> [(start / TICKS_PER_STEP, stop / TICKS_PER_STEP) for start, stop in worker.held]
        [(0.0, 0.75)]
    """

    def __init__(
        self,
        heartbeat_s: float,
        ledger: MicroBatchLedger = MicroBatchLedger(),
        script: MicroBatchReport | None = None,
    ) -> None:
        self.ledger = Ledger(ledger)
        self.end = LoopEnd()
        self.pause = Pause()
        self.workers: dict[bytes, ScheduledWorker] = {}
        self.main: ScheduledWorker | None = None
        self.reference: ScheduledWorker | None = None
        if script is not None:
            self.reference = ScheduledWorker("", script, 0.0, 0.0, disconnected_s=0.0)
            self.reference.record_script(script)
            self.ledger.per_step = script.per_step
        self.total_steps = 0
        self._rescue = TickRescue()
        self._rate_decisions: RateDecisions | None = None
        self._heartbeat_s = heartbeat_s
        self._may_hold_done_ticks = False
        self._started_s = math.inf
        self._inherited_s = -math.inf  # When a worker last showed that a previous server has planned further.

        # The latest plan.
        self.plan_due_s = math.inf
        self.window_s = MIN_WINDOW_S
        self.shape = ScriptShape()
        self.shares: dict[ScheduledWorker, float] = {}
        self._largest_share = 1.0
        self._planned_s = -math.inf
        self._frontier = 0  # No tick from this one on has been assigned.
        self._run_position = 0
        self._awaits_main = False  # Whether the plan has stopped at the main worker's next evaluation.
        self._awaits_returns = False  # Whether it has left ticks to the workers of a previous server.
        self._recent: list[tuple[ScheduledWorker, int]] = []  # The worker and the size of each assigned cell.

    @property
    def counts(self) -> MicroBatchCounts:
        """The account up to the last trained micro-batch, or up to the end of the loop if a script has reached it."""
        return self.ledger.count(self.end.tick or self.ledger.end)

    def estimate_pass_s(self, worker: ScheduledWorker) -> float:
        """Return the usual seconds of a worker's micro-batch. A new worker may not have measured them yet."""
        return max(worker.report.compute_s, (self.main or worker).report.compute_s)

    def has_work_left(self, worker: ScheduledWorker) -> bool:
        """Return whether a worker holds a micro-batch before the loop's end, or may yet inherit one."""
        return self.end.count_ticks_left(worker) > 0 or (self._awaits_returns and worker.is_at_work)

    def is_responsive(self, worker: ScheduledWorker, now: float) -> bool:
        """Return whether a loop is likely to train its ticks soon."""
        return not (worker.is_stalled or worker.report.is_failing or self._is_silent(worker, now))

    # --- Reports --------------------------------------------------------------------------------------------

    def record(
        self,
        incarnation: bytes,
        name: str,
        report: MicroBatchReport,
        now: float,
        *,
        is_main: bool = False,
        own_steps: int = 0,
    ) -> ScheduledWorker:
        """Record a worker's position and what it has trained. `ScheduledWorker` describes `own_steps`."""
        self._started_s = min(self._started_s, now)
        self.total_steps = report.total_steps
        self.ledger.per_step = (self.reference.report if self.reference else report).per_step
        worker = self.workers.get(incarnation)
        if worker is None:
            worker = self.workers[incarnation] = ScheduledWorker(name, report, now, now, disconnected_s=now)
            if report.frontier:  # A previous server has assigned work to it.
                self.ledger.inherit(report.watermark)
        if is_main:
            self.main = worker

        # A worker repeats its micro-batches until a receipt has reached it.
        trained = report.trained[max(0, worker.num_trained - report.num_omitted) :]
        self.ledger.record(trained, report.empty)
        # No two workers hold the same tick, so queues are affected only by ticks that this loop did not hold.
        passed = worker.begun + split_ranges(worker.queue, report.position)[0]
        self._may_hold_done_ticks |= bool(
            report.empty or subtract_merged_ranges(set(trained).difference(passed), passed)
        )
        worker.num_trained = max(worker.num_trained, report.num_omitted + len(report.trained))
        if (num_spoiled := report.num_spoiled - worker.report.num_spoiled) > 0 and self._has_healthy_peer(worker):
            self.ledger.drop(num_spoiled)

        # Update what is known about the worker.
        status_before = worker.status
        if worker.disconnected_s is not None:
            self._adopt_assignments(worker, report, now)
        if report.position != worker.report.position:
            worker.advanced_s = now
        worker.name = name
        worker.report = report
        worker.reported_s = now
        worker.disconnected_s = None
        worker.num_unsent = 0
        worker.unreported = []
        worker.own_steps = own_steps
        worker.record_script(report)

        # The loop may have passed ticks before their assignment arrived, and these are free again.
        worker.begun = split_ranges(report.held, report.position)[0]
        worker.queue = split_ranges(worker.queue, report.position)[1]
        worker.measure_lag(self._run_position, now)
        if not report.wants_work:
            worker.release()

        is_awaited = is_main and self._awaits_main
        self._schedule_plan(is_early=report.is_early or is_awaited or worker.status != status_before)
        return worker

    def _has_healthy_peer(self, worker: ScheduledWorker) -> bool:
        """Return whether another loop trains well, so that this one's failures are not the script's own."""
        return any(other is not worker and not other.report.is_failing for other in self.shares)

    def record_rates(self, decisions: RateDecisions) -> None:
        """Record the main worker's learning rates, for which other loops may be waiting."""
        if decisions != self._rate_decisions:
            self._rate_decisions = decisions
            self._schedule_plan(is_early=True)

    def request_pause(self) -> None:
        """Let all loops stop at the same step, because the server is about to exit."""
        self.pause.is_requested = True
        # The next server will not know what the workers that the run has left behind have failed to send.
        for worker in self.workers.values():
            if worker.disconnected_s is not None and worker.report.position < self.ledger.position:
                self.close_account(worker, is_complete=False)
        self._schedule_plan(is_early=True)

    def _adopt_assignments(self, worker: ScheduledWorker, report: MicroBatchReport, now: float) -> None:
        """Let a worker keep the ticks that it got before an interruption, unless another worker has them by now."""
        self._may_hold_done_ticks = True
        if claimed := subtract_ranges(report.held, worker.held):
            taken = chain.from_iterable(other.held for other in self.workers.values())
            worker.queue = merge_ranges([*worker.queue, *subtract_ranges(claimed, taken)])
            worker.has_received_work = True
        if report.frontier > self._frontier:
            # A previous server has assigned the ticks in between, and their workers have probably not returned yet.
            self._frontier = report.frontier
            self._inherited_s = now

    def _schedule_plan(self, *, is_early: bool) -> None:
        early_s = PLANNING_INTERVAL_S_PER_WORKER * max(0, len(self.shares) - NUM_FREELY_PLANNED_WORKERS)
        interval_s = min(early_s, self.window_s / 2) if is_early else self.window_s
        self.plan_due_s = min(self.plan_due_s, self._planned_s + interval_s)

    # --- Plans ----------------------------------------------------------------------------------------------

    def plan(self, now: float) -> None:
        """Extend the queues of all workers. Each connected worker should then get `make_assignment`."""
        self._planned_s = now
        self.plan_due_s = math.inf
        self.end.update(self.workers.values(), self.main, self._is_lagging, now)
        connected = [worker for worker in self.workers.values() if worker.disconnected_s is None]
        self._follow_positions(connected, now)
        self.pause.update(connected, self.main, max(self._frontier, self._run_position), self._heartbeat_s, now)

        # A tick that nobody has claimed from a previous server may belong to a worker that is about to return.
        is_restarting = now < self._inherited_s + 2 * self._heartbeat_s
        self._awaits_returns = is_restarting and bool(self._find_free(self.ledger.position, self._frontier))
        able = [w for w in connected if w.report.wants_work and not (w.is_kept_idle or self._is_silent(w, now))]
        able = [w for w in able if not w.report.is_leaving or w is self.main]  # That one stays until the pause.
        if able and not self._awaits_returns:
            self._assign(self._relieve_failing(able), now)
        self._rescue.update_doubts(self.workers.values())
        self._retry_passed(connected, able)

        # The other loops wait for the ticks of a disconnected worker, so a plan is due as soon as these become free.
        self.plan_due_s = min((self._find_release_s(w) for w in self.workers.values() if w.held), default=math.inf)

        # Summarize the plan for the workers.
        del self._recent[: -max(MIN_SHARE_SAMPLES, SHARE_SAMPLES_PER_WORKER * len(connected))]
        ticks: Counter[ScheduledWorker] = Counter()
        for worker, size in self._recent:
            ticks[worker] += size
        total = max(1, sum(ticks[worker] for worker in connected))
        self.shares = {worker: ticks[worker] / total for worker in connected}
        self._largest_share = max(self.shares.values(), default=0.0) or 1.0

    def make_assignment(self, worker: ScheduledWorker, rate_backoff: float = 0.0) -> MicroBatchAssignment:
        """Return a worker's part of the latest plan."""
        run_position = self._run_position
        if worker.report.has_ended and self._find_running_main(self._planned_s) is not None:
            run_position = min(run_position, worker.report.position)  # The worker waits for the final model.
        elif self.end.has_given_up(worker):
            run_position = worker.report.position + TICKS_PER_STEP  # The worker leaves, and the run waits for others.
        worker.frontier = worker.report.frontier if self._awaits_returns else self._frontier
        is_dismissed = worker.report.is_leaving and worker is not self.main
        frontier = min(worker.frontier, self._rescue.find_stop(worker))
        return MicroBatchAssignment(
            frontier=frontier,
            held=tuple(worker.queue[:MAX_REPORTED_RANGES]),
            window_s=self.window_s,
            report_at=worker.find_reserve(RESERVE_WINDOWS * self.window_s),
            watermark=self.ledger.watermark,
            trained_end=self.ledger.end,
            cells_per_step=self.shape.cells_per_step,
            largest_share=self._largest_share,
            run_position=run_position,
            loop_end=self.end.tick,
            rate_backoff=rate_backoff,
            rate_decisions=self._describe_rates(),
            is_last=is_dismissed or 0 < self.pause.tick <= frontier,
        )

    def _describe_rates(self) -> RateDecisions | None:
        """Return the main worker's decisions, which also cover the steps that its loop has passed since."""
        decisions, main = self._rate_decisions, self.main
        if decisions is None or main is None or not (main.report.has_ended or main.is_running(self._planned_s)):
            return None
        passed_step = MAX_TICK if main.report.has_ended else (main.report.position - 1) // TICKS_PER_STEP
        return replace(decisions, decided_step=max(decisions.decided_step, passed_step))

    def _follow_positions(self, connected: Sequence[ScheduledWorker], now: float) -> None:
        """Update the run's position, and settle the ticks that all loops have passed."""
        ledger, main = self.ledger, self._find_running_main(now)
        leaders = [main] if main is not None and main.has_trained else connected
        self._run_position = max((worker.report.position for worker in leaders), default=0)

        # After a restart, a loop that has not returned yet may be further behind.
        if now >= self._inherited_s + RECONNECT_WINDOW_S:
            positions = (w.planned_position for w in connected if w.has_trained or w.has_received_work)
            ledger.position = max(ledger.position, min(positions, default=0))

        unsettled = subtract_merged_ranges([(ledger.position, MAX_TICK + 1)], ledger.done)[:1]
        for worker in self.workers.values():
            if self._may_hold_done_ticks:
                worker.release(ledger.done)
            # Workers have forgotten their ticks below the watermark, so it must not go back for a retried tick.
            unsettled += split_ranges(worker.held, max(ledger.watermark.tick, self._rescue.retried_end))[1][:1]
        self._may_hold_done_ticks = False
        ledger.move_watermark(min(unsettled)[0])

    def _relieve_failing(self, able: Sequence[ScheduledWorker]) -> Sequence[ScheduledWorker]:
        """Free those ticks of failing loops that a healthy one has not passed, and return the loops that get work."""
        healthy = [worker for worker in able if not worker.report.is_failing]
        if not healthy:  # The script itself is at fault, and may yet recover.
            return able
        position = self.shape.round_up(min(worker.report.position for worker in healthy))
        for worker in able:
            if worker.report.is_failing:
                worker.queue = split_ranges(worker.queue, position)[0]
                self.ledger.is_estimate = True  # It is not known exactly which of its steps have had an effect.
        return healthy

    def _assign(self, able: Sequence[ScheduledWorker], now: float) -> None:
        """Move the work of delayed and departed loops to others, and then assign new work."""
        cells_per_step = math.gcd(*(worker.cells_per_step for worker in able))
        end = self.end.expected_steps * TICKS_PER_STEP
        self.shape = ScriptShape(cells_per_step, able[0].report.steps_per_group, end)
        eligible = [worker for worker in able if not worker.is_excluded] or able
        horizon_s = self._choose_window(eligible, now)
        delayed = {worker for worker in self.workers.values() if self._is_delayed(worker, horizon_s, now)}
        punctual = [worker for worker in eligible if worker not in delayed] or eligible

        self._take_back(delayed.difference(punctual), punctual, now)

        # Loops skip the free ticks before the frontier, so these are assigned at once, if necessary to any loop.
        positions = [worker.report.position for worker in able]
        leftovers, free = split_ranges(self._find_free(min(positions), MAX_TICK // 2), self._frontier)
        if leftovers:
            self._assign_leftovers(punctual, [self._find_reach(worker, now) for worker in punctual], now)
            self._assign_leftovers(able, positions, now)

        self._awaits_main = False
        if self.pause.tick:
            self._extend(punctual, free, self.pause.tick, math.inf, now)
            return

        # An evaluation must not see later steps, so the plan passes it only when the main worker is about to get there.
        main = self._find_running_main(now)
        if main is not None and main in able and main.report.position < main.report.next_pause:
            self._extend(punctual, free, main.report.next_pause, horizon_s, now)
            if self._frontier < main.report.next_pause:
                return
            arrival_s = main.forecast(now, self.window_s).start_s(self._frontier)
            self._awaits_main = main.is_stalled or arrival_s > horizon_s + main.report.compute_s
        if not self._awaits_main:
            self._extend(punctual, free, MAX_TICK // 2, horizon_s, now)

    def _take_back(self, delayed: Collection[ScheduledWorker], punctual: Sequence[ScheduledWorker], now: float) -> None:
        """Free the ticks of delayed loops, except those that any loop may reach before it hears of the change."""
        reaches = (self._find_reach(worker, now) for worker in punctual if not worker.is_stalled)
        if delayed and (reach := min(reaches, default=None)) is not None:
            for worker in delayed:
                own_reach = 0 if self._is_silent(worker, now) else self._find_reach(worker, now)
                worker.queue, moved = split_ranges(worker.queue, max(reach, own_reach))
                worker.given_up = merge_ranges([*worker.given_up, *moved])

    def _retry_passed(self, connected: Sequence[ScheduledWorker], able: Sequence[ScheduledWorker]) -> None:
        """Give the lost ticks that all other loops have passed to a loop that skips forward to the run.

        Such a loop trains the current model with the learning rate of an earlier step. It therefore gets a tick only
        while the run has at least as many steps left as it has taken since, and never delays a pause or the end.
        """
        is_stopping = self.end.tick or self.pause.tick
        start = MAX_TICK if is_stopping else max(0, 2 * self.ledger.end - self.end.expected_steps * TICKS_PER_STEP)
        # A restarted main worker must not train before its script has got its saved state back.
        late = [w for w in connected if w.report.position < self.ledger.position and w is not self.main]
        lost = find_gaps(self._list_taken(), start, self.ledger.position) if late and not self._awaits_returns else []
        for worker in late:
            self._rescue.withdraw(worker, MAX_TICK if worker.report.is_leaving else start)
            if lost and worker in able and not (worker.is_excluded or worker.report.is_failing):
                self._rescue.retry(worker, lost)

    def _find_reach(self, worker: ScheduledWorker, now: float) -> int:
        return self.shape.round_up(worker.find_reach(now))

    def _choose_window(self, workers: Sequence[ScheduledWorker], now: float) -> float:
        """Set `window_s`, and return the seconds for which the plan has to last."""
        rtt_s = max(worker.rtt_s for worker in workers)
        grown_s = max(WINDOW_RUN_FRACTION * (now - self._started_s), len(workers) / MAX_EARLY_REPORTS_PER_S)
        wanted_s = max(min(grown_s, WINDOW_S), WINDOW_ROUND_TRIPS * rtt_s, len(workers) / MAX_REPORTS_PER_S)
        self.window_s = max(MIN_WINDOW_S, min(wanted_s, self._heartbeat_s))

        # A data loader can leave out the batches of other workers only if it knows them when it prefetches.
        prefetched_ticks = max(w.report.num_prefetched / w.count_micro_batches(1) for w in workers)
        prefetch_s = SLOW_PASS_FACTOR * prefetched_ticks / sum(1 / worker.tick_s for worker in workers)
        pass_s = min(worker.report.compute_s for worker in workers)
        return 2 * max(self.window_s, pass_s) + min(rtt_s + prefetch_s, MAX_HIDDEN_DELAY_S)

    def _assign_leftovers(self, workers: Sequence[ScheduledWorker], positions: Sequence[int], now: float) -> None:
        """Assign the free ticks before the frontier. Each worker can take those from its entry in `positions` on."""
        free = self._find_free(min(positions), min(self._frontier, self.end.tick or MAX_TICK))
        if self.shape.steps_per_group > 1:  # The rest of a group needs what another loop has generated at its start.
            free = list(self.shape.iter_whole_cells(free))
            positions = list(map(self.shape.round_up, positions))
        if free:
            loops = [
                worker.forecast(now, self.window_s)._replace(
                    position=position, capacity=MAX_HELD_MICRO_BATCHES / worker.count_micro_batches(1)
                )
                for worker, position in zip(workers, positions, strict=True)
            ]
            self._grant(workers, loops, free, self.shape._replace(end=0), math.inf)

    def _extend(
        self, workers: Sequence[ScheduledWorker], free: Sequence[TickRange], stop: int, horizon_s: float, now: float
    ) -> None:
        """Move the frontier toward the tick `stop`, as far as the workers get within `horizon_s`."""
        loops = [worker.forecast(now, self.window_s) for worker in workers]
        free = subtract_ranges(free, [(0, max(self._frontier, min(loops).position)), (stop, MAX_TICK)])
        num_granted = self._grant(workers, loops, free, self.shape, horizon_s)
        self._frontier = find_offset(free, num_granted, default=max(self._frontier, stop))

    def _grant(
        self,
        workers: Sequence[ScheduledWorker],
        loops: Sequence[LoopForecast],
        free: Sequence[TickRange],
        shape: ScriptShape,
        horizon_s: float,
    ) -> int:
        """Add the result of `plan_window` to the workers' queues, and return its number of ticks."""
        num_granted = 0
        for index, start, stop in plan_window(loops, free, shape, horizon_s):
            worker = workers[index]
            add_range(worker.queue, start, stop)
            worker.has_received_work = True
            if not 0 < shape.end <= start:  # Beyond the end, only the loops that have not ended yet get ticks.
                self._recent.append((worker, stop - start))
            num_granted += stop - start
        return num_granted

    def _find_free(self, start: int, stop: int) -> list[TickRange]:
        return find_gaps(self._list_taken(), max(start, self.ledger.position), stop)

    def _list_taken(self) -> list[TickRange]:
        return list(chain(self.ledger.done, *(worker.held + worker.unreported for worker in self.workers.values())))

    def _find_running_main(self, now: float) -> ScheduledWorker | None:
        return self.main if self.main is not None and self.main.is_running(now) else None

    def _is_delayed(self, worker: ScheduledWorker, horizon_s: float, now: float) -> bool:
        """Return whether a loop will be late for its queue, as when it is silent, stalled, throttled or far behind."""
        backlog_s = worker.compute_s_for(total_length(worker.queue))
        cell_s = worker.compute_s_for(self.shape.cell_ticks)
        is_throttled = backlog_s > MAX_LAG_S + SLOW_PASS_FACTOR * (horizon_s + cell_s)
        is_late = worker.is_stalled or is_throttled or self._is_lagging(worker)
        return worker.is_kept_idle or self._is_silent(worker, now) or (is_late and worker is not self.main)

    def _is_lagging(self, worker: ScheduledWorker) -> bool:
        return worker.lag_s > MAX_LAG_S + SLOW_PASS_FACTOR * self.estimate_pass_s(worker)

    def _is_silent(self, worker: ScheduledWorker, now: float) -> bool:
        return now - worker.reported_s > 2 * self._heartbeat_s

    # --- Departures -----------------------------------------------------------------------------------------

    def on_leave(
        self, incarnation: bytes, now: float, num_unsent: int = 0, sent_steps: int = 0, *, may_return: bool
    ) -> None:
        """Stop assigning ticks to a worker. `release_departed` frees those that it holds.

        Args:
            num_unsent: Estimated number of its reported micro-batches that no round has collected.
            sent_steps: Number of the script's first steps from which the rounds have collected all of its work.
        """
        worker = self.workers.get(incarnation)
        if worker is None:
            return
        may_return &= not worker.report.is_interrupted
        worker.disconnected_s = now if may_return else now - self._heartbeat_s
        worker.num_unsent = num_unsent
        worker.record_unreported(sent_steps)
        self._schedule_plan(is_early=True)
        # Without other workers, the run resumes from its checkpoint, and trains these micro-batches again.
        if not may_return and any(other.disconnected_s is None for other in self.workers.values()):
            self._drop_unsent(worker)

    def release_departed(self, now: float) -> list[tuple[str, int]]:
        """Free the ticks of workers that have not returned, and return their names and numbers of micro-batches."""
        released = []
        for incarnation, worker in list(self.workers.items()):
            if worker.disconnected_s is None or now < self._find_release_s(worker):
                continue
            if worker.held:
                released.append((worker.name, math.ceil(worker.count_micro_batches(total_length(worker.held)) - 0.01)))
                worker.release()
            if now - worker.disconnected_s > FORGET_WORKER_AFTER_S:
                self.close_account(self.workers.pop(incarnation), is_complete=False)
        return released

    def _find_release_s(self, worker: ScheduledWorker) -> float:
        """Return the server time at which a worker loses its ticks. It is infinite while the worker is connected."""
        return math.inf if worker.disconnected_s is None else worker.disconnected_s + self._heartbeat_s / 2

    def close_account(self, worker: ScheduledWorker, *, is_complete: bool) -> None:
        """Account for a worker that reports nothing more. `is_complete` says that the model has its last update."""
        self.ledger.is_estimate |= worker.has_trained and not worker.has_equal_batches
        self.ledger.record(tuple(ScriptShape(worker.report.per_step).iter_whole_cells(worker.unreported)), ())
        worker.unreported = []
        if not is_complete:
            self.ledger.is_estimate |= worker.disconnected_s is not None and worker.is_at_work
            self._drop_unsent(worker)

    def _drop_unsent(self, worker: ScheduledWorker) -> None:
        self.ledger.drop(worker.num_unsent)
        worker.num_unsent = 0
