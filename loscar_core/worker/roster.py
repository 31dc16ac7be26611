"""Whose slots the bits of a round's bitmaps are (R8)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.inclusion import MAX_SLOTS
from loscar_core.protocol.messages import RosterChange


class Roster(tuple[bytes | None, ...]):
    """The incarnation in each slot, or None. Never changed, since committed rounds refer to it.

    The workers that one process simulates share it: each by itself would go through all the others.
    """

    _next: tuple[RosterChange, Roster] | None = None

    def with_change(self, change: RosterChange) -> Roster:
        """The next one. Raises MalformedMessageError for a slot out of range."""
        if self._next is None or self._next[0] is not change:
            holders = list(self)
            for taken in change.slots:
                if not 0 <= taken.slot < MAX_SLOTS:
                    raise MalformedMessageError(f"slot {taken.slot}")
                holders += [None] * (taken.slot + 1 - len(holders))
                holders[taken.slot] = taken.incarnation or None
            self._next = change, Roster(holders)
        return self._next[1]

    @cached_property
    def slots_by_worker(self) -> Mapping[bytes, tuple[int, ...]]:
        """By worker (see `worker_of`), the slots that its incarnations have."""
        found: dict[bytes, tuple[int, ...]] = {}
        for slot, holder in enumerate(self):
            if holder is not None:
                found[worker_id_of(holder)] = (*found.get(worker_id_of(holder), ()), slot)
        return found


EMPTY_ROSTER = Roster()
