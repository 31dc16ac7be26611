"""Decides what follows when a training changes a tensor that the run does not average."""

from __future__ import annotations

import logging

from loscar_core.errors import ModelChangedError

log = logging.getLogger("loscar.worker")


class UnsharedState:
    """Collects such changes. They are harmless while a worker trains alone, or if all workers make them alike.

    Attributes:
        follows_all_passes: Whether this worker runs the script's whole loop on the same data as the others, and
            computes each of their forward passes that changes a buffer. Its buffers are then those of the script alone.
    """

    def __init__(self) -> None:
        self.follows_all_passes = False
        self._errors: list[ModelChangedError] = []

    def report(self, change: str, remedy: str, *, is_buffer: bool = True, is_saved: bool = True) -> None:
        """Record a change. `is_saved` says whether the tensor belongs in a model file."""
        if is_saved:
            log.warning("%s, so only the script's own files have it, and not the run's model file. %s", change, remedy)
        if not (is_buffer and self.follows_all_passes):
            error = ModelChangedError(f"{change}, but the run does not average it, so the workers' models would differ")
            self._errors.append(error.with_hint(remedy[0].lower() + remedy[1:]))

    def require_none(self) -> None:
        """Raise ModelChangedError if this worker's model may have come to differ from the others'."""
        if self._errors:
            raise self._errors[0]
