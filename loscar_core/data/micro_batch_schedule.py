"""Assigns the micro-batches of a training script to workers, for runs that split the script's work.

Every worker runs the script's whole loop, so all of them see the same numbered sequence of micro-batches. A worker
computes those that are assigned to it and skips the others. The server assigns each number to the worker that can start
it first (list scheduling). The assignments are therefore interleaved in proportion to the workers' speeds, and all
loops stay at about the same position.

Numbers are assigned ahead of time, so that no worker waits for the network. An assignment is never revoked: a loop
cannot go back, so the micro-batches of a worker that fails are not trained.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedMessageError

MAX_QUEUED_MICRO_BATCHES = 1024
"""Maximum number of micro-batches that one worker holds, and that one report causes to be assigned."""

MAX_LOOKAHEAD_S = 3600.0
MIN_MICRO_BATCH_S = 1e-4

MIN_COMPUTE_COST_FRACTION = 0.1
"""Lower bound of the extra time for computing a micro-batch instead of skipping it, as a fraction of the total."""

STRIDE_WINDOW = 16
"""Number of recent assignments from which a worker estimates its share of the work."""


@dataclass(frozen=True, slots=True)
class MicroBatchReport:
    """A worker's position in the training loop, which it sends with each heartbeat.

    Attributes:
        total_steps: Number of optimizer steps of the script. All workers must agree on it.
        per_step: Number of micro-batches in the script's first step. All workers must agree on it.
        position: Number of the next micro-batch that the loop will begin.
        frontier: The worker knows which of the micro-batches below this number are its own.
        num_queued: Number of micro-batches that the worker holds and has not begun.
        compute_s: Seconds that the loop needs for a micro-batch that it computes.
        skip_s: Seconds that the loop needs for a micro-batch that it skips.
        lookahead_s: How many seconds ahead the worker wants to know its assignments.
    """

    total_steps: int
    per_step: int
    position: int = 0
    frontier: int = 0
    num_queued: int = 0
    compute_s: float = 0.0
    skip_s: float = 0.0
    lookahead_s: float = 0.0

    def __post_init__(self) -> None:
        if not 0 < self.per_step * self.total_steps < 1 << 62 or not max(self.position, self.frontier) < 1 << 62:
            raise MalformedMessageError(f"a micro-batch report has counts that are out of range: {self}")
        if not all(0 <= seconds <= MAX_LOOKAHEAD_S for seconds in (self.compute_s, self.skip_s, self.lookahead_s)):
            raise MalformedMessageError(f"a micro-batch report has durations that are out of range: {self}")


@dataclass(frozen=True, slots=True)
class MicroBatchAssignment:
    """The server's reply to a `MicroBatchReport`.

    Attributes:
        frontier: All micro-batches below this number are assigned.
        numbers: The worker's micro-batches from the report's `frontier` on, in ascending order.
    """

    frontier: int
    numbers: tuple[int, ...] = ()


@dataclass(slots=True)
class _ScheduledWorker:
    report: MicroBatchReport
    reported_s: float
    unconfirmed: list[int]  # Assigned numbers that the worker may not know yet.

    @property
    def num_held(self) -> int:
        return self.report.num_queued + len(self.unconfirmed)

    def start_time_s(self, number: int) -> float:
        """Return the time at which the worker's loop would reach micro-batch `number`."""
        report = self.report
        extra_s = max(report.compute_s - report.skip_s, MIN_COMPUTE_COST_FRACTION * report.compute_s)
        return self.reported_s + (number - report.position) * report.skip_s + self.num_held * extra_s


