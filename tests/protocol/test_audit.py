"""Tests that the audit of `chaos_run` accepts correct random schedules and detects injected faults."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.worker import state_machine
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.effects import AggregateUpdate
from tests.harness.processes.chaos_run.audit import RunRecords
from tests.harness.protocol.audit_records import AuditRecords
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.oracle import Oracle
from tests.harness.protocol.random_schedules import RandomSchedule
from tests.harness.protocol.slow_link import FAST_S
from tests.harness.protocol.small_sizes import SMALL
from tests.harness.protocol.unstable_links import CHANGES, CHANGES_WITH_CRASHES, LinkSchedule, UnstableLinks

UPDATE_THEN_COMMIT = [fx.AsyncUpdateApplied, fx.RoundCommitted]
MINORITIES = RandomSchedule(
    cut=0.004, kill=0.01, kills=6, kill_after_minority_commit=True, late=True, buffer_sizes=(0,), final=FinalRound.NONE
)


def fixed_settings(seed: int) -> Cluster:
    """Run a schedule with fixed settings, in which the server dies when only a minority has its last round."""
    return MINORITIES.run(seed)


def changing_links(seed: int) -> Cluster:
    """Run a schedule with default settings, in which links slow down and recover, and streams break."""
    return LinkSchedule(CHANGES).play(seed)


def broken_uploads(seed: int) -> Cluster:
    """Break a worker's stream while its contribution is on its way."""
    run = UnstableLinks(seed)
    run.run_for(2)
    worker = run.workers[0]
    while worker.engine.contribution_log.record is None:
        run.step()
    run.cut(worker)
    run.run_for(1)
    run.reconnect_all()
    run.run_for(2)
    run.finish_and_check_models()
    return run


def default_settings(seed: int) -> Cluster:
    """Run a schedule with default settings and changing links, in which servers die or pause."""
    return LinkSchedule(CHANGES_WITH_CRASHES).play(seed)


def large_model(seed: int) -> Cluster:
    """Run a schedule with server failures and a large model, which has range selections and several final rounds."""
    return LinkSchedule(CHANGES_WITH_CRASHES, SMALL).play(seed)


def residual_lost(seed: int) -> Cluster:
    """Run a schedule in which the server dies after one round has sent part of a straggler's update."""
    run = UnstableLinks(seed)
    run.change("a slow link")
    run.run_until_straggler()
    while [type(e) for e in run.events if isinstance(e, fx.AsyncUpdateApplied | fx.RoundCommitted)][
        -2:
    ] != UPDATE_THEN_COMMIT:
        run.run_for(FAST_S)
    run.change("the server dies")
    run.run_for(25)
    run.finish_and_check_models()
    return run


def checkpoint_after_recovery(seed: int) -> Cluster:
    """Let a server that has lost the residual write a checkpoint before its first round, and resume from that."""
    run = UnstableLinks(seed)
    run.change("a slow link")
    run.run_until_straggler()
    run.run_for(10)
    run.kill_server()
    run.start_server()
    run.connect_all()
    while run.machine.replica is None:
        run.pass_time(FAST_S)
        run.drain()
    run.change("the server is paused")
    run.run_for(10)
    run.finish_and_check_models()
    return run


# --- Correct runs -------------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize(
    ("run", "seeds"),
    [
        (fixed_settings, range(8)),
        pytest.param(changing_links, (0,), marks=pytest.mark.slow),
        pytest.param(default_settings, (0,), marks=pytest.mark.slow),
        pytest.param(large_model, (0,), marks=pytest.mark.slow),
        (residual_lost, (0,)),
        (checkpoint_after_recovery, (0,)),
    ],
    ids=["fixed", "links", "default", "large", "residual lost", "checkpoint after recovery"],
)
def test_audit_accepts_correct_schedules(run: Callable[[int], Cluster], seeds: Sequence[int]) -> None:
    results = [AuditRecords.from_cluster(run(seed)).run_audit() for seed in seeds]
    assert [f.failures for f in results] == [[]] * len(seeds)
    assert min(f.included for f in results) > 10
    if run is fixed_settings:
        assert sum(f.committed - f.rounds for f in results) > 0, "the schedules must abandon some rounds"
    else:
        assert sum(f.async_included for f in results) > 0


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [TransferSizes(), SMALL], ids=["small", "large"])
@pytest.mark.parametrize("seed", range(100, 104))
def test_audit_accepts_further_schedules_with_server_failures(seed: int, sizes: TransferSizes) -> None:
    LinkSchedule(CHANGES_WITH_CRASHES, sizes).run(seed)


# --- Faults in the state machines ---------------------------------------------------------------------------


def apply_async_update_twice(patch: pytest.MonkeyPatch) -> None:
    """Make the server apply each straggler update twice."""
    apply_update = SyncAggregator.apply_async_update

    def twice(self: SyncAggregator, *args: Any) -> None:
        apply_update(self, *args)
        apply_update(self, *args)

    patch.setattr(SyncAggregator, "apply_async_update", twice)


