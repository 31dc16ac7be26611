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

from loscar_core.protocol.inclusion import InclusionEntry
from loscar_core.protocol.replica import Floats, positions_within, read_only_view
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import as_indices
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord
from loscar_core.worker.effects import CorrectionUpdate, ModelUpdate, ResetUpdate, RoundResolved


@dataclass(frozen=True, slots=True)
class PredecessorState:
    """What a saved state knew, from which the worker was resumed, while its former process may have contributed since.

    Attributes:
        last_common_round: the last round that the saved state and the present one share.
        last_included: the worker's entry in the saved inclusion table, and the term that had closed its round.
    """

    last_common_round: int
    last_included: tuple[InclusionEntry, int]


def last_included(anchor: Anchor, incarnation: bytes) -> tuple[InclusionEntry, int]:
    """A worker's last contribution that is in, and the term that closed its round."""
    entry = anchor.inclusion.latest_for_worker(incarnation)
    return entry, anchor.term_history.term_of(entry.round)


def reconcile(
    contribution_log: ContributionLog,
    anchor: Anchor,
    incarnation: bytes,
    *,
    seed: int,
    residual_lost_round: int,
    predecessor: PredecessorState | None,
) -> list[ModelUpdate]:
    """Make the ledger agree with the anchor, which has just changed to another state.

    Args:
        incarnation: this worker's incarnation.
        seed: the run's.
        residual_lost_round: see `CatchUp`.
        predecessor: None unless a former process may have contributed.

    Returns:
        Updates for the live model, besides the anchor's own change.
    """
    waiting = [record for record in contribution_log.all_records() if not record.decided]
    entry = anchor.inclusion.latest_for_worker(incarnation)
    own = entry if entry.round > 0 or anchor.inclusion.knows_outcome(incarnation, 1) else None
    doubtful = own is None and any(_may_be_in(record, anchor, incarnation) for record in contribution_log.all_records())
    todo = contribution_log.reconcile(own, anchor.position.round, anchor.term_history)
    settled = max((record.plan.round for record in waiting if record.decided), default=None)
    updates: list[ModelUpdate] = [] if settled is None else [RoundResolved(settled)]
    if doubtful:
        return updates + discard_progress(contribution_log, anchor)
    for record, subtract, add_back in todo:
        if (sent := record.masked_values(subtract)) is not None:
            updates.append(CorrectionUpdate(record.indexer, -sent))
        if (sent := record.masked_values(add_back)) is not None:
            updates.append(CorrectionUpdate(record.indexer, read_only_view(sent)))
    regained = [
        CorrectionUpdate(None, early) for early in contribution_log.pop_abandoned_sums(own, anchor.term_history)
    ]
    if predecessor is not None and _went_on(contribution_log, anchor, incarnation, predecessor):
        return [*updates, *regained, *discard_progress(contribution_log, anchor)]
    not_carried = _add_back_not_carried(contribution_log, anchor, seed, residual_lost_round)
    if regained or not_carried or any(record.plan.kind is not RoundKind.FINAL for record, _, _ in todo):
        contribution_log.mark_final_contributions_outdated()
    return [*updates, *regained, *not_carried]


def _may_be_in(record: ContributionRecord, anchor: Anchor, incarnation: bytes) -> bool:
    """Whether a contribution may be in the state although nothing tells: the worker never learned the outcome from the
    server that closed its round, and the state's inclusion table may have forgotten this worker."""
    number = record.sort_key[0]
    if number == 0:
        return not record.decided
    term = anchor.term_history.term_of(number)
    if number > anchor.position.round or term in record.outcomes or term not in record.terms:
        return False
    return not anchor.inclusion.knows_outcome(incarnation, number)


def _went_on(ledger: ContributionLog, anchor: Anchor, incarnation: bytes, former: PredecessorState) -> bool:
    """Whether the state may include later contributions of a former process, which are not in the saved ledger. Then it
    is unknown which part of the saved progress they contained."""
    last, term = found = last_included(anchor, incarnation)
    if found == former.last_included:
        return False
    if not anchor.inclusion.knows_outcome(incarnation, former.last_common_round + 1):
        return True
    known = next((record for record in ledger.all_records() if record.sort_key == last.sort_key), None)
    return last.round > former.last_common_round and (known is None or term not in known.terms)


def _add_back_not_carried(ledger: ContributionLog, anchor: Anchor, seed: int, remainder_lost: int) -> list[ModelUpdate]:
    """For contributions that were in a remainder that is lost."""
    inside = [
        r
        for r in ledger.all_records()
        if r.subtracted_mask and r.plan.kind.is_async and r.async_applied <= remainder_lost
    ]
    left = [(record, _not_carried(record, anchor, seed, remainder_lost)) for record in inside]
    for record in inside:
        if record.async_applied == remainder_lost:  # no round came after it
            ledger.record_outcome(record, 0)
    ledger.drop({id(record) for record in inside})
    return [CorrectionUpdate(record.indexer, sent) for record, sent in left if sent is not None and sent.any()]


def _not_carried(record: ContributionRecord, anchor: Anchor, seed: int, remainder_lost: int) -> Floats | None:
    """What a contribution has on coordinates of which no round came before its remainder was lost, K float32. None if
    that was too long ago to tell: then the rounds had time."""
    plans = anchor.history.plans_since(record.async_applied, remainder_lost)
    if plans is None:
        return None
    left, own = record.sent.copy(), record.indexer
    for plan in plans:
        carried = plan.indexer(seed, anchor.vector.size)
        if isinstance(carried, slice):
            left[positions_within(own, carried.start, carried.stop)] = 0
        else:
            left[np.isin(as_indices(own), carried, assume_unique=True)] = 0
    return left


def discard_progress(
    contribution_log: ContributionLog, anchor: Anchor, buffers: Floats | None = None
) -> list[ModelUpdate]:
    """Clear the ledger, and return the updates that reset the model to the anchor and to these buffers, if given."""
    waiting = [record for record in contribution_log.all_records() if not record.decided]
    for record in waiting:
        contribution_log.record_outcome(record, 0)
    contribution_log.records.clear()
    contribution_log.superseded.clear()
    contribution_log.unconfirmed_sums.clear()
    reset = ResetUpdate(None, anchor.vector.copy(), buffers)
    return [reset, RoundResolved(max(record.plan.round for record in waiting))] if waiting else [reset]