class MicroBatchScheduler:
    """The server's side of the assignment.

    Args:
        max_silence_s: A worker whose last report is older than this receives no further micro-batches.
        position: The `position` from a checkpoint, at which a resumed run continues.

    Attributes:
        position: The workers have begun all micro-batches below this number.

    Example:
        >>> scheduler = MicroBatchScheduler(max_silence_s=5.0)
        >>> scheduler.on_report(b"a", MicroBatchReport(100, 4, compute_s=1.0, lookahead_s=2.0), now=0.0)
        MicroBatchAssignment(frontier=3, numbers=(0, 1, 2))
    """

    def __init__(self, max_silence_s: float, position: int = 0) -> None:
        self.position = position
        self._max_silence_s = max_silence_s
        self._frontier = position
        self._resumed_position = position
        self._loop: MicroBatchReport | None = None  # The report that defined the number and the size of the steps.
        self._workers: dict[bytes, _ScheduledWorker] = {}
        self._undelivered: dict[bytes, list[int]] = {}  # Assignments of disconnected workers.

    @property
    def progress(self) -> float | None:
        """Completed fraction of the script's steps, or None before the first report."""
        loop = self._loop
        return None if loop is None else min(1.0, self.position / (loop.total_steps * loop.per_step))

    def on_report(self, worker_id: bytes, report: MicroBatchReport, now: float) -> MicroBatchAssignment:
        """Record a worker's position, extend the schedule as far as it asks, and return its assignments.

        Raises:
            ConfigError: If the worker's loop differs from that of the other workers.
        """
        self._check_loop(report)
        previous = self._workers.get(worker_id)
        unconfirmed = self._undelivered.pop(worker_id, []) if previous is None else previous.unconfirmed
        worker = self._workers[worker_id] = _ScheduledWorker(report, now, unconfirmed)
        del worker.unconfirmed[: bisect_left(worker.unconfirmed, max(report.frontier, report.position))]
        self._frontier = max(self._frontier, report.frontier)  # A previous server may have assigned these numbers.

        active = [other for other in self._workers.values() if now - other.reported_s <= self._max_silence_s]
        busy_positions = (other.report.position for other in active if other.report.num_queued)
        self.position = max(self.position, min(busy_positions, default=0))
        self._assign_until(active, now + report.lookahead_s)
        return MicroBatchAssignment(self._frontier, tuple(worker.unconfirmed))

    def _check_loop(self, report: MicroBatchReport) -> None:
        """Require the same steps as the other workers report, or adopt those of `report` if no other worker is left."""
        loop = self._loop = self._loop or report
        if (report.total_steps, report.per_step) == (loop.total_steps, loop.per_step):
            return
        if self._workers:
            raise ConfigError(
                f"this worker's script takes {report.total_steps} steps of {report.per_step} micro-batches, "
                f"but the run takes {loop.total_steps} steps of {loop.per_step}"
            ).with_hint("run the same command with the same batch size and gradient accumulation on all machines")
        # The new loop numbers its micro-batches differently, so only the number of completed steps carries over.
        num_steps = (self.position - self._resumed_position) // loop.per_step
        self.position = self._frontier = self._resumed_position + num_steps * report.per_step
        self._undelivered.clear()
        self._loop = report

    def _assign_until(self, workers: list[_ScheduledWorker], horizon_s: float) -> None:
        # The first steps of a run, and those before the checkpoint of a resumed script, need no assignment.
        self._frontier = max(self._frontier, min(worker.report.position for worker in workers))
        for number in range(self._frontier, self._frontier + MAX_QUEUED_MICRO_BATCHES):
            candidates = [w for w in workers if w.report.position <= number and w.num_held < MAX_QUEUED_MICRO_BATCHES]
            first = min(candidates, key=lambda w: (w.start_time_s(number), w.num_held), default=None)
            if first is None or first.start_time_s(number) > horizon_s:
                return
            first.unconfirmed.append(number)
            self._frontier = number + 1

    def on_leave(self, worker_id: bytes, *, may_return: bool = False) -> int:
        """Stop assigning micro-batches to a worker, and return about how many it still holds.

        Args:
            worker_id: The worker that has left, lost its connection or stopped training.
            may_return: Whether to keep the assignments that have not reached the worker, for its next report.
        """
        worker = self._workers.pop(worker_id, None)
        if worker is None:
            return 0
        if may_return and worker.unconfirmed:
            self._undelivered[worker_id] = worker.unconfirmed
        return worker.num_held


class MicroBatchCursor:
    """A worker's side of the assignment. It is not thread-safe.

    Attributes:
        position: Number of the next micro-batch that the loop will begin.
        frontier: The owner of every micro-batch below this number is known.
        queue: This worker's micro-batches that the loop has not begun, in ascending order.
    """

    def __init__(self) -> None:
        self.position = 0
        self.frontier = 0
        self.queue: deque[int] = deque()
        self._recent: deque[int] = deque(maxlen=STRIDE_WINDOW)

    @property
    def stride(self) -> float:
        """Mean distance between this worker's recent micro-batches, which is the inverse of its share of the work."""
        numbers = [*self._recent, *list(self.queue)[:STRIDE_WINDOW]]
        return (numbers[-1] - numbers[0]) / (len(numbers) - 1) if len(numbers) > 1 else 1.0

    def on_assignment(self, assignment: MicroBatchAssignment) -> None:
        """Queue the newly assigned micro-batches. Replies may repeat numbers that the worker knows already."""
        first_new = max(self.frontier, self.position)
        self.queue.extend(number for number in assignment.numbers if number >= first_new)
        self.frontier = max(self.frontier, assignment.frontier)

    def advance_to(self, position: int) -> None:
        """Move forward to `position`, because the micro-batches before it do not exist or are already trained."""
        self.position = max(self.position, position)
        while self.queue and self.queue[0] < self.position:
            self.queue.popleft()

    def begin_next(self) -> bool | None:
        """Begin the next micro-batch, and return whether it is this worker's. Return None if that is not known yet."""
        if self.position >= self.frontier:
            return None
        is_own = bool(self.queue) and self.queue[0] == self.position
        if is_own:
            self._recent.append(self.queue.popleft())
        self.position += 1
        return is_own
