"""The part that the callbacks for Transformers and Lightning share. `loscar.attach` installs them by itself."""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from torch import nn
from torch.optim import Optimizer

from loscar._attach.attach import AttachContext, attached_blocks
from loscar._attach.loop_gate import LoopFactory
from loscar._attach.script_report import no_optimizer_step_error
from loscar._attach.work_splitting import WorkSplitter
from loscar._torch.patches import Patches
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.validation import log_validation_loss
from loscar.session import Session
from loscar_core.errors import ConfigError

LOSS_NAME = re.compile(r"(e?val|valid|validation|dev)[\W_](.*[\W_])?loss|loss[\W_](e?val|valid)", re.IGNORECASE)
"""Matches the beginning of names such as eval_loss, val/loss, val_loss_epoch and loss/validation."""

_block_owners: dict[TrainerIntegration, threading.Thread] = {}
"""The callback that has opened an `attach` block itself and not closed it yet, if any, with its training thread."""


class TrainerIntegration:
    """Joins a run for a trainer through the enclosing `attach` block, and opens such a block if there is none.

    Attributes:
        is_automatic: Whether `attach` has installed the callback, so that it does nothing outside of such a block.
    """

    is_automatic = False

    def __init__(self, servers: str | None, **options: Any) -> None:
        self._servers = servers
        self._options = options
        self._run = self._make_block()  # Without a session, it makes the hooks do nothing until a training joins.
        self._patches = Patches()
        self._has_new_results = False  # Whether the trainer has evaluated or saved since `_save_results`.
        self._evaluated_until = 0  # The step up to which an earlier process has evaluated and saved.

    @property
    def session(self) -> Session | None:
        return self._run.session

    @property
    def progress(self) -> float | None:
        return self._run.progress

    @property
    def _training_session(self) -> Session | None:
        session = self.session
        return None if session is None or session.closed or self._run.has_training_ended else session

    @property
    def _splitter(self) -> WorkSplitter | None:
        return self._run.loop.splitter if self._run.loop else None

    def _make_block(self) -> AttachContext:
        return AttachContext(self._servers, exit_on_finish=False, options=self._options)

    def _select_run(self) -> bool:
        """Choose the block for a training that begins, and return False if that training does not join."""
        if not self.is_automatic:
            _close_abandoned_block()
        if not attached_blocks:
            self._run = self._make_block()
            return not self.is_automatic
        if attached_blocks[-1].session is not None:
            return False
        self._run = attached_blocks[-1]
        for name, value in self._options.items():
            self._run.options[name] = self._run.options.get(name) or value
        return True

    def _join(
        self, model: nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], make_loop: LoopFactory | None
    ) -> None:
        """Join through the selected block, and open it first if necessary."""
        if self._run not in attached_blocks:
            self._run.__enter__()
            _block_owners[self] = threading.current_thread()
        try:
            self._run.join_trainer(model, unwrap_optimizer(optimizer), metadata, make_loop)
        except BaseException as error:
            self._exit(error)  # An open block would join with whichever optimizer steps next.
            raise
        self._patches.close()
        self._patches = Patches()

    def _load_results(self, step: int) -> Any:
        """Return what an earlier process has saved if the trainer has to skip forward from `step`, or else None."""
        splitter = self._splitter
        saved = splitter.local_state.load("trainer") if splitter is not None and splitter.is_behind(step) else None
        self._evaluated_until, results = saved or (0, None)
        return results

    def _save_results(self, step: int, results: object) -> None:
        """Keep the trainer's record of its evaluations, which a restarted trainer does not repeat."""
        if self._splitter is not None and not self._is_quiet(step):
            self._splitter.local_state.save("trainer", (step, results))

    def _is_quiet(self, step: int) -> bool:
        """Return whether the trainer must not evaluate, save or log, because the model does not belong to `step`."""
        loop = self._run.loop
        return loop is not None and not loop.has_ended and (loop.is_behind or 0 < step <= self._evaluated_until)

    def _must_stop(self, step: int) -> bool:
        """Return whether the run has finished before the trainer."""
        return self._training_session is not None and self._training_session.finished and not self._is_quiet(step)

    def _agree_on_stop(self, *, wants_to_stop: bool) -> bool:
        return wants_to_stop and (self._splitter is None or self._splitter.is_main)

    def _load_global_model(self) -> bool:
        """Load the global model until its scope is closed, and return False if the local model stays instead."""
        session = self._training_session
        # With split work, the local model is the global one plus this worker's latest steps on the same data. It is
        # never older, whereas the global model stands still whenever a round waits for a slow or sleeping worker.
        if session is None or self._splitter is not None:
            return False
        # Schedule-free optimizers derive the evaluated weights from their own copy.
        if session.internals.ranks is None and session.internals.flat_model.shadow_weights.tensors:
            return False
        self._run.global_model_scope.enter_context(session.global_model())
        return True

    def _report_validation(self, metrics: Mapping[str, Any]) -> None:
        # Longer names belong to parts of the loss. A missing or non-scalar value must not stop the training.
        with suppress(TypeError, ValueError, RuntimeError):
            log_validation_loss(metrics[min(filter(LOSS_NAME.match, metrics), key=len)])

    def _exit(self, error: BaseException | None) -> None:
        """Clean up after a training that may have failed, and exit the block if this callback has opened it."""
        self._patches.close()
        error_type = None if error is None else type(error)
        if _block_owners.pop(self, None) is not None:
            self._run.__exit__(error_type, error, None)
        else:
            self._run.global_model_scope.__exit__(error_type, error, None)

    def _finish(self) -> None:
        """Wait for the final model, and then leave the model to the trainer, which may load its best one.

        Raises:
            ConfigError: If this callback has opened the block, and the trainer has ended without joining.
        """
        has_missed_run = self in _block_owners and self.session is None
        self._run.finish_training()
        self._close()
        if has_missed_run:
            raise no_optimizer_step_error()

    def _close(self) -> None:
        """Undo the trainer's patches, and leave the run at once if this callback has opened the block."""
        self._patches.close()
        if _block_owners.pop(self, None) is not None:
            self._run.close()


def _close_abandoned_block() -> None:
    """Close the block of a training that has failed, because Transformers does not tell its callbacks about that.

    Raises:
        ConfigError: If another thread may still be training. A block observes the optimizers of all threads.
    """
    for owner, thread in list(_block_owners.items()):
        if thread is not threading.current_thread() and thread.is_alive():
            raise ConfigError("another thread of this process is training with a LoscarCallback").with_hint(
                "start each worker in a process of its own"
            )
        owner._close()


def is_early_stopping(callback: object) -> bool:
    return any("EarlyStop" in cls.__name__ for cls in type(callback).__mro__)
