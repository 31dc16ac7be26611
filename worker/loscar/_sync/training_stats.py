"""Tracks a worker's steps, run time, waits and losses.

The training thread writes these values. The I/O thread reads them for its heartbeats.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._hooks.script_clock import script_clock
from loscar._sync.activity_log import ActivityLog
from loscar._sync.status import EngineStatus
from loscar._sync.work_meter import WorkMeter
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.optimizer_probe import KNOWN_MOMENTUM, Momentum
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import LOSS_WINDOW_STEPS, WorkerReport
from loscar_core.protocol.timeline import Activity
from loscar_core.split_work.ranges import Range
from loscar_core.system.critical_section import critical_section
from loscar_core.worker.run_steps import to_run_steps

MAX_PENDING_LOSSES = 64


@critical_section
class LossMeter:
    """Averages the recent training losses without making either thread wait for a GPU.

    Only `add` computes on the device, because PyTorch's MPS backend is not thread-safe.

    Attributes:
        mean: Mean of the losses between the last two calls of `update_mean` that had any, or None before the first.
        first: The first loss, or None until it has arrived on the host.
        steps_without_loss: Number of steps since the last loss was added.
    """

    def __init__(self) -> None:
        self.mean: float | None = None
        self.first: float | None = None
        self.steps_without_loss = 0
        self._pending: deque[HostCopy | float] = deque(maxlen=MAX_PENDING_LOSSES)
        self._unreported: deque[float] = deque(maxlen=MAX_PENDING_LOSSES)
        self._recent: deque[float] = deque(maxlen=LOSS_WINDOW_STEPS)
        self._lock = threading.Lock()

    @property
    def latest(self) -> float:
        """The last loss that has arrived on the host, or 0 before the first."""
        with self._lock:
            return self._recent[-1] if self._recent else 0.0

    def add(self, loss: Tensor | float) -> None:
        """Queue the loss of one step, and start its copy to the host."""
        self.steps_without_loss = 0
        if isinstance(loss, Tensor) and (loss.dim() or loss.requires_grad or not loss.is_cpu):
            copy: HostCopy | float = copy_to_host(loss.detach().float().mean().reshape(1))
        else:
            copy = float(loss)
        with self._lock:
            self._pending.append(copy)
            self._collect()

    def update_mean(self) -> None:
        with self._lock:
            self._collect()
            if self._unreported:
                self.mean = sum(self._unreported) / len(self._unreported)
                self._unreported.clear()

    def recent_mean(self) -> float | None:
        """Return the mean of the last `LOSS_WINDOW_STEPS` losses, or None if the latest steps have reported none."""
        with self._lock:
            self._collect()
            if not self._recent or self.steps_without_loss >= LOSS_WINDOW_STEPS // 2:
                return None
            return sum(self._recent) / len(self._recent)

    def _collect(self) -> None:
        """Record the losses that have arrived on the host."""
        while self._pending and getattr(self._pending[0], "is_ready", True):
            loss = self._pending.popleft()
            self._recent.append(float(loss.values()[0]) if isinstance(loss, HostCopy) else loss)
            self._unreported.append(self._recent[-1])
            if self.first is None:
                self.first = self._recent[-1]


def describe_device(device: torch.device) -> str:
    """Return a short name of `device` for the worker's status, such as "cpu" or "RTX 4090"."""
    if device.type != "cuda":
        return device.type
    return torch.cuda.get_device_name(device).removeprefix("NVIDIA ").removeprefix("GeForce ")


