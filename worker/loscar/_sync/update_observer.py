"""The interface for observing a worker's contributions and updates, used by audits and tests."""

from __future__ import annotations

from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import ModelUpdate
from loscar_core.worker.state_machine import WorkerStateMachine


class SyncObserver:
    """Callbacks for what a worker sends to the server and merges into its model. The worker waits for each call.

    This class ignores all of them, and serves a worker that nothing observes.
    """

    def on_contribution(self, engine: WorkerStateMachine, record: ContributionRecord) -> None:
        """Called on the I/O thread after the worker's update for a round was encoded, and before any of it is sent."""

    def before_merge(self, update: ModelUpdate) -> None:
        """Called in the training thread before an update is applied to the model.

        The arrays of an `AggregateUpdate` or `CatchUpUpdate` are empty, except for a catch-up after a long absence. If
        several aggregates of the same coordinates were queued, the last one applies their combined change.
        """

    def after_merge(self, update: ModelUpdate) -> None:
        """Called in the training thread after an update was applied to the model."""


NO_OBSERVER = SyncObserver()
