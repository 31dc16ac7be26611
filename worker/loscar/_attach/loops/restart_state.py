"""Lets a plain loop continue after a restart, from its own checkpoint or by skipping forward from its first step."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from loscar._attach.loops.step_position import StepPosition
from loscar._attach.splitting.local_state import POSITION_KEY
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.files import MODEL_WRITERS
from loscar._hooks.patches import Patches
from loscar._sync.worker import Worker
from loscar_core.split_work.micro_batches import behind_run_error
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

CATCHING_UP_WARNING = (
    "the script skips forward from step %d: ignore what it logs and saves until training continues. "
    "Its own variables start anew (docs/runs.md)"
)


class RestartState:
    """Labels the script's checkpoints with their step, and notices if skipping forward has misled the script."""

    def __init__(self, worker: Worker, splitter: Splitter, position: StepPosition, optimizer: Optimizer) -> None:
        self._fsdp_modules = worker.flat_model.fsdp_modules
        self._splitter = splitter
        self._position = position
        self._optimizer = optimizer
        self._start_id = worker.status.start_id
        self._files = splitter.local_state
        self._pid = os.getpid()
        self._skipped_until = 0
        self._may_stop_by_mistake = False

    def announce_skipping(self) -> None:
        """Say if the script has to skip forward without getting its variables back."""
        first_step = self._splitter.settings.first_step
        if self._splitter.is_behind(first_step + 1):
            if self._splitter.is_main or self._files.created_at is not None:
                log.warning(CATCHING_UP_WARNING, first_step)
            else:
                log.info("catching up: the script skips the steps that the run has already trained", extra=KEY_FACT)

    def watch(self, patches: Patches) -> None:
        """Label the script's checkpoints until `patches` is closed."""
        for writer in MODEL_WRITERS:
            patches.wrap(writer, self._on_write)
        patches.callback(self._optimizer.register_state_dict_post_hook(self._add_position).remove)
        for module in self._fsdp_modules[:1]:  # Each rank must label its own shards, although only one may write.
            patches.callback(module.register_state_dict_pre_hook(self._record_position).remove)

    def _add_position(self, _: Optimizer, state_dict: dict[str, Any]) -> None:
        # In the optimizer itself, a changing value would make `torch.compile` compile every step again.
        state_dict["param_groups"][0][POSITION_KEY] = f"{self._start_id}:{self._position.step}"

    def _on_write(self, write: Callable[..., Any], obj: object, f: object, *args: Any, **kwargs: Any) -> Any:
        self._files.record_output(f)
        self._record_position()
        return write(obj, f, *args, **kwargs)

    def _record_position(self, *_: object) -> None:
        """Record the step of the current weights, because a script may save them without its optimizer."""
        step = self._position.step
        has_own_weights = self._splitter.is_active and not self._splitter.is_behind(step) and os.getpid() == self._pid
        # After a first step with a learning rate of 0, the weights are those of a new start.
        if has_own_weights and step > 1:
            self._files.record_position(self._optimizer, f"{self._start_id}:{step}")

    def on_step(self, may_stop_early: Callable[[], bool]) -> None:
        """Track whether early stopping could now be a mistake.

        While the script skips, all of its evaluations see the same model, which looks like a plateau. That can mislead
        it for as many further steps as it has skipped.
        """
        step = self._position.step
        if self._splitter.is_behind(step):
            self._skipped_until = step + 1
        is_recent = step - self._skipped_until < self._skipped_until - self._splitter.settings.first_step
        self._may_stop_by_mistake = is_recent and may_stop_early()

    def forget_skipping(self) -> None:
        self._skipped_until = 0
        self._may_stop_by_mistake = False

    def check_end(self) -> None:
        """Raise ConfigError or warn if the main worker's loop may have ended because of its skipped steps."""
        splitter, step = self._splitter, self._position.step
        if not (self._may_stop_by_mistake and splitter.is_main and step != splitter.expected_steps):
            return
        if splitter.is_behind(step):  # The server cannot judge a loop that ends exactly at the run's position.
            raise behind_run_error(f"has ended at step {step}")
        log.warning(
            "the script has left its loop at step %d. If that is early stopping, the evaluations of the skipped "
            "steps have used up some of its patience; see loscar.is_catching_up",
            step,
        )
