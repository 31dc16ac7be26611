"""Passes validation losses from a script, or from the evaluations of its trainer, to the open sessions."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, SupportsFloat
from weakref import WeakSet

from loscar._torch.patches import Patches

LOSS_NAME = re.compile(r"(e?val|valid|validation|dev)[\W_](.*[\W_])?loss|loss[\W_](e?val|valid)", re.IGNORECASE)
"""Matches the beginning of names such as eval_loss, val/loss, val_loss_epoch and loss/validation."""

_observers: WeakSet[ValidationObserver] = WeakSet()


class ValidationObserver:
    """Calls `on_loss` with each validation loss between `start` and `close`."""

    def __init__(self, on_loss: Callable[[float], None]) -> None:
        self.on_loss = on_loss
        self._patches = Patches()

    def start(self) -> None:
        _observers.add(self)
        if (callbacks := sys.modules.get("transformers.trainer_callback")) is not None:
            self._patches.replace(callbacks.CallbackHandler, "on_evaluate", self._on_transformers_evaluation)
        for package in ("lightning.pytorch", "pytorch_lightning"):
            loop = getattr(sys.modules.get(f"{package}.loops"), "_EvaluationLoop", None)
            if hasattr(loop, "on_run_end"):
                self._patches.replace(loop, "on_run_end", self._on_lightning_evaluation)

    def close(self) -> None:
        _observers.discard(self)
        self._patches.close()

    def _on_transformers_evaluation(self, on_evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._report(kwargs["metrics"] if "metrics" in kwargs else args[4])
        return on_evaluate(*args, **kwargs)

    def _on_lightning_evaluation(self, on_run_end: Callable[[Any], Any], loop: Any) -> Any:
        results = on_run_end(loop)
        if loop.trainer.validating:  # Neither the sanity check nor a test.
            self._report(loop.trainer.callback_metrics)
        return results

    def _report(self, metrics: Mapping[str, Any]) -> None:
        # Longer names belong to parts of the loss. A missing or non-scalar value must not stop the training.
        with suppress(TypeError, ValueError, RuntimeError):
            self.on_loss(float(metrics[min(filter(LOSS_NAME.match, metrics), key=len)]))


def log_validation_loss(loss: SupportsFloat) -> None:
    """Show a validation loss in the run's status, dashboard and report. Without a run, this does nothing.

    The trainers of Transformers and Lightning need no such call. The value never affects training.

    Args:
        loss: A number, or a tensor with one element.

    Example:
        >>> loscar.log_validation_loss(0.25)
    """
    for observer in list(_observers):
        observer.on_loss(float(loss))
