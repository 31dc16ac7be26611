"""Decides how the optimizers make up for the steps of other workers, and when they are saved for a restart."""

from __future__ import annotations

from typing import NamedTuple
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from loscar._sync.server_group import ServerGroup
from loscar._sync.splitting.step_scaling import OptimizerScaler, UpdatePlan
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.system.critical_section import critical_section


class SavePlan(NamedTuple):
    """Save the optimizers' states after `step` steps. The server's checkpoint is at `checkpoint_step`."""

    step: int
    checkpoint_step: int


@critical_section
class SplitOptimizers:
    """Makes the plans that each process applies to its own optimizers. The training thread owns it.

    Attributes:
        num_model_steps: The run's steps when this loop began to train, which it may do with an earlier step's batch.
    """

    def __init__(self, servers: ServerGroup) -> None:
        self.num_model_steps = 0
        self._scalers: WeakKeyDictionary[Optimizer, OptimizerScaler] = WeakKeyDictionary()
        self._policy = TrainingPolicy.for_run(servers.primary.communicator.status.config)
        self._sync = servers.primary
        self._connection = servers.primary_connection
        self._cursor = self._connection.micro_batches.cursor
        self._stats = servers.stats
        self._sync.copies_sweeps = False  # `plan_save` makes these copies, between two of the script's steps.

    def add(self, optimizer: Optimizer, *, has_state: bool, state_age: int = 0) -> None:
        """Prepare for an optimizer's first update, which lacks the run's earlier steps unless it `has_state`.

        Args:
            state_age: Number of the script's steps since that state was saved.
        """
        missed_steps = 0 if has_state else max(self.num_model_steps, self._stats.script_steps[0] - 1)
        self._scalers[optimizer] = OptimizerScaler(optimizer, missed_steps, state_age if has_state else 0)

    def plan_update(self, optimizer: Optimizer) -> UpdatePlan:
        scaler = self._scalers[optimizer]
        with self._connection.micro_batches.condition:
            assignment, stride = self._cursor.assignment, self._cursor.stride
        plan = scaler.plan_share(optimizer, self._policy, assignment, stride)
        self._stats.momenta |= scaler.momenta
        return plan

    def plan_save(self, step: int, *, is_due: bool) -> SavePlan | None:
        """Copy a lone worker's model if that is due after `step` complete steps, and decide about the optimizers."""
        if not (is_due or self._sync.communicator.sweep_requests):
            return None
        with self._stats.count_overhead():
            has_copied = self._sync.copy_sweep()
        if has_copied:
            self._connection.request_heartbeat()  # The checkpoint's ledger needs all steps of the copy.
        # A lone worker's run resumes from one of its copies, so the optimizers should be from the same step.
        if is_due and (has_copied or not self._sync.communicator.is_in_lone_sweep):
            return SavePlan(step, self._cursor.receipt.checkpoint_step)
        return None

    def plan_last_save(self) -> SavePlan | None:
        """Decide about the optimizers of a script that is about to exit early."""
        steps = self._stats.script_steps
        return SavePlan(steps[-1], self._cursor.receipt.checkpoint_step) if steps else None
