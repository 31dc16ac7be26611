"""Reconciles the local model with a snapshot of the global model, so that each contribution counts exactly once.

The snapshot's inclusion table shows which of this worker's contributions the global model includes. Newly included
contributions are subtracted from the local progress, and contributions that a recovery dropped are added back. If
the table cannot decide a case, the worker discards its progress rather than count it twice.

A straggler's update first goes into the server's error-feedback residual, and reaches the global model with the next
rounds. If a recovery lost the residual, the worker adds back the coordinates that those rounds had not covered.
"""

from __future__ import annotations

import numpy as np

from loscar_core.protocol.global_model_replica import Floats, selection_offsets_within
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord, LostUpdate
from loscar_core.worker.effects import ContributionsResolved, CorrectionUpdate, ModelUpdate, ResetUpdate
from loscar_core.worker.replica import WorkerReplica


def reconcile(
    contribution_log: ContributionLog,
    replica: WorkerReplica,
    incarnation: bytes,
    *,
    seed: int,
    residual_lost_round: int,
) -> list[ModelUpdate]:
    """Return corrections for the local model after a download of the global model, so that each update counts once.

    `replica` already holds the download, and `contribution_log` is changed in place.

    Args:
        residual_lost_round: Round after which a recovery last lost the server's error-feedback residual.

    Returns:
        Updates to apply in addition to the change of the global model itself.
    """
    undone = _undo_restorations(contribution_log, replica, seed, residual_lost_round)

    # Determine which of this worker's contributions the downloaded model contains.
    in_flight = [record for record in contribution_log.all_records() if not record.decided]
    entry = replica.inclusion.entry_for(incarnation)
    known_entry = entry if entry.round > 0 or replica.inclusion.knows_if_included(incarnation, 1) else None
    is_ambiguous = known_entry is None and any(
        _is_inclusion_unknown(record, replica, incarnation) for record in contribution_log.all_records()
    )
    corrections = contribution_log.reconcile(known_entry, replica.position.round, replica.term_history)
    resolved_round = max((record.plan.round for record in in_flight if record.decided), default=None)
    updates: list[ModelUpdate] = [] if resolved_round is None else [ContributionsResolved(resolved_round)]

    # If the model no longer says so, a correction could count an update twice, which is worse than losing it.
    if is_ambiguous:
        return updates + discard_local_progress(contribution_log, replica)

    for record, subtract, add_back in corrections:
        if (sent := record.values_of_buckets(subtract)) is not None:
            updates.append(CorrectionUpdate(record.indexer, -sent))
        if (sent := record.values_of_buckets(add_back)) is not None:
            updates.append(CorrectionUpdate(record.indexer, sent))

    # After a correction, the contributions to the final rounds no longer match the local model.
    restored = undone + _restore_lost_residual(contribution_log, replica, seed, residual_lost_round)
    if restored or any(correction.record.plan.kind is not RoundKind.FINAL for correction in corrections):
        contribution_log.mark_final_contributions_outdated()
    return [*updates, *restored]


def _is_inclusion_unknown(record: ContributionRecord, replica: WorkerReplica, incarnation: bytes) -> bool:
    """Return whether it is impossible to decide if the global model `replica` includes a sent update.

    This happens if the server never reported the round's result, and the bounded table of each worker's last
    included update may have evicted this process (`incarnation`) since.
    """
    round_ = record.sort_key[0]
    if round_ == 0:
        return not record.decided
    term = replica.term_history.term_of(round_)
    if round_ > replica.position.round or term in record.outcomes or term not in record.terms:
        return False
    return not replica.inclusion.knows_if_included(incarnation, round_)


def _restore_lost_residual(
    contribution_log: ContributionLog, replica: WorkerReplica, seed: int, residual_lost_round: int
) -> list[ModelUpdate]:
    """Return corrections that give a straggler back the updates that a crashed server had not applied completely.

    The server held them in its error-feedback residual, which was lost after `residual_lost_round`.
    """
    corrections: list[ModelUpdate] = []
    for record in contribution_log.all_records():
        if not (record.subtracted_mask and record.plan.kind.is_async) or record.async_applied > residual_lost_round:
            continue
        contribution_log.drop({id(record)})
        plans = replica.history.plans_since(record.async_applied, residual_lost_round)
        if plans is None:
            continue  # So many rounds have passed that the update counts as fully covered.
        contribution_log.lost.append(LostUpdate(record, record.subtracted_mask, plans))
        if not plans:  # No round has covered any of it.
            contribution_log.record_outcome(record, 0)
        if (values := _uncovered_values(record, plans, replica, seed)).any():
            corrections.append(CorrectionUpdate(record.indexer, values))
    return corrections


def _undo_restorations(
    contribution_log: ContributionLog, replica: WorkerReplica, seed: int, residual_lost_round: int
) -> list[ModelUpdate]:
    """Return corrections that undo `_restore_lost_residual` for the losses that are not in the history of `replica`.

    A second recovery can return to a checkpoint or to a later round of the server that held the residual. The affected
    records return to the log, where they are reconciled like all others.
    """
    corrections: list[ModelUpdate] = []
    for record, mask, plans in list(contribution_log.lost):
        lost_round = record.async_applied + len(plans)
        is_same_server = replica.term_history.term_of(lost_round + 1) in record.terms
        server_continued = is_same_server and lost_round < replica.position.round
        if server_continued or residual_lost_round < lost_round:
            contribution_log.drop({id(record)})
            contribution_log.superseded.append(record)
            contribution_log.record_outcome(record, mask)
            corrections.append(CorrectionUpdate(record.indexer, -_uncovered_values(record, plans, replica, seed)))
    return corrections


def _uncovered_values(
    record: ContributionRecord, plans: tuple[RoundPlan, ...], replica: WorkerReplica, seed: int
) -> Floats:
    """Return the K float32 values of an asynchronous update, with 0 at the coordinates that `plans` select."""
    values = record.sent
    for plan in plans:
        covered = plan.indexer(seed, replica.vector.size)
        if isinstance(covered, slice):
            values[selection_offsets_within(record.indexer, covered.start, covered.stop)] = 0
        else:
            values[np.isin(record.indices, covered, assume_unique=True)] = 0
    return values


def discard_local_progress(
    contribution_log: ContributionLog, replica: WorkerReplica, buffers: Floats | None = None
) -> list[ModelUpdate]:
    """Forget all sent updates, and return instructions that reset the local model to the global model `replica`.

    The model's buffers are reset to `buffers`, if given.
    """
    in_flight = [record for record in contribution_log.all_records() if not record.decided]
    for record in in_flight:
        contribution_log.record_outcome(record, 0)
    contribution_log.clear()
    reset = ResetUpdate(replica.vector.copy(), buffers)
    return [reset, ContributionsResolved(max(record.plan.round for record in in_flight))] if in_flight else [reset]
