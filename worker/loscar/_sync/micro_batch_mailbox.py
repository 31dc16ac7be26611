"""Shares a worker's micro-batches between the training thread and the I/O thread.

The training thread computes them. The I/O thread reports them in heartbeats, and receives further ones in the replies.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from loscar_core.data.micro_batches import MicroBatchAssignment, MicroBatchCursor, MicroBatchReport


class MicroBatchMailbox:
    """The state of a worker's loop that both threads use.

    Attributes:
        condition: Guards the attributes, and is notified when new assignments arrive.
        cursor: The worker's micro-batches in a run that splits a script's work.
        follows_micro_batches: Whether the training loop computes only the micro-batches that are assigned to it.
        make_micro_batch_report: Describes the loop's state in such a run; None until the loop has joined.
        awaits_micro_batches: Whether the worker has asked for micro-batches and the reply is outstanding.
        needs_settings: Whether the server may not know the script's settings yet.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.cursor = MicroBatchCursor()
        self.follows_micro_batches = False
        self.make_micro_batch_report: Callable[[], MicroBatchReport] | None = None
        self.awaits_micro_batches = False
        self.needs_settings = True

    # --- Called on the I/O thread ---------------------------------------------------------------------------

    def report_micro_batches(self) -> MicroBatchReport | None:
        """Return the position of the training loop for a heartbeat, or None if the run does not split it."""
        with self.condition:
            return None if self.make_micro_batch_report is None else self.make_micro_batch_report()

    def on_micro_batches(self, assignment: MicroBatchAssignment) -> None:
        """Store the micro-batches that a heartbeat reply assigns."""
        with self.condition:
            self.cursor.on_assignment(assignment)
            self.awaits_micro_batches = self.needs_settings = False
            self.condition.notify_all()

    def on_disconnect(self) -> None:
        """Send the script's settings again, because the next stream may reach another server."""
        with self.condition:
            self.needs_settings = True
