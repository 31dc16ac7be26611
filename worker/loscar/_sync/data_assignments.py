"""Shares a worker's data cursors between the training thread and the I/O thread.

A cursor tracks which samples of one dataset the server has assigned to this worker, and which of them are trained. The
training thread consumes samples. The I/O thread reports them in heartbeats and receives new assignments in the replies.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from loscar_core.data.micro_batches import MicroBatchAssignment, MicroBatchCursor, MicroBatchReport
from loscar_core.data.sample_cursor import DataCursor
from loscar_core.data.sample_ranges import DataAssignment
from loscar_core.errors import ConfigError


class DataCursorTable:
    """Tracks, for each dataset, which samples the server has assigned to this worker and which it has trained on.

    Attributes:
        condition: Guards the cursors, and is notified when new assignments arrive.
        by_name: The cursor that holds this state for each dataset, keyed by the dataset's name.
        micro_batches: The worker's micro-batches in a run that splits a script's work.
        follows_micro_batches: Whether the training loop computes only the micro-batches that are assigned to it.
        make_micro_batch_report: Describes the loop's state in such a run; None until the loop has joined.
        awaits_micro_batches: Whether the worker has asked for micro-batches and the reply is outstanding.
        needs_settings: Whether the server may not know the script's settings yet.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.by_name: dict[str, DataCursor] = {}
        self.micro_batches = MicroBatchCursor()
        self.follows_micro_batches = False
        self.make_micro_batch_report: Callable[[], MicroBatchReport] | None = None
        self.awaits_micro_batches = False
        self.needs_settings = True
        self._pending_heartbeat_ns = 0  # Timestamp of the report that awaits its reply, or 0.

    def cursor_for_dataset(self, spec: DataAssignment, batch_size: int) -> DataCursor:
        """Return the tracker of a dataset's assigned samples, creating it on first use.

        Raises:
            ConfigError: If a different dataset has the same name.
        """
        with self.condition:
            cursor = self.by_name.setdefault(spec.name, DataCursor(spec, batch_size))
        if cursor.spec != spec:
            raise ConfigError(f"this worker already reads another dataset named {spec.name!r}").with_hint(
                "give each dataset its own name=…"
            )
        return cursor

    def on_step(self) -> None:
        """Record that an optimizer step has trained on the oldest outstanding batches of each batch sampler."""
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
        """Return each dataset's sample usage for a heartbeat, or nothing while an earlier report awaits its reply."""
        with self.condition:
            if self._pending_heartbeat_ns or not self.by_name:
                return ()
            self._pending_heartbeat_ns = timestamp_ns
            return tuple(cursor.make_report() for cursor in self.by_name.values())

    def on_reply(self, timestamp_ns: int, replies: tuple[DataAssignment, ...]) -> bool:
        """Store the samples that a heartbeat reply assigns, and return whether any dataset needs more at once."""
        with self.condition:
            if timestamp_ns != self._pending_heartbeat_ns:
                return False
            self._pending_heartbeat_ns = 0
            for reply in replies:
                self.by_name[reply.name].on_reply(reply)
            self.condition.notify_all()
            return any(cursor.should_request_samples() for cursor in self.by_name.values())

    def report_micro_batches(self) -> MicroBatchReport | None:
        """Return the position of the training loop for a heartbeat, or None if the run does not split it."""
        with self.condition:
            return None if self.make_micro_batch_report is None else self.make_micro_batch_report()

    def on_micro_batches(self, assignment: MicroBatchAssignment) -> None:
        """Store the micro-batches that a heartbeat reply assigns."""
        with self.condition:
            self.micro_batches.on_assignment(assignment)
            self.awaits_micro_batches = self.needs_settings = False
            self.condition.notify_all()

    def on_disconnect(self) -> None:
        """Stop expecting a reply to the last report of used samples, because the stream has ended."""
        with self.condition:
            self._pending_heartbeat_ns = 0
            self.needs_settings = True
            for cursor in self.by_name.values():
                cursor.is_refilling = False
