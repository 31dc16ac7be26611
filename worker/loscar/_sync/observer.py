"""The interface for observing a worker's contributions and updates, used by audits and tests."""

from __future__ import annotations

from typing import Protocol

from loscar_core.worker.contribution_log import Record
from loscar_core.worker.effects import Update
from loscar_core.worker.machine import WorkerEngine


class Observer(Protocol):
    """Observes a worker. The worker waits until each method returns."""

    def contributing(self, engine: WorkerEngine, record: Record) -> None:
        """Called on the event loop after a contribution was taken, and before any of it is sent."""

    def merging(self, update: Update) -> None:
        """Called in the training thread before an update is applied to the model.

        An `Averaged` or `Moved` has no arrays, unless it ends a long absence. Of several averages of the same
        coordinates that wait, the last one changes the model for all.
        """

    def merged(self, update: Update) -> None:
        """Called in the training thread after that."""
