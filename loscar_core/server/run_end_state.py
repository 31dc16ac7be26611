"""Records why a run or its server is ending, and whose training steps the final model lacks."""

from __future__ import annotations

from dataclasses import dataclass, field

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.messages import StopRun


@dataclass(slots=True)
class RunEndState:
    """The state of a run's end. All fields but `dropped_steps` are empty while the run continues.

    Attributes:
        stop_reason: Reason why the run is ending or has ended.
        stop_request: The accepted request to stop the run, which members repeat to the next server.
        lost_progress: Reason why the final model lacks a worker's last training steps, by worker name.
        shutdown_reason: Reason why this server process no longer serves workers.
        dropped_steps: Steps that were dropped from late updates, by worker name.
    """

    stop_reason: str | None = None
    stop_request: StopRun | None = None
    lost_progress: dict[str, str] = field(default_factory=dict)
    shutdown_reason: str | None = None
    dropped_steps: dict[str, int] = field(default_factory=dict)

    @classmethod
    def from_checkpoint(cls, saved: SavedState) -> RunEndState:
        state = cls(dropped_steps=dict(saved.dropped_steps))
        if saved.finish_reason:
            state.stop(saved.finish_reason)
            state.lost_progress = dict(saved.lost_progress)
        elif saved.pending_stop_reason:
            state.accept_stop_request(saved.pending_stop_reason)
        return state

    @property
    def all_lost_progress(self) -> dict[str, str]:
        """The reasons in `lost_progress` together with the dropped steps, by worker name."""
        reasons = dict(self.lost_progress)
        for name, steps in self.dropped_steps.items():
            dropped = f"{steps} of its steps arrived late and were dropped, because the others had trained meanwhile"
            reasons[name] = f"{reasons[name]}, and {dropped}" if name in reasons else dropped
        return reasons

    def stop(self, reason: str) -> None:
        """Mark the run as ending. An earlier reason is kept."""
        if self.stop_reason is None:
            self.stop_reason = reason

    def accept_stop_request(self, reason: str) -> StopRun:
        """Mark the run as ending on request, and return the message that announces this to the members."""
        self.stop(reason)
        self.stop_request = StopRun(reason, relayed=True)
        return self.stop_request
