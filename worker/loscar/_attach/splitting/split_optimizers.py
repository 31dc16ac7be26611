"""What a worker does for its optimizers because it takes only some of the script's steps, and may be restarted."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from weakref import WeakKeyDictionary, WeakSet, ref

from torch.optim import Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._attach.splitting.local_state import LocalState
from loscar._attach.splitting.step_scaling import (
    OptimizerScaler,
    record_changes,
    repeat_changes,
    scale_running_statistics,
)
from loscar._sync.worker import Worker
from loscar._torch.private_api import NormBase
from loscar._torch.shadow_weights import averaged_weights
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
)
from loscar_core.system.critical_section import critical_section
from loscar_core.units import ceil_div


@critical_section
class SplitOptimizers:
    """Scales, saves and restores the script's optimizers and running statistics. The training thread owns it.

    Args:
        first_step: The script's step at which this process has started.

    Attributes:
        local_state: The files with which this machine continues after a restart.
        after_restore: Called when an optimizer that has skipped its first steps has received its saved state.
    """

    def __init__(self, worker: Worker, first_step: int) -> None:
        self.local_state = LocalState(worker)
        self.after_restore: Callable[[], None] = lambda: None
        self._worker = worker
        self._first_step = first_step
        self._restored: WeakSet[Optimizer] = WeakSet()
        self._scalers: WeakKeyDictionary[Optimizer, OptimizerScaler] = WeakKeyDictionary()
        self._norm_layers = [ref(m) for m in worker.flat_model.module.modules() if isinstance(m, NormBase)]
        self._scaled_statistics = ExitStack()
        if (servers := worker.servers) is None:  # The other ranks call only `scale_step`.
            return
        config = servers.primary.communicator.status.config
        self._policy = TrainingPolicy.for_run(config)
        self._sync = servers.primary
        self._connection = servers.primary_connection
        self._cursor = self._connection.micro_batches.cursor
        self._stats = servers.stats
        self._sync.copies_sweeps = False  # `save_if_due` makes these copies, between two of the script's steps.

    def scale_statistics(self, stride: int) -> None:
        """Let each further batch count as `stride` batches in normalization layers. A stride of 1 undoes that."""
        if self._norm_layers:
            self._scaled_statistics.close()
            layers = (layer for reference in self._norm_layers if (layer := reference()) is not None)
            scale_running_statistics(layers, stride, self._scaled_statistics)

    def scale_step(self, optimizer: Optimizer, undo: ExitStack) -> None:
        """Let the optimizer make up for the steps that this worker omits, until `undo` is closed."""
        worker = self._worker
        if optimizer not in self._restored:
            self._restored.add(optimizer)
            step = worker.call("the first update", lambda: ceil_div(self._cursor.position, TICKS_PER_STEP) - 1)
            self.local_state.restore_optimizer(optimizer, step, self._first_step)
            if step > self._first_step:
                self.after_restore()
        if worker.ranks is None:
            self._scale(optimizer, undo)
        else:  # Each rank may see other gradients, but all of them must use the same learning rate.
            scale = partial(self._scale, optimizer)
            repeat_changes(optimizer, worker.call("an update", partial(record_changes, optimizer, scale)), undo)

    def _scale(self, optimizer: Optimizer, undo: ExitStack) -> None:
        if (scaler := self._scalers.get(optimizer)) is None:
            missed_steps = 0 if has_stepped(optimizer) else max(0, self._stats.script_steps[0] - 1)
            scaler = self._scalers[optimizer] = OptimizerScaler(optimizer, missed_steps)
        with self._connection.micro_batches.condition:
            assignment, stride = self._cursor.assignment, self._cursor.stride
        scaler.scale_to_share(optimizer, self._policy, assignment, stride, undo)
        self._stats.momenta |= scaler.momenta

    @property
    def may_save(self) -> bool:
        """Whether `save_if_due` may have anything to do."""
        return bool(self._sync.communicator.sweep_requests) or time.perf_counter() >= self.local_state.save_due_s

    def save_if_due(self, step: int) -> None:
        """Copy a lone worker's model and save the optimizers as far as that is due, after `step` complete steps."""
        has_copied = self._sync.copy_sweep()
        if has_copied:
            self._connection.request_heartbeat()  # The checkpoint's ledger needs all steps of the copy.
        if time.perf_counter() < self.local_state.save_due_s:
            return
        # A lone worker's run resumes from one of its copies, so the optimizers should be from the same step.
        if has_copied or not self._sync.communicator.is_in_lone_sweep:
            self.local_state.save_optimizers(step, self._cursor.receipt.checkpoint_step)

    def save_last_step(self) -> None:
        """Save the optimizers of a script that is about to exit early."""
        if self._stats.script_steps:
            self.local_state.save_optimizers(self._stats.script_steps[-1], self._cursor.receipt.checkpoint_step)

    def averaged_weights(self) -> ExitStack:
        """Return a context in which the model has the weights that a schedule-free optimizer would evaluate."""
        return averaged_weights(self._scalers)
