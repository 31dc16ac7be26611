"""Records a worker's training: steps, run time, waits and losses."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from loscar._torch.host_copy import HostCopy
from loscar_core.array_pool import ArrayPool
from loscar_core.protocol.messages import WorkerReport
from loscar_core.worker.machine import WorkerEngine

MAX_PENDING_LOSSES = 64


class TrainingStats:
    """The log of one worker's training; written by the training thread, and shared by the halves of a session.

    Args:
        clock: seconds, monotonic.

    Attributes:
        clock: see above.
        steps: optimizer steps taken.
        idle_s: seconds in which training waited for the service.
        overhead_s: seconds that the training thread spent on averaging, without waits.
        draining: whether the worker takes no more steps, and waits for the run's end.
        loss: the training loss of the last report, on a GPU of the one before; None at first.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.steps = 0
        self.idle_s = 0.0
        self.overhead_s = 0.0
        self.draining = False
        self.loss: float | None = None
        self._first: WorkerEngine | None = None  # shard 0's, once the run has begun
        self._t0 = 0.0
        self._joined_s = 0.0
        self._progress: float | None = None
        self._elapsed_s, self._elapsed_at_s = math.nan, 0.0  # the run's clock, and when this thread saw it
        self._ended_s: float | None = None
        self._losses: deque[Tensor | float] = deque(maxlen=MAX_PENDING_LOSSES)
        self._read: HostCopy | None = None  # losses on their way to the host
        self._waits: list[tuple[float, float]] = []
        self._waited_at_step = -1

    def start_training(self, engine: WorkerEngine) -> None:
        """Training begins; `engine` is that of shard 0."""
        self._first = engine
        self._joined_s = max(0.0, engine.elapsed_s)
        self._t0 = self.clock() - self._joined_s

    def end_training(self) -> None:
        """The run is over."""
        self._ended_s = self.elapsed_s

    @property
    def started(self) -> bool:
        """Whether the run has started for this worker."""
        return self._first is not None

    @property
    def elapsed_s(self) -> float:
        """Seconds of run time; those before this worker joined count."""
        if not self.started:
            return 0.0
        return self.elapsed_at(self.clock()) if self._ended_s is None else self._ended_s

    def elapsed_at(self, clock_s: float) -> float:
        """Seconds of run time at a time of the clock."""
        return clock_s - self._t0

    @property
    def idle_fraction(self) -> float:
        """Share of this worker's run time in which the training thread waited for the service."""
        own = self.elapsed_s - self._joined_s
        return self.idle_s / own if own > 0 else 0.0

    @property
    def progress(self) -> float | None:
        """See `BaseSession.progress`; for the training thread only."""
        first = self._first
        if first is None or first.config is None:
            return 0.0
        if self._ended_s is not None:
            return 1.0
        if first.elapsed_s != self._elapsed_s:
            self._elapsed_s, self._elapsed_at_s = first.elapsed_s, self.clock()
        # The run's clock stands still while there is no server, so this one does, too.
        since_s = 0.0 if first.plan is None else self.clock() - self._elapsed_at_s
        steps = max(self.steps, first.global_steps)
        now = first.run_progress(self._elapsed_s + since_s, steps)
        if now is not None:
            self._progress = max(self._progress or 0.0, now)
        return self._progress

    def restart_progress(self) -> None:
        """Let `progress` decrease once, since the run was rolled back or extended."""
        self._progress = None

    def report_loss(self, loss: Tensor | float) -> None:
        """A step's training loss, for the next report. Nobody waits for a tensor's value, and the tensor is not kept:
        CUDA graphs use its memory again."""
        self._losses.append(loss.detach().float().mean() if isinstance(loss, Tensor) else float(loss))

    def record_wait(self, waited_s: float) -> None:
        """The training thread has waited for the service."""
        ended_s = self.elapsed_s
        if self._waits and self._waited_at_step == self.steps:
            self._waits[-1] = (self._waits[-1][0], ended_s)  # continues the last wait
        else:
            self._waits.append((ended_s - waited_s, ended_s))
        self._waited_at_step = self.steps
        self.idle_s += waited_s

    def pop_waits(self) -> tuple[tuple[float, float], ...]:
        """(from, to) of the waits since the last call, in run time."""
        waits, self._waits = tuple(self._waits), []
        return waits

    def _read_losses(self) -> None:
        """Without a wait for a GPU, which may be many steps behind the training thread."""
        if self._read is None and self._losses:
            losses = [self._losses.popleft() for _ in range(len(self._losses))]  # more may come meanwhile
            if not any(isinstance(loss, Tensor) for loss in losses):
                self.loss = float(np.array(losses, np.float32).mean(dtype=float))
                return
            device = losses[-1].device if isinstance(losses[-1], Tensor) else torch.device("cpu")
            self._read = HostCopy(len(losses), ArrayPool())
            read = [torch.as_tensor(loss, dtype=torch.float32, device=device) for loss in losses]
            self._read.add(torch.stack(read), slice(None))
        if self._read is not None and self._read.is_ready:
            self.loss, self._read = float(self._read.values().mean(dtype=float)), None

    def make_report(self, engine: WorkerEngine) -> WorkerReport:
        """A heartbeat's figures; called on the event loop."""
        if engine.shard.index == 0:
            self._read_losses()
        ledger = engine.contribution_log
        return WorkerReport(
            self.steps,
            self.loss,
            self.idle_s,
            self.elapsed_s,
            ledger.sent,
            ledger.included,
            ledger.deferred,
            engine.bytes_up,
            engine.bytes_down,
            done=self.draining and engine.shard.index == 0,  # further shards end after shard 0
            overhead_s=self.overhead_s,
        )
