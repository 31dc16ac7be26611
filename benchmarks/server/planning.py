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
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from benchmarks import _bench
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchReport,
)
from loscar_proto.convert.fields import CONVERTER
from tests.harness.protocol.scheduled_fleet import ScheduledFleet, SimulatedLoop

PASS_S, RTT_S, RUN_S = 0.1, 0.2, 40.0


class TimedScheduler(MicroBatchScheduler):
    """The real scheduler, with a stopwatch around its calls."""

    def __init__(self) -> None:
        super().__init__(heartbeat_s=2.0)
        self.cpu_s = 0.0
        self.report_bytes: list[int] = []

    def record(self, worker_id: bytes, name: str, report: MicroBatchReport, *args: Any, **kwargs: Any) -> Any:
        self.report_bytes.append(CONVERTER.to_pb(report).ByteSize())
        return self._time(super().record, worker_id, name, report, *args, **kwargs)

    def plan(self, now: float) -> Any:
        return self._time(super().plan, now)

    def make_assignment(self, record: Any) -> Any:
        return self._time(super().make_assignment, record)

    def _time(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        started_s = time.process_time()
        result = method(*args, **kwargs)
        self.cpu_s += time.process_time() - started_s
        return result


class Worker(SimulatedLoop):
    """A loop whose passes only take time."""

    def __init__(self, fleet: ScheduledFleet, index: int, speed: float, generator: random.Random) -> None:
        super().__init__()
        self.speed = speed
        self.is_throttled = index % 3 == 1
        self.last_pass_s = 0.0
        self._index = index
        self._fleet = fleet
        self._events = fleet.events
        self._random = generator
        self._pass_s = PASS_S / speed
        self._num_timed = 1  # The loop knows its speed from the start.
        self._events.call_later(0.0, self._advance)

    def report(self) -> MicroBatchReport:
        return replace(self.cursor.make_report(1), compute_s=self._pass_s, num_timed=self._num_timed)

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        super().on_assignment(assignment)
        if self.began_s == math.inf:
            self._advance()

    def _advance(self) -> None:
        self._fleet.report_early(self._index)
        if self.cursor.begin_next_own(self._fleet.scheduler.end.expected_steps * TICKS_PER_STEP):
            self.began_s = self._events.now
            slowdown = 2 if self.is_throttled and self.began_s > RUN_S / 2 else 1
            self._events.call_later(slowdown * PASS_S / self.speed * self._random.gauss(1, 0.2), self._end_pass)

    def _end_pass(self) -> None:
        self.cursor.on_update(applies=True)
        self._num_timed += 1
        self.last_pass_s = self._events.now
        self._pass_s += 0.2 * (self.last_pass_s - self.began_s - self._pass_s)
        self.began_s = math.inf
        self._advance()


def measure(size: int) -> dict[str, str]:
    scheduler, generator = TimedScheduler(), random.Random(size)
    workers: list[Worker] = []
    fleet = ScheduledFleet(scheduler, workers, RTT_S)
    speeds = [1.0] + [4 ** -generator.random() for _ in range(size - 1)]
    workers += [Worker(fleet, index, speed, generator) for index, speed in enumerate(speeds)]
    mean_speed = sum(worker.speed * (0.75 if worker.is_throttled else 1) for worker in workers)
    total = scheduler.end.expected_steps = round(mean_speed * RUN_S / PASS_S)

    events = fleet.events
    while scheduler.ledger.num_trained < total and events.now < 2 * RUN_S:
        events.advance()()

    assignment_bytes = [CONVERTER.to_pb(sent).ByteSize() for worker in workers for _, sent in worker.assignments]
    return {
        "Workers": str(size),
        "Efficiency": f"{RUN_S / max(worker.last_pass_s for worker in workers):.3f}",
        "Missed or repeated": str(total - scheduler.counts.trained + scheduler.counts.repeated),
        "Reports/s each": f"{len(scheduler.report_bytes) / size / events.now:.1f}",
        "Plans/s": f"{len(assignment_bytes) / size / events.now:.1f}",
        "Report (B)": f"{statistics.fmean(scheduler.report_bytes):.0f}",
        "Assignment (B)": f"{statistics.fmean(assignment_bytes):.0f}",
        "Share of a core": f"{scheduler.cpu_s / events.now:.2%}",
        "Per worker": f"{scheduler.cpu_s / events.now / size:.3%}",
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 32, 128, 1024])
    arguments = parser.parse_args()
    rows = [measure(size) for size in arguments.workers]
    return _bench.finish("planning", arguments, {}, list(rows[0]), [list(row.values()) for row in rows])


if __name__ == "__main__":
    sys.exit(main())
