"""Lets a site's plain loop read the global model between two steps, unless the sites' data are known to be alike.

With different data, a local model leans toward its site's, and so would everything that the script derives from it:
validation scores, checkpoints, a best model and moving averages. The first read after a step therefore swaps the global
model in, and the next training pass swaps it out. The training thread owns these objects.
"""

from __future__ import annotations

import logging
import sys
from itertools import islice

from torch import nn

from loscar._attach.loops.interception import is_called_from
from loscar._sync.worker import Worker
from loscar._torch.frames import iter_frames
from loscar._torch.module_calls import set_observing
from loscar_core.protocol.config import Aggregation
from loscar_core.protocol.training_policy import TrainingPolicy

log = logging.getLogger("loscar.worker")

MAX_EDITED_LOANS = 2
"""A loop that keeps writing to its weights must find the local ones, except where it clearly evaluates or saves."""

PURE_READS = frozenset({"state_dict", "__getstate__", "eval"})
NON_READS = frozenset({"named_children", "load_state_dict", "reset_running_stats"})

OWN_READERS = "loscar._sync.", "loscar._attach.attach", "loscar._attach.process.", "torch.optim.optimizer"
"""The modules that use the model without the script. The last one calls the listeners of a step."""

MIN_STEPS_BETWEEN_EVALUATIONS = 4
"""More frequent calls of `eval` are a part of the loop's steps."""

MAX_ROUND_WAIT_S = 60.0

MAX_ZERO_GRAD_DEPTH = 10


class GlobalReads:
    """Decides when the module holds the global model. The worker must have no ranks, which would have to agree."""

    def __init__(self, worker: Worker) -> None:
        assert worker.servers is not None
        self._worker = worker
        self._communicator = worker.servers.primary.communicator
        self._loan = worker.synchronizer.loan
        self._is_resting = False  # From a step until the next training pass.
        self._has_seen_pass = False  # Since the latest counted step.
        self._sees_passes = False
        self._trains_in_eval_mode = True
        self._has_announced = False
        self._evaluated_step = 0
        self._evaluated_round = 0

        config = self._communicator.status.config
        policy = TrainingPolicy.for_run(config)
        expects_different_data = config.drift_correction or config.aggregation is Aggregation.EQUAL
        self._data_may_differ = policy.detects_different_data or (policy.paces_sites and expects_different_data)

    def after_step(self) -> None:
        status = self._communicator.status
        if self._data_may_differ and not status.data_are_alike and status.has_peers and not self._worker.finished:
            self._is_resting = True
            set_observing(self._on_call, observing=True)

    def before_step(self, *, is_counted: bool) -> None:
        """Restore the local model. Without a visible forward pass, that would always be too late, so loans pause."""
        self.stop_resting()
        self._loan.end()
        if is_counted:
            self._sees_passes = self._has_seen_pass
            self._trains_in_eval_mode |= not self._has_seen_pass
            self._has_seen_pass = False

    def stop_resting(self) -> None:
        """Begin no loan until the next step."""
        self._is_resting = False
        set_observing(self._on_call, observing=False)

    def _on_call(self, module: nn.Module, _: object) -> None:
        """End the loan before a forward pass with gradients, unless it is an evaluation that lacks `no_grad`."""
        if module.training or self._trains_in_eval_mode:
            self._trains_in_eval_mode = not module.training
            self._has_seen_pass = True
            self.stop_resting()
            self._loan.end()

    def on_use(self, method: str) -> None:
        """Begin a loan before the script calls this method of a module, or "" for a direct use of parameters."""
        if not (self._is_resting and self._sees_passes) or self._loan.is_active or method in NON_READS:
            return
        worker = self._worker
        edits_weights = bool(worker.constraints.indices) or self._loan.num_edited >= MAX_EDITED_LOANS
        if (edits_weights and method not in PURE_READS) or worker.closed or worker.finished:
            return
        if not worker.synchronizer.may_finish or _is_clearing_gradients() or is_called_from(*OWN_READERS):
            return

        if method == "eval":
            self._wait_for_new_model()
        if worker.finished:
            return
        if not self._has_announced:
            self._has_announced = True
            log.info(
                "while the sites' data may differ, the script evaluates, averages and saves the global model instead "
                "of this machine's. Each step after which it reads the weights costs a few copies of the model"
            )
        self._loan.begin()

    def _wait_for_new_model(self) -> None:
        """Wait for a round, because a script would take two evaluations of one model for a reason to stop early."""
        worker = self._worker
        is_evaluation = worker.steps >= self._evaluated_step + MIN_STEPS_BETWEEN_EVALUATIONS
        if is_evaluation and not self._communicator.status.config.has_fixed_sync_schedule:  # Those rounds need steps.
            worker.synchronizer.wait_for_round(self._evaluated_round + 1, MAX_ROUND_WAIT_S)
        self._evaluated_step = worker.steps
        self._evaluated_round = worker.round


def _is_clearing_gradients() -> bool:
    frames = islice(iter_frames(sys._getframe()), MAX_ZERO_GRAD_DEPTH)
    return any(frame.f_code is nn.Module.zero_grad.__code__ for frame in frames)
