"""What `loscar.attach` and the trainers' callbacks share: they are created first, and join once training begins."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from loscar._attach.loop import Loop
from loscar._attach.loop_gate import LoopFactory, LoopGate
from loscar._attach.work_splitting import DRAIN_TIMEOUT_S
from loscar._join import join
from loscar.session import Session

log = logging.getLogger("loscar.worker")

attached_blocks: list[DeferredSession] = []
"""The open `attach` blocks. A trainer's callback uses the session of the innermost."""


class DeferredSession:
    """Holds the arguments of `loscar.join` until the model is known, and then the session and its gate.

    Attributes:
        global_model_scope: Open while the module holds the global model.
    """

    def __init__(self, servers: str | None, **options: Any) -> None:
        self.session: Session | None = None
        self.options = options
        self.global_model_scope = ExitStack()
        self._servers = servers
        self._gate: LoopGate | None = None
        self._has_ended = False

    @property
    def progress(self) -> float | None:
        """The completed fraction of the run: 0 before joining, and None if the run has no fixed length."""
        return 0.0 if self.session is None else self.session.progress

    @property
    def loop(self) -> Loop | None:
        return None if self._gate is None else self._gate.loop

    @property
    def has_training_ended(self) -> bool:
        """Whether the script has reached the end of the training with which it joined."""
        return self._has_ended or (self.loop is not None and self.loop.has_ended)

    def _join(self, model: nn.Module, metadata: Mapping[str, Any], **arguments: Any) -> Session:
        """Call `loscar.join`. The user's metadata takes precedence over the detected `metadata`."""
        options = {**self.options, "metadata": {**metadata, **(self.options.get("metadata") or {})}}
        self.session = join(self._servers, model, **arguments, **options)
        return self.session

    def join_trainer(
        self, model: nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], make_loop: LoopFactory | None
    ) -> None:
        """Join before a trainer's first pass. `make_loop` is None if its `training_step` cannot be skipped."""
        self.close()
        self._has_ended = False
        session = self._join(model, metadata)
        if session.status.splits_work and not session.finished:
            self._gate = LoopGate()
            try:
                self._gate.start(session, optimizer, make_loop)
            except BaseException as error:
                self._close_gate(error)
                raise

    def finish_training(self) -> None:
        """Wait for the final model. This must precede the loading of a best model, which would count as training."""
        self.global_model_scope.close()
        if self.session is None or self.session.closed or self.has_training_ended:
            return
        self._has_ended = True
        (self.loop or self.session).finish()
        self.session.internals.step_counter.keeps_edits = True

    def send_remaining_progress(self) -> None:
        """Send the training that no round has collected yet before the script ends early, if its weights are finite."""
        session = self.session
        if session is None or session.finished or session.closed or session.internals.ranks is not None:
            return
        with suppress(Exception, KeyboardInterrupt):  # The device may have failed, and the user may not want to wait.
            self.global_model_scope.close()
            storages = session.internals.flat_model.storages
            if not all(values.sum(dtype=torch.float32).isfinite() for values in storages):
                return
            if self.loop is not None:
                self.loop.on_interrupt()
            if session.status.connected and not session.drain(DRAIN_TIMEOUT_S):
                log.warning("the last steps could not be sent within %.0f s", DRAIN_TIMEOUT_S)

    def _close_gate(self, error: BaseException | None = None) -> None:
        if self._gate is not None:
            self._gate.close(error)
            self._gate = None

    def close(self) -> None:
        """Leave the run at once, and keep the model as it is."""
        self._close_gate()
        self.global_model_scope.close()
        if self.session is not None:
            self.session.close()

    def exit_session(self, error: BaseException | None) -> None:
        """Leave the run as the end of a `with` block does: after an error at once, and otherwise after its end."""
        try:
            if error is None and self.loop is not None:
                self.loop.on_script_end()
        except BaseException as late_error:
            error = late_error
            raise
        finally:
            details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
            self._close_gate(error)
            self.global_model_scope.__exit__(*details)
            if self.session is not None:
                self.session.__exit__(*details)
