"""Corrects the model after a state has arrived by value, for the worker's contributions that the state includes.

The live model reflects the contributions in the state that the worker followed before. The new state's inclusion table
says which ones are in now (R2): new ones are subtracted from the model's progress, and missing ones are added back
(R3). If the table cannot tell, the worker drops its progress, so that it is not counted twice.

What was taken in from aside is in the server's remainder at first, until the run's rounds have carried it. If a server
went on without the remainder, the worker adds back what no round had carried.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from loscar_core.protocol.history import Included
from loscar_core.protocol.replica import Floats, lent, positions_within
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import as_indices
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.contribution_log import Ledger, Record
from loscar_core.worker.effects import Corrected, Reset, Settled, Update


@dataclass(frozen=True, slots=True)
class Former:
    """What a saved state knew, from which the worker was resumed, while its former process may have contributed since.

    Attributes:
        shared: the last round that the saved state and the present one share.
        last: the worker's entry in the saved inclusion table, and the term that had closed its round.
    """

    shared: int
    last: tuple[Included, int]


def last_included(anchor: Anchor, incarnation: bytes) -> tuple[Included, int]:
    """A worker's last contribution that is in, and the term that closed its round."""
    entry = anchor.inclusion.of_worker(incarnation)
    return entry, anchor.lineage.term_of(entry.round)


def settle(
    ledger: Ledger, anchor: Anchor, incarnation: bytes, *, seed: int, remainder_lost: int, former: Former | None
) -> list[Update]:
    """Make the ledger agree with the anchor, which has just changed to another state.

    Args:
        incarnation: this worker's incarnation.
        seed: the run's.
        remainder_lost: see `CatchUp`.
        former: None unless a former process may have contributed.

    Returns:
        Updates for the live model, besides the anchor's own change.
    """
    waiting = [record for record in ledger.all() if not record.decided]
    entry = anchor.inclusion.of_worker(incarnation)
    own = entry if entry.round > 0 or anchor.inclusion.knows(incarnation, 1) else None
    doubtful = own is None and any(_may_be_in(record, anchor, incarnation) for record in ledger.all())
    todo = ledger.resolve(own, anchor.position.round, anchor.lineage)
    settled = max((record.plan.round for record in waiting if record.decided), default=None)
    updates: list[Update] = [] if settled is None else [Settled(settled)]
    if doubtful:
        return updates + discard_progress(ledger, anchor)
    for record, subtract, add_back in todo:
        if (sent := record.masked(subtract)) is not None:
            updates.append(Corrected(record.where, -sent))
        if (sent := record.masked(add_back)) is not None:
            updates.append(Corrected(record.where, lent(sent)))
    regained = [Corrected(None, early) for early in ledger.give_up_early(own, anchor.lineage)]
    if former is not None and _went_on(ledger, anchor, incarnation, former):
        return [*updates, *regained, *discard_progress(ledger, anchor)]
    not_carried = _add_back_not_carried(ledger, anchor, seed, remainder_lost)
    if regained or not_carried or any(record.plan.kind is not RoundKind.FINAL for record, _, _ in todo):
        ledger.mark_final_contributions_outdated()
    return [*updates, *regained, *not_carried]


def _may_be_in(record: Record, anchor: Anchor, incarnation: bytes) -> bool:
    """Whether a contribution may be in the state although nothing tells: the worker never learned the outcome from the
    server that closed its round, and the state's inclusion table may have forgotten this worker."""
    number = record.order[0]
    if number == 0:
        return not record.decided
    term = anchor.lineage.term_of(number)
    if number > anchor.position.round or term in record.outcomes or term not in record.terms:
        return False
    return not anchor.inclusion.knows(incarnation, number)


def _went_on(ledger: Ledger, anchor: Anchor, incarnation: bytes, former: Former) -> bool:
    """Whether the state may include later contributions of a former process, which are not in the saved ledger. Then it
    is unknown which part of the saved progress they contained."""
    last, term = found = last_included(anchor, incarnation)
    if found == former.last:
        return False
    if not anchor.inclusion.knows(incarnation, former.shared + 1):
        return True
    known = next((record for record in ledger.all() if record.order == last.order), None)
    return last.round > former.shared and (known is None or term not in known.terms)


def _add_back_not_carried(ledger: Ledger, anchor: Anchor, seed: int, remainder_lost: int) -> list[Update]:
    """For contributions that were in a remainder that is lost."""
    inside = [r for r in ledger.all() if r.subtracted and r.plan.kind.aside and r.taken_in <= remainder_lost]
    left = [(record, _not_carried(record, anchor, seed, remainder_lost)) for record in inside]
    for record in inside:
        if record.taken_in == remainder_lost:  # no round came after it
            ledger.decide(record, 0)
    ledger.drop({id(record) for record in inside})
    return [Corrected(record.where, sent) for record, sent in left if sent is not None and sent.any()]


def _not_carried(record: Record, anchor: Anchor, seed: int, remainder_lost: int) -> Floats | None:
    """What a contribution has on coordinates of which no round came before its remainder was lost, K float32. None if
    that was too long ago to tell: then the rounds had time."""
    plans = anchor.history.since(record.taken_in, remainder_lost)
    if plans is None:
        return None
    left, own = record.sent.copy(), record.where
    for plan in plans:
        carried = plan.where(seed, anchor.vector.size)
        if isinstance(carried, slice):
            left[positions_within(own, carried.start, carried.stop)] = 0
        else:
            left[np.isin(as_indices(own), carried, assume_unique=True)] = 0
    return left


def discard_progress(ledger: Ledger, anchor: Anchor, statistics: Floats | None = None) -> list[Update]:
    """Clear the ledger, and return the updates that reset the model to the anchor and to these buffers, if given."""
    waiting = [record for record in ledger.all() if not record.decided]
    for record in waiting:
        ledger.decide(record, 0)
    ledger.records.clear()
    ledger.superseded.clear()
    ledger.early.clear()
    reset = Reset(None, anchor.vector.copy(), statistics)
    return [reset, Settled(max(record.plan.round for record in waiting))] if waiting else [reset]
