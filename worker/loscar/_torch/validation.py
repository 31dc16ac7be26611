"""Passes validation losses from a script, or from the evaluations of its trainer, to the open sessions."""

from __future__ import annotations

from collections.abc import Callable
from typing import SupportsFloat

from loscar._hooks.patches import Patches

_listeners: list[Callable[[float], None]] = []


def watch_validation(patches: Patches, on_loss: Callable[[float], None]) -> None:
    """Call `on_loss` with each validation loss until `patches` is closed."""
    _listeners.append(on_loss)
    patches.callback(_listeners.remove, on_loss)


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
