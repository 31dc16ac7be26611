"""A straggler's updates count exactly once, whichever states of their server successive recoveries return to."""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.inclusion_table import InclusionEntry, InclusionTable
from loscar_core.protocol.messages import NUM_RECENT_ROUNDS, Contribution
from loscar_core.protocol.round_plan import HistoryEntry, RoundKind, RoundPlan
from loscar_core.protocol.term_history import Position
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.contribution_log import ContributionLog, ContributionRecord
from loscar_core.worker.effects import CorrectionUpdate
from loscar_core.worker.reconcile_contributions import reconcile
from loscar_core.worker.replica import WorkerReplica

STRAGGLER = b"s" * 16
SIZE = 4
APPLIED_ROUND = 4
"""The server of term 1 applies both updates after this round. Each of its rounds covers the next coordinate."""
UPDATES = 1.0, 10.0


class RecoveredState(NamedTuple):
    """A state of the first server, and the progress that the straggler must send again if a recovery adopts it."""

    last_round: int
    num_applied: int
    has_residual: bool
    unsent: list[float]


STATES = {
    "a checkpoint before the updates": RecoveredState(4, num_applied=0, has_residual=True, unsent=[11, 11, 11, 11]),
    "a checkpoint between the updates": RecoveredState(4, num_applied=1, has_residual=True, unsent=[10, 10, 10, 10]),
    "a checkpoint after the updates": RecoveredState(4, num_applied=2, has_residual=True, unsent=[0, 0, 0, 0]),
    "a checkpoint one round later": RecoveredState(5, num_applied=2, has_residual=True, unsent=[0, 0, 0, 0]),
    "a replica after the updates": RecoveredState(4, num_applied=2, has_residual=False, unsent=[11, 11, 11, 11]),
    "a replica one round later": RecoveredState(5, num_applied=2, has_residual=False, unsent=[0, 11, 11, 11]),
    "a replica two rounds later": RecoveredState(6, num_applied=2, has_residual=False, unsent=[0, 0, 11, 11]),
}


@pytest.fixture
def log() -> ContributionLog:
    log = ContributionLog()
    for number, value in enumerate(UPDATES, start=1):
        plan = RoundPlan(number, RoundKind.ASYNC, SelectionKind.RANGE, SIZE, WireDtype.FLOAT32)
        values = np.full(SIZE, value, np.float32).tobytes()
        message = Contribution(term=1, round=number, bucket=0, values=values, checksum=0)
        record = ContributionRecord(
            plan, slice(0, SIZE), plan.buckets(0, SIZE), (message,), terms={1}, async_applied=APPLIED_ROUND
        )
        log.add(record)
        log.record_outcome(record, mask=1, term=1)
    return log


def adopt(log: ContributionLog, state: RecoveredState, num_new_rounds: int = 0) -> np.ndarray:
    """Reconcile the log after a new server has added rounds to `state`, and return the change of the local model."""
    entries = {STRAGGLER: InclusionEntry(APPLIED_ROUND, 1, state.num_applied)} if state.num_applied else {}
    replica = WorkerReplica(np.zeros(SIZE, np.float32), np.zeros(0, np.float32), inclusion=InclusionTable(entries))
    for number, term in enumerate([1] * state.last_round + [2] * num_new_rounds, start=1):
        replica.position = Position(term, number)
        replica.term_history = replica.term_history.with_commit(replica.position)
        plan = RoundPlan(number, RoundKind.TRAIN, SelectionKind.RANGE, 1, WireDtype.FLOAT32)
        replica.history.entries.append(HistoryEntry(replica.position, plan, digest=0))

    change = np.zeros(SIZE)
    lost_round = 0 if state.has_residual else state.last_round
    for update in reconcile(log, replica, STRAGGLER, seed=0, residual_lost_round=lost_round):
        if isinstance(update, CorrectionUpdate):
            change[update.indices] += update.change
    return change


@pytest.mark.parametrize(("first", "second"), list(product(STATES, repeat=2)))
def test_unsent_progress_depends_only_on_the_last_recovery(log: ContributionLog, first: str, second: str) -> None:
    progress = adopt(log, STATES[first])
    assert progress.tolist() == STATES[first].unsent
    progress += adopt(log, STATES[second])
    assert progress.tolist() == STATES[second].unsent
    assert not adopt(log, STATES[second], num_new_rounds=2).any(), "a later reconnection changes nothing"


def test_lost_updates_are_freed_once_no_recovery_can_return_to_them(log: ContributionLog) -> None:
    adopt(log, STATES["a replica one round later"])
    log.prune_before(APPLIED_ROUND + NUM_RECENT_ROUNDS)
    assert len(log.lost) == len(UPDATES)
    log.prune_before(APPLIED_ROUND + NUM_RECENT_ROUNDS + 1)
    assert not log.lost
