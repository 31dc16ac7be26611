"""Shares a worker's data cursors between the training thread and the I/O thread.

A cursor tracks which samples of one dataset the server has assigned to this worker, and which of them are trained. The
training thread consumes samples. The I/O thread reports them in heartbeats and receives new assignments in the replies.
"""

from __future__ import annotations

import threading

from loscar_core.data.sample_cursor import DataCursor
from loscar_core.data.sample_ranges import DataAssignment
from loscar_core.errors import ConfigError


class DataCursorTable:
    """A worker's data cursors, one per dataset.

    Attributes:
        condition: Guards the cursors, and is notified when new assignments arrive.
        by_name: The cursors, keyed by the name of their dataset.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.by_name: dict[str, DataCursor] = {}
        self._pending_heartbeat_ns = 0  # Timestamp of the report that awaits its reply, or 0.

    def cursor_for_dataset(self, spec: DataAssignment, batch_size: int) -> DataCursor:
        """Return the cursor for a dataset, creating it on first use. Raises ConfigError if the name is taken."""
        with self.condition:
            cursor = self.by_name.setdefault(spec.name, DataCursor(spec, batch_size))
        if cursor.spec != spec:
            raise ConfigError(f"this worker already reads another dataset named {spec.name!r}").with_hint(
                "give each dataset its own name=…"
            )
        return cursor

    def on_step(self) -> None:
        """Notify the cursors of batch samplers that an optimizer step has consumed their oldest batches."""
        with self.condition:
            for cursor in self.by_name.values():
                if not cursor.spec.is_itemized:
                    cursor.on_step()

    def release_untrained_samples(self) -> None:
        """Give all untrained samples back to the server, because this worker takes no more steps."""
        with self.condition:
            for cursor in self.by_name.values():
                cursor.release_untrained_samples()

    # --- Called on the I/O thread ---------------------------------------------------------------------------

    def make_report(self, timestamp_ns: int) -> tuple[DataAssignment, ...]:
        """Return the cursors' reports for a heartbeat, or nothing while an earlier report awaits its reply."""
        with self.condition:
            if self._pending_heartbeat_ns or not self.by_name:
                return ()
            self._pending_heartbeat_ns = timestamp_ns
            return tuple(cursor.make_report() for cursor in self.by_name.values())

    def on_reply(self, timestamp_ns: int, replies: tuple[DataAssignment, ...]) -> bool:
        """Store the assignments from a heartbeat reply, and return whether any cursor needs more samples at once."""
        with self.condition:
            if timestamp_ns != self._pending_heartbeat_ns:
                return False
            self._pending_heartbeat_ns = 0
            for reply in replies:
                self.by_name[reply.name].on_reply(reply)
            self.condition.notify_all()
            return any(cursor.should_request_samples() for cursor in self.by_name.values())

    def on_disconnect(self) -> None:
        """Stop expecting a reply to the pending report."""
        with self.condition:
            self._pending_heartbeat_ns = 0
            for cursor in self.by_name.values():
                cursor.on_reply_lost()
