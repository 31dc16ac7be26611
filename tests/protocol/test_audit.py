"""Tests that the audit of `chaos_run` accepts correct random schedules and detects injected faults."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from audit_records import Records
from chaos_run.audit import Evidence
from cluster import Cluster
from oracle import Book
from random_schedules import Chaos
from slow_link import QUICK_S
from small_sizes import SMALL
from unstable_links import CHANGES, DEATHS, Links, Weather

from loscar_core.protocol.config import FinalRound
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server import effects as fx
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.worker import reconcile_contributions
from loscar_core.worker.current_round import WorkerRound

UPDATE_THEN_COMMIT = [fx.AsyncUpdateApplied, fx.RoundCommitted]
MINORITIES = Chaos(cut=0.004, kill=0.01, kills=6, barely=True, statistics=(0,), final=FinalRound.NONE)


def fixed_settings(seed: int) -> Cluster:
    """Run a schedule with fixed settings, in which the server dies when only a minority has its last round."""
    return MINORITIES.run(seed)


def changing_links(seed: int) -> Cluster:
    """Run a schedule with default settings, in which links slow down and recover, and streams break."""
    return Links(CHANGES).play(seed)


def default_settings(seed: int) -> Cluster:
    """Run a schedule with default settings and changing links, in which servers die or pause."""
    return Links(DEATHS).play(seed)


def large_model(seed: int) -> Cluster:
    """Run a schedule with server failures and a large model, which has range selections and several final rounds."""
    return Links(DEATHS, SMALL).play(seed)


def residual_lost(seed: int) -> Cluster:
    """Run a schedule in which the server dies after one round has sent part of a straggler's update."""
    run = Weather(seed)
    run.change("a thin link")
    run.until_aside()
    while [type(e) for e in run.events if isinstance(e, fx.AsyncUpdateApplied | fx.RoundCommitted)][
        -2:
    ] != UPDATE_THEN_COMMIT:
        run.go(QUICK_S)
    run.change("the server dies")
    run.go(25)
    run.end_with_one_model()
    return run


# --- Correct runs -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("run", "seeds"),
    [
        (fixed_settings, range(8)),
        pytest.param(changing_links, (0,), marks=pytest.mark.slow),
        pytest.param(default_settings, (0,), marks=pytest.mark.slow),
        pytest.param(large_model, (0,), marks=pytest.mark.slow),
        (residual_lost, (0,)),
    ],
    ids=["fixed", "links", "default", "large", "residual lost"],
)
def test_audit_accepts_correct_schedules(run: Callable[[int], Cluster], seeds: Sequence[int]) -> None:
    results = [Records.of(run(seed)).audited() for seed in seeds]
    assert [f.failures for f in results] == [[]] * len(seeds)
    assert min(f.included for f in results) > 10
    if run is fixed_settings:
        assert sum(f.committed - f.rounds for f in results) > 0, "the schedules must abandon some rounds"
    else:
        assert sum(f.aside for f in results) > 0


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [TransferSizes(), SMALL], ids=["small", "large"])
@pytest.mark.parametrize("seed", range(100, 130))
def test_audit_accepts_many_schedules_with_server_failures(seed: int, sizes: TransferSizes) -> None:
    Links(DEATHS, sizes).run(seed)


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

    def forget(self: SyncAggregator, *args: Any) -> Any:
        result = commit(self, *args)
        if self.residual is not None:
            self.residual[:] = 0
        return result

    patch.setattr(SyncAggregator, "commit", forget)


def resend_included_progress(patch: pytest.MonkeyPatch) -> None:
    """Make workers keep progress that was included in round 7, so that they send it again."""
    included_values = WorkerRound.included_values
    patch.setattr(
        WorkerRound,
        "included_values",
        lambda self, *args: None if self.plan.round == 7 else included_values(self, *args),
    )


