"""What `loscar.attach` and the trainers' callbacks share: they are created first, and join once training begins."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from torch import nn
from torch.optim import Optimizer

from loscar._attach.loop_gate import LoopGate
from loscar._join import join
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session


class DeferredSession:
    """Holds the arguments of `loscar.join` until the model is known, and then the session and its gate."""

    def __init__(self, servers: str | None, **options: Any) -> None:
        self.session: Session | None = None
        self._servers = servers
        self._initial_state: Mapping[str, Any] | None = options.pop("state_dict", None)
        self._options = options
        self._gate: LoopGate | None = None
        self._global_model_scope = ExitStack()  # Open while the module holds the global model.

    @property
    def progress(self) -> float | None:
        """The completed fraction of the run: 0 before joining, and None if the run has no fixed length."""
        return 0.0 if self.session is None else self.session.progress

    def _join(self, model: nn.Module, metadata: Mapping[str, Any], **arguments: Any) -> Session:
        """Call `loscar.join`. The user's metadata takes precedence over the detected `metadata`."""
        options = {**self._options, "metadata": {**metadata, **(self._options.get("metadata") or {})}}
        self.session = join(self._servers, model, **arguments, **options)
        self._initial_state = None
        return self.session

    def _start_gate_if_splitting(self, session: Session, optimizer: Optimizer) -> None:
        """Make a trainer skip the passes of other workers. Call this before its first pass."""
        self._close_gate()
        if session.finished or not session.status.splits_work:
            return
        self._gate = LoopGate(watches_loaders=False)
        try:
            self._gate.start(session, unwrap_optimizer(optimizer))
        except BaseException as error:
            self._close_gate(error)
            raise

    def _close_gate(self, error: BaseException | None = None) -> None:
        if self._gate is not None:
            self._gate.close(error)
            self._gate = None

    def _exit_session(self, error: BaseException | None) -> None:
        """Leave the run as the end of a `with` block does: after an error at once, and otherwise after its end."""
        details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
        self._close_gate(error)
        self._global_model_scope.__exit__(*details)
        if self.session is not None:
            self.session.__exit__(*details)
