"""A worker's shares of the data sets, between its two threads."""

from __future__ import annotations

import threading

from loscar_core.data.cursor import DataCursor
from loscar_core.data.ranges import DataAssignment
from loscar_core.errors import ConfigError


class DataCursorTable:
    """A worker's shares, which its two threads use.

    Attributes:
        condition: guards them.
        by_name: one for each data set.
    """

    def __init__(self) -> None:
        self.condition = threading.Condition()
        self.by_name: dict[str, DataCursor] = {}
        self._asked_ns = 0  # the heartbeat whose answer is on its way

    def get_cursor(self, spec: DataAssignment, batch_size: int) -> DataCursor:
        """This worker's share of a data set, always the same. Raises ConfigError if another one has its name."""
        with self.condition:
            share = self.by_name.setdefault(spec.name, DataCursor(spec, batch_size))
        if share.spec != spec:
            raise ConfigError(f"this worker reads another data set by the name {spec.name!r} already").with_hint(
                "give each its own: name=…"
            )
        return share

    def on_step(self) -> None:
        """An optimizer step was taken."""
        with self.condition:
            for share in self.by_name.values():
                if not share.spec.is_itemized:
                    share.on_step()

    def release_all(self) -> None:
        """This worker takes no more steps."""
        with self.condition:
            for share in self.by_name.values():
                share.release()

    # --- on the loop ----------------------------------------------------------------------------------------

    def make_report(self, stamp_ns: int) -> tuple[DataAssignment, ...]:
        """What the heartbeat with this stamp tells; nothing while an answer is on its way, which may bring more."""
        with self.condition:
            if self._asked_ns or not self.by_name:
                return ()
            self._asked_ns = stamp_ns
            return tuple(share.make_report() for share in self.by_name.values())

    def on_reply(self, stamp_ns: int, replies: tuple[DataAssignment, ...]) -> bool:
        """The answer to a heartbeat. Returns whether to send another one at once."""
        with self.condition:
            if stamp_ns != self._asked_ns:
                return False
            self._asked_ns = 0
            for answer in replies:
                self.by_name[answer.name].on_reply(answer)
            self.condition.notify_all()
            return any(share.should_request_more() for share in self.by_name.values())

    def on_disconnect(self) -> None:
        """The stream has ended: no answer comes."""
        with self.condition:
            self._asked_ns = 0
            for share in self.by_name.values():
                share.on_reply_lost()
