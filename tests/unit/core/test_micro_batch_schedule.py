"""Tests of the assignment of micro-batches, with simulated workers whose heartbeats take a round trip."""

from __future__ import annotations

import heapq
from collections import Counter
from itertools import count, pairwise

import pytest

from loscar_core.data.micro_batch_schedule import (
    MAX_QUEUED_MICRO_BATCHES,
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReport,
    MicroBatchScheduler,
)
from loscar_core.errors import ConfigError, MalformedMessageError

TOTAL = 3000
SKIP_S = 0.002
HEARTBEAT_S = 2.0


class SimulatedWorker:
    def __init__(self, compute_s: float, joins_s: float = 0.0) -> None:
        self.compute_s = compute_s
        self.joins_s = joins_s
        self.cursor = MicroBatchCursor()
        self.computed: list[int] = []
        self.wait_times: list[float] = []
        self.finished_s: float | None = None

    def report(self) -> MicroBatchReport:
        cursor = self.cursor
        return MicroBatchReport(
            TOTAL // 3, 3, cursor.position, cursor.frontier, len(cursor.queue), self.compute_s, SKIP_S, 6.0
        )


def simulate(workers: list[SimulatedWorker], *, rtt_s: float = 1.0, restart_s: float | None = None) -> float:
    """Run the workers' loops to their end, losing every fifth reply, and return the time that this takes."""
    scheduler = MicroBatchScheduler(2 * HEARTBEAT_S)
    order = count()
    events: list[tuple[float, int, str, int, MicroBatchAssignment | None]] = []
    for index, worker in enumerate(workers):
        events += [(worker.joins_s, next(order), kind, index, None) for kind in ("heartbeat", "loop")]
    heapq.heapify(events)
    heartbeats = count(1)
    while events:
        now, _, kind, index, reply = heapq.heappop(events)
        worker = workers[index]
        if restart_s is not None and now >= restart_s:
            scheduler, restart_s = MicroBatchScheduler(2 * HEARTBEAT_S), None
        if worker.finished_s is not None:
            continue
        if reply is not None:
            worker.cursor.on_assignment(reply)
        elif kind == "heartbeat":
            reply = scheduler.on_report(bytes([index]), worker.report(), now)
            if next(heartbeats) % 5:
                heapq.heappush(events, (now + rtt_s, next(order), "reply", index, reply))
            heapq.heappush(events, (now + HEARTBEAT_S, next(order), kind, index, None))
        elif worker.cursor.position == TOTAL:
            worker.finished_s = now
            scheduler.on_leave(bytes([index]))
        else:
            is_own = worker.cursor.begin_next()
            if is_own:
                worker.computed.append(worker.cursor.position - 1)
            elif is_own is None:
                worker.wait_times.append(now)
            heapq.heappush(events, (now + (worker.compute_s if is_own else SKIP_S), next(order), kind, index, None))
    return max(worker.finished_s or 0.0 for worker in workers)


@pytest.mark.parametrize("speeds", [(1, 1, 1), (1, 0.5, 0.25), (1, 0.02)])
def test_each_micro_batch_is_computed_once_in_about_the_ideal_time(speeds: tuple[float, ...]) -> None:
    workers = [SimulatedWorker(0.1 / speed) for speed in speeds]
    duration_s = simulate(workers)
    assert sorted(number for worker in workers for number in worker.computed) == list(range(TOTAL))
    assert duration_s < 1.1 * TOTAL * 0.1 / sum(speeds)
    assert max(workers[0].wait_times) < 10, "only the first assignments are waited for"


def test_assignments_are_interleaved_although_a_round_trip_takes_ten_micro_batches() -> None:
    workers = [SimulatedWorker(0.1) for _ in range(3)]
    simulate(workers)
    for worker in workers:
        gaps = Counter(later - earlier for earlier, later in pairwise(worker.computed))
        assert gaps[2] + gaps[3] + gaps[4] > 0.9 * gaps.total()
        assert worker.cursor.stride == pytest.approx(3, abs=0.3)


def test_late_worker_starts_at_the_position_of_the_others() -> None:
    first, late = workers = [SimulatedWorker(0.1), SimulatedWorker(0.1, joins_s=100.0)]
    assert simulate(workers) < 100 + 1.1 * 100
    assert min(late.computed) > 1000
    assert sorted(first.computed + late.computed) == list(range(TOTAL))


def test_restarted_server_continues_after_the_assignments_of_the_previous_one() -> None:
    workers = [SimulatedWorker(0.1) for _ in range(3)]
    simulate(workers, restart_s=49.5)
    counts = Counter(number for worker in workers for number in worker.computed)
    at_stake = 2 * HEARTBEAT_S * 3 / 0.1  # The assignments that only some workers had received.
    assert TOTAL - len(counts) + sum(times > 1 for times in counts.values()) <= at_stake


def test_disconnected_worker_receives_its_assignments_when_it_returns() -> None:
    scheduler = MicroBatchScheduler(5.0)
    report = MicroBatchReport(100, 4, compute_s=1.0, lookahead_s=2.0)
    assert scheduler.on_report(b"a", report, 0.0).numbers == (0, 1, 2)
    assert scheduler.on_leave(b"a", may_return=True) == 3
    assert scheduler.on_report(b"b", report, 1.0).numbers == (3, 4, 5)
    assert scheduler.on_report(b"a", report, 1.0).numbers == (0, 1, 2)


def test_queue_is_bounded_for_a_worker_that_reports_no_duration() -> None:
    scheduler = MicroBatchScheduler(5.0)
    for _ in range(3):
        assert len(scheduler.on_report(b"a", MicroBatchReport(10**9, 4), 0.0).numbers) == MAX_QUEUED_MICRO_BATCHES


def test_different_loops_and_invalid_reports_are_rejected() -> None:
    scheduler = MicroBatchScheduler(5.0)
    scheduler.on_report(b"a", MicroBatchReport(100, 4), 0.0)
    with pytest.raises(ConfigError, match="100 steps of 2 micro-batches, but the run takes 100 steps of 4"):
        scheduler.on_report(b"b", MicroBatchReport(100, 2), 0.0)
    with pytest.raises(MalformedMessageError, match="counts"):
        MicroBatchReport(100, 0)
    with pytest.raises(MalformedMessageError, match="durations"):
        MicroBatchReport(100, 1, skip_s=float("nan"))


def test_misconfigured_worker_does_not_move_the_position_of_a_resumed_run() -> None:
    scheduler = MicroBatchScheduler(5.0, position=400)
    scheduler.on_report(b"a", MicroBatchReport(200, 64, compute_s=1.0, lookahead_s=2.0), 0.0)
    scheduler.on_leave(b"a", may_return=True)
    assignment = scheduler.on_report(b"a", MicroBatchReport(200, 4, compute_s=1.0, lookahead_s=1.0), 1.0)
    assert assignment.numbers == (400, 401)