def skip_add_back(patch: pytest.MonkeyPatch) -> None:
    """Make a straggler ignore progress that was lost with the server's residual."""
    patch.setattr(reconcile_contributions, "_add_back_not_carried", lambda *_: [])


@pytest.mark.parametrize(
    ("fault", "run", "text"),
    [
        (apply_async_update_twice, default_settings, "cannot be computed from what was sent"),
        (drop_residual, default_settings, "cannot be computed from what was sent"),
        (resend_included_progress, default_settings, "0 contributions lost, 1 counted twice"),
        (skip_add_back, residual_lost, "out of balance"),
    ],
    ids=["update applied twice", "residual dropped", "sent again", "not added back"],
)
@pytest.mark.slow
def test_audit_detects_a_faulty_state_machine(
    fault: Callable[[pytest.MonkeyPatch], None], run: Callable[[int], Cluster], text: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for method in ("read", "saved"):  # Otherwise the oracle would detect most faults before the audit.
            patch.setattr(Book, method, lambda *_: None)
        fault(patch)
        records = Records.of(run(0))
    assert text in " ".join(records.audited().failures)


# --- Corrupt or incomplete records --------------------------------------------------------------------------


@pytest.fixture(scope="module")
def correct_records() -> Records:
    return Records.of(residual_lost(1))


@pytest.fixture
def records(correct_records: Records) -> Records:
    """Return a copy of the correct records that a test may modify."""
    evidence = correct_records.evidence
    endings = [
        replace(e, live=e.live.copy(), anchor=e.anchor.copy(), learned=e.learned.copy()) for e in evidence.endings
    ]
    sent = {file: list(taken) for file, taken in evidence.sent.items()}
    return replace(correct_records, evidence=Evidence(list(evidence.events), sent, endings))


def test_audit_detects_a_lost_step(records: Records) -> None:
    records.evidence.endings[1].learned[7] += 0.5
    result = records.audited()
    assert result.failures[0].startswith("w1: its books are out of balance by 0.")
    assert result.lost == 1


def test_audit_detects_a_replica_that_differs_in_one_bit(records: Records) -> None:
    records.evidence.endings[1].anchor.view(np.uint32)[3] ^= 1
    assert "w1 holds another state than w0" in records.audited().failures


def test_audit_detects_a_local_model_that_differs_from_the_global_model(records: Records) -> None:
    live = records.evidence.endings[0].live
    live[3] = np.nextafter(np.float32(live[3]), np.float32(np.inf))
    assert records.audited().failures[0] == "w0: its model is not the run's"


def test_audit_detects_a_global_model_that_differs_from_the_replay(records: Records) -> None:
    for ending in records.evidence.endings:
        ending.anchor[0] += 1
        ending.live[0] += 1
    assert "the replayed consensus is not the one that the workers hold" in records.audited().failures


def test_audit_detects_a_gap_in_the_event_log(records: Records) -> None:
    records.evidence.events = [e for e in records.evidence.events if (e["event"], e.get("round")) != ("round", 2)]
    assert records.audited().failures == ["the final state does not go back to round 1 in the server's log"]


def test_audit_detects_a_contribution_that_no_worker_recorded(records: Records) -> None:
    file = min(records.evidence.sent)
    taken = records.evidence.sent[file].pop(2)
    text = f"round {taken.plan.round} has a contribution of {taken.incarnation.hex()} that nobody took"
    assert records.audited().failures == [text]


def test_audit_detects_an_async_update_missing_from_the_event_log(records: Records) -> None:
    number = next(i for i, e in enumerate(records.evidence.events) if e["event"] == "async-update" and e["term"] > 1)
    del records.evidence.events[number]
    assert records.audited().failures[0].endswith("cannot be computed from what was sent")


def test_audit_detects_a_worker_that_did_not_finish(records: Records) -> None:
    del records.evidence.endings[0]
    assert "w0 did not end in order" in " ".join(records.audited().failures)
