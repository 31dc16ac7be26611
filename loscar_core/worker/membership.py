"""A worker's identity and its standing with the server: its slot and its readiness."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.protocol.messages import Ready, WorkerMessage
from loscar_core.protocol.term_history import Position


@dataclass(slots=True)
class Membership:
    """The identity of a worker, its slot (its index in the run), and whether rounds may wait for it.

    Attributes:
        incarnation: ID of this process, 16 bytes.
        requested_slot: Slot to request in the first hello, or None for any.
        slot: Slot that the server assigned; -1 before the first welcome.
        withholds_ready: Whether the Ready message, after which rounds wait for this worker, is held back.
    """

    name: str
    incarnation: bytes
    requested_slot: int | None
    slot: int = -1
    withholds_ready: bool = False
    _has_pending_ready: bool = False

    @property
    def preferred_slot(self) -> int | None:
        """The worker index to request on connecting: the last assigned one, or else the one that the user requested."""
        return self.slot if self.slot >= 0 else self.requested_slot

    def ready_messages(self, position: Position) -> list[WorkerMessage]:
        """Return the message that the worker can join rounds from `position` on, unless it is held back."""
        self._has_pending_ready = self.withholds_ready
        return [] if self.withholds_ready else [Ready(position)]

    def release_ready_message(self, position: Position) -> list[WorkerMessage]:
        """Stop holding back the message that the worker can join rounds, and return it if one is pending."""
        self.withholds_ready = False
        return self.ready_messages(position) if self._has_pending_ready else []

    def on_disconnect(self) -> None:
        """Drop a held-back Ready message, because the worker must first catch up again after it reconnects."""
        self._has_pending_ready = False
