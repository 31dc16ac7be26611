"""Passes validation losses from a script, or from the evaluations of its trainer, to the open sessions."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, SupportsFloat

from loscar._torch.patches import Patches

LOSS_NAME = re.compile(r"(e?val|valid|validation|dev)[\W_](.*[\W_])?loss|loss[\W_](e?val|valid)", re.IGNORECASE)
"""Matches the beginning of names such as eval_loss, val/loss, val_loss_epoch and loss/validation."""

_listeners: list[Callable[[float], None]] = []


def watch_validation(patches: Patches, on_loss: Callable[[float], None]) -> None:
    """Call `on_loss` with each validation loss until `patches` is closed."""

    def report(metrics: Mapping[str, Any]) -> None:
        # Longer names belong to parts of the loss. A missing or non-scalar value must not stop the training.
        with suppress(TypeError, ValueError, RuntimeError):
            on_loss(float(metrics[min(filter(LOSS_NAME.match, metrics), key=len)]))

    def on_transformers_evaluation(on_evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        report(kwargs["metrics"] if "metrics" in kwargs else args[4])
        return on_evaluate(*args, **kwargs)

    def on_lightning_evaluation(on_run_end: Callable[[Any], Any], loop: Any) -> Any:
        results = on_run_end(loop)
        if loop.trainer.validating:  # Neither the sanity check nor a test.
            report(loop.trainer.callback_metrics)
        return results

    _listeners.append(on_loss)
    patches.callback(_listeners.remove, on_loss)
    if (callbacks := sys.modules.get("transformers.trainer_callback")) is not None:
        patches.replace(callbacks.CallbackHandler, "on_evaluate", on_transformers_evaluation)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        loop_class = getattr(sys.modules.get(f"{package}.loops"), "_EvaluationLoop", None)
        if hasattr(loop_class, "on_run_end"):
            patches.replace(loop_class, "on_run_end", on_lightning_evaluation)


def log_validation_loss(loss: SupportsFloat) -> None:
    """Show a validation loss in the run's status, dashboard and report. Without a run, this does nothing.

    The trainers of Transformers and Lightning need no such call. The value never affects training.

    Args:
        loss: A number, or a tensor with one element.

    Example:
        >>> loscar.log_validation_loss(0.25)
    """
    for on_loss in _listeners:
        on_loss(float(loss))
