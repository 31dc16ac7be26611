"""The interface of a phase handler.

There are two handlers: `Recovery` while the server has no replica, and `Training` once it has one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from loscar_core.protocol.messages import (
    Hello,
    WorkerMessage,
)
from loscar_core.protocol.round_plan import ends_with_async_round
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase, ServerState


class PhaseHandler:
    """The base class of the objects that handle the server's events. By default, an event is ignored.

    Attributes:
        aggregator: The global model and its rounds; None if the server has no model yet.
        is_recovering: Whether the server is looking for a copy of an existing run's global model.
    """

    aggregator: SyncAggregator | None = None
    is_recovering = False

    def __init__(self, server: ServerState) -> None:
        self.server = server
        self.members = server.members
        self.limits = server.limits

    @property
    def now(self) -> float:
        return self.server.now

    def on_enter(self) -> None:
        """Take over the members that are already connected when this handler is installed."""

    def advance(self) -> PhaseHandler | None:
        """Take every action that the current state allows, and return the next phase's handler if this one is done."""

    def finish(self, reason: str) -> None:
        """End the run without another round."""

    def on_member_joined(self, member: Member, hello: Hello) -> None:
        """Handle a worker that has joined. `hello` is its first message as it was sent.

        In `member.hello`, the model state of a straggler has been removed.
        """

    def on_member_left(self, member: Member, *, permanently: bool) -> None:
        """Handle a member's departure. If `permanently` is true, the worker will not reconnect."""

    def on_message(self, member: Member, message: WorkerMessage) -> bool:
        """Handle a worker's message about a round or a model transfer, and return whether to call `advance` next."""
        return False

    def on_outbox_empty(self, member: Member) -> None:
        """Queue more data for a worker whose send queue has become empty."""

    def tick(self) -> None:
        """Act on the deadlines that have passed."""

    def deadlines(self) -> Iterator[float | None]:
        """Yield the server times at which `tick` has to be called. None values are ignored."""
        return iter(())

    def is_straggler_replica(self, hello: Hello) -> bool:
        """Return whether a joining worker's replica comes from asynchronous rounds of its own.

        Such a copy differs from the other workers' copies, so the run cannot be recovered from it.
        """
        return ends_with_async_round(hello.recent_rounds)

    def elapsed_s(self, now: float) -> float:
        """Return the run time in seconds, or -1 before round 1."""
        return -1.0

    def find_reason_to_end(self) -> str | None:
        """Return why the run can end now that a worker has taken its last step, or None if it has to continue."""

    def delivery_timeout_s(self, member: Member) -> float:
        """Return the seconds after the run's end for which an exiting server still sends `member` the model."""
        return math.inf

    def num_workers_awaited_by(self, member: Member) -> int:
        """Return the number of workers that `member` is waiting for."""
        if self.server.phase in (ServerPhase.WAITING, ServerPhase.SYNCING):
            return self.server.num_workers_awaited_at_start
        return sum(not m.stats.report.done for m in self.members.workers()) if member.stats.report.done else 0