@critical_section
class TrainingStats:
    """The counters and timers of one worker.

    Attributes:
        clock: Returns monotonic time in seconds. `time.monotonic` is too coarse: on Windows, it ticks every 16 ms.
        device: Name of the device that holds the model, or an empty string if it is unknown.
        steps: Number of optimizer steps taken.
        samples_per_step: Samples or tokens in a recent step; 0 if unknown.
        idle_s: Seconds for which the training thread waited for a server.
        overhead_s: Seconds that the training thread spent on synchronization, excluding waits.
        activity: Divides the training thread's time, for display.
        draining: Whether the worker has stopped training and waits for the end of the run.
        is_leaving: Whether the worker has stopped training and sends its last steps without a final round.
        losses: The recent training losses.
        pass_weights: In a run that splits work, the factor for the loss of each pass of the last step; 0 if skipped.
        work: Measures the worker's share of the run. The default suits a virtual `clock`, by which LOSCAR's
            own code takes no time.
        num_edits: How often the training loop has changed the weights on purpose, outside of its steps.
        constrained: The ranges of the model's coordinates that the training loop keeps editing.
        tables: The ranges of the model's coordinates that belong to embedding tables.
        momenta: The optimizers' kinds of momentum. Only a worker that omits steps measures those of unusual classes.
        batch_fingerprint: A hash of the worker's first batches, or 0 if it is unknown.
    """

    def __init__(self, clock: Callable[[], float], device: str = "", work: WorkMeter | None = None) -> None:
        self.clock = clock
        self.device = device
        self.steps = 0
        self.samples_per_step = 0
        self.idle_s = 0.0
        self.overhead_s = 0.0
        self.draining = False
        self.is_leaving = False
        self.losses = LossMeter()
        self.pass_weights: tuple[float, ...] = ()
        self.work = work or WorkMeter(self.read_busy_s)
        self.activity = ActivityLog(clock)
        self.num_edits = 0
        self.constrained: tuple[Range, ...] = ()
        self.tables: tuple[Range, ...] = ()
        self.momenta: frozenset[Momentum] = frozenset()
        self.script_steps: list[int] = []  # See `ContributionBuilder`.
        self.batch_fingerprint = 0
        self._get_status: Callable[[], EngineStatus] | None = None  # Set when training starts.
        self._progress_lock = threading.Lock()  # A metrics thread may read the progress too.
        self._progress: float | None = None
        self._config: RunConfig | None = None  # The one to which `_progress` refers.
        self._server_elapsed_s = math.nan
        self._seen_at_s = 0.0  # Local time at which `_server_elapsed_s` was first seen.
        self._clock_at_run_start_s = 0.0
        self._joined_s = 0.0
        self._ended_s: float | None = None
        self._waits: list[tuple[float, float]] = []
        self._last_wait_step = -1

    def start_training(self, get_status: Callable[[], EngineStatus]) -> None:
        """Start the timers. `get_status` must describe the server that decides when the run ends."""
        self._joined_s = max(0.0, get_status().elapsed_s)
        self._clock_at_run_start_s = self.clock() - self._joined_s
        self._get_status = get_status
        self.activity.start()

    def record_optimizer(self, optimizer: Optimizer) -> None:
        """Add the momentum of an optimizer that trains the model to `momenta`, if its class shows the kind."""
        if type(optimizer) in KNOWN_MOMENTUM:
            self.momenta |= {KNOWN_MOMENTUM[type(optimizer)]}

    def end_training(self) -> None:
        """Stop the timers at the end of the run."""
        self._ended_s = self.elapsed_s
        self.activity.stop()

    @property
    def started(self) -> bool:
        return self._get_status is not None

    @property
    def elapsed_s(self) -> float:
        """Seconds since the start of the run, including the time before this worker joined."""
        if not self.started:
            return 0.0
        return self.clock() - self._clock_at_run_start_s if self._ended_s is None else self._ended_s

    def read_busy_s(self) -> float:
        """Return the reading of a clock that stands still while the training thread waits for a server."""
        return self.clock() - self.idle_s

    def elapsed_at(self, clock_s: float) -> float:
        """Convert a reading of `clock` to seconds since the start of the run."""
        return clock_s - self._clock_at_run_start_s

    @property
    def idle_fraction(self) -> float:
        """Fraction of the time since this worker joined that the training thread spent waiting for a server."""
        member_s = self.elapsed_s - self._joined_s
        return self.idle_s / member_s if member_s > 0 else 0.0

    @property
    def progress(self) -> float | None:
        """Completed fraction of the run, or None if it has no set end. It decreases if a server sets other limits."""
        if self._get_status is None:
            return 0.0
        if self._ended_s is not None:
            return 1.0
        with self._progress_lock:
            status = self._get_status()
            if status.config != self._config:
                self._config = status.config
                self._progress = None
            if status.elapsed_s != self._server_elapsed_s:
                self._server_elapsed_s = status.elapsed_s
                self._seen_at_s = self.clock()
            # The server's clock is extrapolated between two rounds, but it stops while there is no server.
            extrapolated_s = 0.0 if status.plan is None else self.clock() - self._seen_at_s
            progress = status.run_progress(status.elapsed_s + extrapolated_s, self.steps)
            if progress is not None:
                self._progress = max(self._progress or 0.0, progress)
            return self._progress

    def record_wait(self, waited_s: float) -> None:
        """Record a wait that has just ended. Waits without a step in between are combined into one interval."""
        ended_s = self.elapsed_s
        if self._waits and self._last_wait_step == self.steps:
            self._waits[-1] = (self._waits[-1][0], ended_s)
        else:
            self._waits.append((ended_s - waited_s, ended_s))
        self._last_wait_step = self.steps
        self.idle_s += waited_s
        self.activity.insert(Activity.WAITING, waited_s)

    def on_pass(self, step: int, per_step: int, *, is_own: bool) -> None:
        """Call `WorkMeter.on_pass`, and show the pass in the timeline."""
        self.activity.switch(Activity.COMPUTING if is_own else Activity.SKIPPING)
        self.work.on_pass(step, per_step, is_own=is_own)

    def on_update(self, *, applies: bool) -> None:
        """Call `WorkMeter.on_update`, and show the update in the timeline."""
        if self.work.position is not None:  # Otherwise the step's passes have preceded the join.
            self.activity.switch(Activity.COMPUTING if applies else Activity.SKIPPING)
        self.work.on_update(applies=applies)

    def record_overhead(self, duration_s: float) -> None:
        """Record work for the run that has just ended."""
        self.overhead_s += duration_s
        self.activity.insert(Activity.SYNCHRONIZING, duration_s)

    @contextmanager
    def count_overhead(self) -> Iterator[None]:
        """Add the duration of the block, without its waits, to `overhead_s`."""
        started_s = self.clock() - self.idle_s
        interrupted = self.activity.current
        self.activity.switch(Activity.SYNCHRONIZING)
        try:
            with script_clock.paused:
                yield
        finally:
            self.activity.switch(interrupted)
        self.overhead_s += self.clock() - self.idle_s - started_s

    def pop_waits(self) -> tuple[tuple[float, float], ...]:
        """Return the start and end, in run time, of each wait since the previous call."""
        waits, self._waits = tuple(self._waits), []
        return waits

    def make_report(self, status: EngineStatus, *, is_primary: bool = True) -> WorkerReport:
        """Build a heartbeat's report on the I/O thread. Only the primary server gets new losses and the timeline."""
        timeline = b""
        if is_primary:
            self.losses.update_mean()
            timeline = self.activity.pop_timeline()
        steps = self.steps
        return WorkerReport(
            steps,
            self.losses.mean,
            self.idle_s,
            self.elapsed_s,
            **status.traffic._asdict(),
            done=self.draining,
            overhead_s=self.overhead_s,
            device=self.device,
            batch_fingerprint=self.batch_fingerprint,
            step_offset=to_run_steps(steps, status.step_offset) - steps,
            work=self.work.make_report(),
            compute_s=self.activity.totals_s[Activity.COMPUTING],
            skip_s=self.activity.totals_s[Activity.SKIPPING],
            timeline=timeline,
            constrained=self.constrained,
            tables=self.tables,
        )
