"""The interface for observing a worker's contributions and updates, used by audits and tests."""

from __future__ import annotations

from typing import Protocol

from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import ModelUpdate
from loscar_core.worker.machine import WorkerEngine


class Observer(Protocol):
    """Observes a worker. The worker waits until each method returns."""

    def on_contribution(self, engine: WorkerEngine, record: ContributionRecord) -> None:
        """Called on the event loop after a contribution was taken, and before any of it is sent."""

    def before_merge(self, update: ModelUpdate) -> None:
        """Called in the training thread before an update is applied to the model.

        An `AggregateUpdate` or `CatchUpUpdate` has no arrays, unless it ends a long absence. Of several averages of the same
        coordinates that wait, the last one changes the model for all.
        """

    def after_merge(self, update: ModelUpdate) -> None:
        """Called in the training thread after that."""
