"""The roster, which maps each bit of a round's inclusion bitmaps to the worker that holds that slot."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.inclusion_table import MAX_SLOTS
from loscar_core.protocol.messages import RosterChange


class Roster(tuple[bytes | None, ...]):
    """The process ID of the worker in each slot of the run, or None for a free slot.

    A roster is immutable, because committed rounds refer to it. Derived values are cached, so that the many workers of
    a simulation share one roster and do not each process every change.
    """

    _last_change: tuple[RosterChange, Roster] | None = None

    def with_change(self, change: RosterChange) -> Roster:
        """Return a new roster with the reassignments in `change`.

        Raises:
            MalformedMessageError: If a slot is out of range.
        """
        if self._last_change is None or self._last_change[0] is not change:
            holders = list(self)
            for entry in change.slots:
                if not 0 <= entry.slot < MAX_SLOTS:
                    raise MalformedMessageError(f"roster slot must be in [0, {MAX_SLOTS}), got {entry.slot}")
                holders += [None] * (entry.slot + 1 - len(holders))
                holders[entry.slot] = entry.incarnation or None
            self._last_change = change, Roster(holders)
        return self._last_change[1]

    @cached_property
    def slots_by_incarnation(self) -> Mapping[bytes, tuple[int, ...]]:
        """The slots that list each incarnation. A worker that has moved stays in its old slot until that is reused."""
        slots: dict[bytes, tuple[int, ...]] = {}
        for slot, holder in enumerate(self):
            if holder is not None:
                slots[holder] = (*slots.get(holder, ()), slot)
        return slots


EMPTY_ROSTER = Roster()