def drop_residual(patch: pytest.MonkeyPatch) -> None:
    """Make the server drop its residual, which holds quantization error and straggler updates, at each commit."""
    commit = SyncAggregator.commit

    def forget(self: SyncAggregator, *args: Any) -> None:
        commit(self, *args)
        if self.store.residual is not None:
            self.store.residual[:] = 0

    patch.setattr(SyncAggregator, "commit", forget)


def resend_included_progress(patch: pytest.MonkeyPatch) -> None:
    """Make workers keep progress that was included in round 7, so that they send it again."""

    def forget_sent(**fields: Any) -> Any:
        return AggregateUpdate(**fields | ({"sent": None} if fields["plan"].round == 7 else {}))

    patch.setattr(state_machine, "AggregateUpdate", forget_sent)


def drop_deferred_progress(patch: pytest.MonkeyPatch) -> None:
    """Make workers subtract every contribution, including those that have missed their rounds."""
    patch.setattr(ContributionLog, "on_catch_up", lambda self, *_: self.record and self.on_commit(self.record.plan, -1))


@pytest.mark.parametrize(
    ("fault", "run", "text"),
    [
        (apply_async_update_twice, default_settings, "cannot be computed from what was sent"),
        (drop_residual, default_settings, "cannot be computed from what was sent"),
        (resend_included_progress, default_settings, "0 contributions lost, 1 counted twice"),
        (drop_deferred_progress, broken_uploads, "out of balance"),
    ],
    ids=["update applied twice", "residual dropped", "sent again", "contribution dropped"],
)
@pytest.mark.slow
def test_audit_detects_a_faulty_state_machine(
    fault: Callable[[pytest.MonkeyPatch], None], run: Callable[[int], Cluster], text: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for method in ("on_effects", "on_checkpoint"):  # Otherwise the oracle would detect most faults first.
            patch.setattr(Oracle, method, lambda *_: None)
        fault(patch)
        records = AuditRecords.from_cluster(run(0))
    assert text in " ".join(records.run_audit().failures)


# --- Corrupt or incomplete records --------------------------------------------------------------------------


@pytest.fixture(scope="module")
def correct_records() -> AuditRecords:
    return AuditRecords.from_cluster(residual_lost(1))


@pytest.fixture
def records(correct_records: AuditRecords) -> AuditRecords:
    """Return a copy of the correct records that a test may modify."""
    evidence = correct_records.run_records
    endings = [
        replace(e, live=e.live.copy(), replica=e.replica.copy(), learned=e.learned.copy())
        for e in evidence.final_records
    ]
    sent = {file: list(taken) for file, taken in evidence.sent.items()}
    return replace(correct_records, run_records=RunRecords(list(evidence.events), sent, endings))


@pytest.mark.extended
def test_audit_detects_a_lost_step(records: AuditRecords) -> None:
    records.run_records.final_records[1].learned[7] += 0.5
    result = records.run_audit()
    assert result.failures[0].startswith("w1: its books are out of balance by 0.")
    assert result.lost == 1


def test_audit_detects_a_replica_that_differs_in_one_bit(records: AuditRecords) -> None:
    records.run_records.final_records[1].replica.view(np.uint32)[3] ^= 1
    assert "w1 holds another state than w0" in records.run_audit().failures


def test_audit_detects_a_local_model_that_differs_from_the_global_model(records: AuditRecords) -> None:
    live = records.run_records.final_records[0].live
    live[3] = np.nextafter(np.float32(live[3]), np.float32(np.inf))
    assert records.run_audit().failures[0] == "w0: its model is not the run's"


def test_audit_detects_a_global_model_that_differs_from_the_replay(records: AuditRecords) -> None:
    for ending in records.run_records.final_records:
        ending.replica[0] += 1
        ending.live[0] += 1
    assert "the replayed consensus is not the one that the workers hold" in records.run_audit().failures


def test_audit_detects_a_gap_in_the_event_log(records: AuditRecords) -> None:
    records.run_records.events = [e for e in records.run_records.events if (e["event"], e.get("round")) != ("round", 2)]
    assert records.run_audit().failures == ["the final state does not go back to round 1 in the server's log"]


def test_audit_detects_a_contribution_that_no_worker_recorded(records: AuditRecords) -> None:
    file = min(records.run_records.sent)
    taken = records.run_records.sent[file].pop(2)
    text = f"round {taken.plan.round} has a contribution of {taken.incarnation.hex()} that nobody took"
    assert records.run_audit().failures == [text]


def test_audit_detects_an_async_update_missing_from_the_event_log(records: AuditRecords) -> None:
    number = next(i for i, e in enumerate(records.run_records.events) if e["event"] == "async-update" and e["term"] > 1)
    del records.run_records.events[number]
    assert records.run_audit().failures[0].endswith("cannot be computed from what was sent")


def test_audit_detects_a_worker_that_did_not_finish(records: AuditRecords) -> None:
    del records.run_records.final_records[0]
    assert "w0 did not end in order" in " ".join(records.run_audit().failures)
