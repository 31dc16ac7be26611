"""The messages between a real `MicroBatchScheduler` and simulated training loops, under a virtual clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import (
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReceipt,
    MicroBatchReport,
)
from loscar_lab.simulator.events import EventQueue


class SimulatedLoop:
    """A training loop with the real cursor. A subclass decides what it computes, and how long that takes.

    Attributes:
        began_s: When the current pass began, or infinity between two passes.
        finished_s: When the loop ended. The next report is its last.
        fails_s: The time from which the loop sends nothing.
        backlog_s: The further time that its assignments spend in the queue of a slow link.
        report_times: When the loop has sent its reports.
        assignments: The assignments for this loop, each with the time at which the server has sent it.
    """

    def __init__(self) -> None:
        self.cursor = MicroBatchCursor()
        self.began_s = math.inf
        self.finished_s: float | None = None
        self.fails_s = math.inf
        self.backlog_s = 0.0
        self.report_times: list[float] = []
        self.assignments: list[tuple[float, MicroBatchAssignment]] = []

    def report(self) -> MicroBatchReport:
        raise NotImplementedError

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        self.cursor.on_assignment(assignment)


class ScheduledFleet:
    """Delivers reports, receipts and assignments after half a round trip. The first loop is the main worker's.

    Attributes:
        scheduler: Replacing it restarts the server, which loses the messages in flight.
    """

    def __init__(self, scheduler: MicroBatchScheduler, loops: Sequence[SimulatedLoop], rtt_s: float) -> None:
        self.events = EventQueue()
        self.scheduler = scheduler
        self._loops = loops
        self._rtt_s = rtt_s

    def transmit(self, deliver: Callable[[], None], backlog_s: float = 0.0) -> None:
        sent_to = self.scheduler
        self.events.call_later(self._rtt_s / 2 + backlog_s, lambda: deliver() if sent_to is self.scheduler else None)

    def report_early(self, index: int) -> None:
        """Send a loop's report now if its cursor asks for that. Further reports follow once per window."""
        loop = self._loops[index]
        if loop.cursor.claim_early_report():
            self._send_report(index, len(loop.report_times))

    def send_last_report(self, index: int) -> None:
        """Send the report with which a worker leaves."""
        self.transmit(partial(self._on_report, index, self._loops[index].report()))

    def _send_report(self, index: int, number: int) -> None:
        loop, now = self._loops[index], self.events.now
        is_superseded = number != len(loop.report_times)  # By an early report.
        if is_superseded or now >= loop.fails_s:
            return
        loop.report_times.append(now)
        self.transmit(partial(self._on_report, index, replace(loop.report(), busy_s=max(0.0, now - loop.began_s))))
        if loop.finished_s is None:
            self.events.call_later(loop.cursor.assignment.window_s, partial(self._send_report, index, number + 1))

    def _on_report(self, index: int, report: MicroBatchReport) -> None:
        name = str(index)
        record = self.scheduler.record(name.encode(), name, report, self.events.now, is_main=index == 0)
        record.rtt_s = self._rtt_s
        self.transmit(partial(setattr, self._loops[index].cursor, "receipt", MicroBatchReceipt(record.num_trained)))
        self._schedule_plan()

    def disconnect(self, index: int, sent_steps: int, *, may_return: bool) -> None:
        """Let the server notice that a loop's stream has ended."""

        def notice() -> None:
            self.scheduler.on_leave(str(index).encode(), self.events.now, 0, sent_steps, may_return=may_return)
            self._schedule_plan()

        self.transmit(notice)

    def _schedule_plan(self) -> None:
        if self.scheduler.plan_due_s < math.inf:
            self.events.call_at(max(self.events.now, self.scheduler.plan_due_s), self._plan_if_due)

    def _plan_if_due(self) -> None:
        scheduler, now = self.scheduler, self.events.now
        if now < scheduler.plan_due_s:
            return
        scheduler.release_departed(now)
        scheduler.plan(now)
        for record in scheduler.shares:
            loop, assignment = self._loops[int(record.name)], scheduler.make_assignment(record)
            loop.assignments.append((now, assignment))
            self.transmit(partial(loop.on_assignment, assignment), loop.backlog_s)
        self._schedule_plan()
