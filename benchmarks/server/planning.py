"""Measure the scheduler's CPU time and the efficiency of its plans for large fleets, under a virtual clock.

Speeds lie between 1 and 1/4, a pass varies by 20%, and every third worker halves its speed in the middle of the run.
The round trip is 200 ms. Skipping and the server take no virtual time.

    python benchmarks/server/planning.py      half a minute
"""

from __future__ import annotations

import math
import random
import statistics
import sys
import time
from dataclasses import replace
from functools import partial

from benchmarks import _bench
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReceipt,
    MicroBatchReport,
)
from loscar_lab.simulator.events import EventQueue
from loscar_proto.convert.fields import CONVERTER

PASS_S, DELAY_S, RUN_S = 0.1, 0.1, 40.0


class Server:
    """The real scheduler, with a stopwatch around its calls."""

    def __init__(self, size: int) -> None:
        self.events = EventQueue()
        self.random = random.Random(size)
        self.scheduler = MicroBatchScheduler(heartbeat_s=2.0)
        self.cpu_s = 0.0
        self.report_bytes: list[int] = []
        self.assignment_bytes: list[int] = []
        self._timer_s = math.inf
        speeds = [1.0] + [4 ** -self.random.random() for _ in range(size - 1)]
        self.workers = [Worker(self, index, speed) for index, speed in enumerate(speeds)]
        mean_speed = sum(worker.speed * (0.75 if worker.is_throttled else 1) for worker in self.workers)
        self.scheduler.end.expected_steps = round(mean_speed * RUN_S / PASS_S)

    def on_report(self, worker: Worker, report: MicroBatchReport) -> None:
        name, started_s = str(worker.index), time.process_time()
        record = self.scheduler.record(name.encode(), name, report, self.events.now, is_main=not worker.index)
        self.cpu_s += time.process_time() - started_s
        record.rtt_s = 2 * DELAY_S
        self.report_bytes.append(CONVERTER.to_pb(report).ByteSize())
        self.events.call_later(
            DELAY_S, partial(setattr, worker.cursor, "receipt", MicroBatchReceipt(record.num_trained))
        )
        if self.scheduler.plan_due_s < self._timer_s:
            self._timer_s = self.scheduler.plan_due_s
            self.events.call_at(max(self.events.now, self._timer_s), self._plan_if_due)

    def _plan_if_due(self) -> None:
        if self.events.now < self.scheduler.plan_due_s:
            return
        self._timer_s = math.inf
        started_s = time.process_time()
        self.scheduler.plan(self.events.now)
        assignments = {record.name: self.scheduler.make_assignment(record) for record in self.scheduler.shares}
        self.cpu_s += time.process_time() - started_s
        for name, assignment in assignments.items():
            self.assignment_bytes.append(CONVERTER.to_pb(assignment).ByteSize())
            self.events.call_later(DELAY_S, partial(self.workers[int(name)].on_assignment, assignment))


class Worker:
    """A loop with the real cursor, whose passes only take time."""

    def __init__(self, server: Server, index: int, speed: float) -> None:
        self.index = index
        self.speed = speed
        self.is_throttled = index % 3 == 1
        self.cursor = MicroBatchCursor()
        self.last_pass_s = 0.0
        self._server = server
        self._events = server.events
        self._pass_s = PASS_S / speed
        self._began_s = math.inf
        self._num_reports = 0
        self._num_timed = 1  # The loop knows its speed from the start.
        self._events.call_later(0.0, self._advance)

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        self.cursor.on_assignment(assignment)
        if self._began_s == math.inf:
            self._advance()

    def _advance(self) -> None:
        if self.cursor.claim_early_report():
            self._report(self._num_reports)
        if self.cursor.begin_next_own(self._server.scheduler.end.expected_steps * TICKS_PER_STEP):
            self._began_s = self._events.now
            slowdown = 2 if self.is_throttled and self._began_s > RUN_S / 2 else 1
            self._events.call_later(slowdown * PASS_S / self.speed * self._server.random.gauss(1, 0.2), self._end_pass)

    def _end_pass(self) -> None:
        self.cursor.on_update(applies=True)
        self._num_timed += 1
        self.last_pass_s = self._events.now
        self._pass_s += 0.2 * (self.last_pass_s - self._began_s - self._pass_s)
        self._began_s = math.inf
        self._advance()

    def _report(self, number: int) -> None:
        if number == self._num_reports:  # Otherwise an early report has taken the place of this one.
            self._num_reports += 1
            busy_s = max(0.0, self._events.now - self._began_s)
            report = replace(
                self.cursor.make_report(1), compute_s=self._pass_s, busy_s=busy_s, num_timed=self._num_timed
            )
            self._events.call_later(DELAY_S, partial(self._server.on_report, self, report))
            self._events.call_later(self.cursor.assignment.window_s, partial(self._report, number + 1))


def measure(size: int) -> dict[str, str]:
    server = Server(size)
    events, total = server.events, server.scheduler.end.expected_steps
    while server.scheduler.ledger.num_trained < total and events.now < 2 * RUN_S:
        events.advance()()
    return {
        "Workers": str(size),
        "Efficiency": f"{RUN_S / max(worker.last_pass_s for worker in server.workers):.3f}",
        "Missed or repeated": str(total - server.scheduler.counts.trained + server.scheduler.counts.repeated),
        "Reports/s each": f"{len(server.report_bytes) / size / events.now:.1f}",
        "Plans/s": f"{len(server.assignment_bytes) / size / events.now:.1f}",
        "Report (B)": f"{statistics.fmean(server.report_bytes):.0f}",
        "Assignment (B)": f"{statistics.fmean(server.assignment_bytes):.0f}",
        "Share of a core": f"{server.cpu_s / events.now:.2%}",
        "Per worker": f"{server.cpu_s / events.now / size:.3%}",
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 32, 128, 1024])
    arguments = parser.parse_args()
    rows = [measure(size) for size in arguments.workers]
    return _bench.finish("planning", arguments, {}, list(rows[0]), [list(row.values()) for row in rows])


if __name__ == "__main__":
    sys.exit(main())
