"""A worker's shares of the data sets, between its two threads."""

from __future__ import annotations

import threading

from loscar_core.data.cursor import Share
from loscar_core.data.ranges import DataShare
from loscar_core.errors import ConfigError


class Shares:
    """A worker's shares, which its two threads use.

    Attributes:
        changed: guards them.
        by_name: one for each data set.
    """

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.by_name: dict[str, Share] = {}
        self._asked_ns = 0  # the heartbeat whose answer is on its way

    def share(self, told: DataShare, size: int) -> Share:
        """This worker's share of a data set, always the same. Raises ConfigError if another one has its name."""
        with self.changed:
            share = self.by_name.setdefault(told.name, Share(told, size))
        if share.told != told:
            raise ConfigError(f"this worker reads another data set by the name {told.name!r} already").with_hint(
                "give each its own: name=…"
            )
        return share

    def stepped(self) -> None:
        """An optimizer step was taken."""
        with self.changed:
            for share in self.by_name.values():
                if not share.told.units:
                    share.stepped()

    def give_back(self) -> None:
        """This worker takes no more steps."""
        with self.changed:
            for share in self.by_name.values():
                share.give_back()

    # --- on the loop ----------------------------------------------------------------------------------------

    def report(self, stamp_ns: int) -> tuple[DataShare, ...]:
        """What the heartbeat with this stamp tells; nothing while an answer is on its way, which may bring more."""
        with self.changed:
            if self._asked_ns or not self.by_name:
                return ()
            self._asked_ns = stamp_ns
            return tuple(share.report() for share in self.by_name.values())

    def hear(self, stamp_ns: int, answers: tuple[DataShare, ...]) -> bool:
        """The answer to a heartbeat. Returns whether to send another one at once."""
        with self.changed:
            if stamp_ns != self._asked_ns:
                return False
            self._asked_ns = 0
            for answer in answers:
                self.by_name[answer.name].hear(answer)
            self.changed.notify_all()
            return any(share.is_short() for share in self.by_name.values())

    def lost(self) -> None:
        """The stream has ended: no answer comes."""
        with self.changed:
            self._asked_ns = 0
            for share in self.by_name.values():
                share.lost()
