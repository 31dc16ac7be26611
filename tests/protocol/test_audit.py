"""The audit of `chaos_run` on random schedules: it passes what is right, and notices what is wrong."""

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
from loscar_core.protocol.sizes import Sizes
from loscar_core.server import effects as fx
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.worker import reconcile
from loscar_core.worker.round import WorkerRound

CARRYING = [fx.AsyncUpdateApplied, fx.RoundCommitted]
MINORITIES = Chaos(cut=0.004, kill=0.01, kills=6, barely=True, statistics=(0,), final=FinalRound.NONE)


def fixed_settings(seed: int) -> Cluster:
    """Each kind of selection. When a server dies, a minority has heard of its last round."""
    return MINORITIES.run(seed)


def changing_links(seed: int) -> Cluster:
    """Default settings. Links become thin and good again, and streams break."""
    return Links(CHANGES).play(seed)


def default_settings(seed: int) -> Cluster:
    """The same, and servers die or are paused."""
    return Links(DEATHS).play(seed)


def large_model(seed: int) -> Cluster:
    """The same with ranges, an end of several rounds, and a server that does not keep what answers round off."""
    return Links(DEATHS, SMALL).play(seed)


def remainder_lost(seed: int) -> Cluster:
    """A server dies when one round has carried a part of what was made aside."""
    run = Weather(seed)
    run.change("a thin link")
    run.until_aside()
    while [type(e) for e in run.events if isinstance(e, fx.AsyncUpdateApplied | fx.RoundCommitted)][-2:] != CARRYING:
        run.go(QUICK_S)
    run.change("the server dies")
    run.go(25)
    run.end_with_one_model()
    return run


# --- what is right ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("run", "seeds"),
    [
        (fixed_settings, range(8)),
        pytest.param(changing_links, (0,), marks=pytest.mark.slow),
        pytest.param(default_settings, (0,), marks=pytest.mark.slow),
        pytest.param(large_model, (0,), marks=pytest.mark.slow),
        (remainder_lost, (0,)),
    ],
    ids=["fixed", "links", "default", "large", "remainder lost"],
)
def test_schedules_pass(run: Callable[[int], Cluster], seeds: Sequence[int]) -> None:
    found = [Records.of(run(seed)).audited() for seed in seeds]
    assert [f.failures for f in found] == [[]] * len(seeds)
    assert min(f.included for f in found) > 10
    if run is fixed_settings:
        assert sum(f.committed - f.rounds for f in found) > 0, "some rounds are abandoned, or this proves little"
    else:
        assert sum(f.aside for f in found) > 0


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [Sizes(), SMALL], ids=["small", "large"])
@pytest.mark.parametrize("seed", range(100, 130))
def test_more_schedules_pass(seed: int, sizes: Sizes) -> None:
    Links(DEATHS, sizes).run(seed)


# --- what a machine does wrong ------------------------------------------------------------------------------


def aside_twice(patch: pytest.MonkeyPatch) -> None:
    """What was made aside is taken in twice."""
    take_in = SyncAggregator.apply_async_update

    def twice(self: SyncAggregator, *args: Any) -> None:
        take_in(self, *args)
        take_in(self, *args)

    patch.setattr(SyncAggregator, "apply_async_update", twice)


def remainder_dropped(patch: pytest.MonkeyPatch) -> None:
    """The next rounds do not carry what answers have rounded off, nor what was made aside."""
    commit = SyncAggregator.commit

    def forget(self: SyncAggregator, *args: Any) -> Any:
        found = commit(self, *args)
        if self.residual is not None:
            self.residual[:] = 0
        return found

    patch.setattr(SyncAggregator, "commit", forget)


def sent_again(patch: pytest.MonkeyPatch) -> None:
    """Workers keep progress that is in an average, and send it again."""
    sent_of = WorkerRound.included_values
    patch.setattr(
        WorkerRound, "included_values", lambda self, *of: None if self.plan.round == 7 else sent_of(self, *of)
    )


def not_added_back(patch: pytest.MonkeyPatch) -> None:
    """A server has died with the remainder, and the worker does not take back what no round had carried."""
    patch.setattr(reconcile, "_add_back_not_carried", lambda *_: [])


@pytest.mark.parametrize(
    ("fault", "run", "text"),
    [
        (aside_twice, default_settings, "cannot be computed from what was sent"),
        (remainder_dropped, default_settings, "cannot be computed from what was sent"),
        (sent_again, default_settings, "0 contributions lost, 1 counted twice"),
        (not_added_back, remainder_lost, "out of balance"),
    ],
    ids=["aside twice", "remainder dropped", "sent again", "not added back"],
)
@pytest.mark.slow
def test_what_a_machine_does_wrong_is_noticed(
    fault: Callable[[pytest.MonkeyPatch], None], run: Callable[[int], Cluster], text: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        for method in ("read", "saved"):  # the book would notice most of that at once
            patch.setattr(Book, method, lambda *_: None)
        fault(patch)
        records = Records.of(run(0))
    assert text in " ".join(records.audited().failures)


# --- what the records lack ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def right() -> Records:
    return Records.of(remainder_lost(1))


@pytest.fixture
def records(right: Records) -> Records:
    """A copy that may be changed."""
    given = right.evidence
    endings = [replace(e, live=e.live.copy(), anchor=e.anchor.copy(), learned=e.learned.copy()) for e in given.endings]
    sent = {file: list(taken) for file, taken in given.sent.items()}
    return replace(right, evidence=Evidence(list(given.events), sent, endings))


def test_a_step_that_went_missing_is_noticed(records: Records) -> None:
    records.evidence.endings[1].learned[7] += 0.5
    found = records.audited()
    assert found.failures[0].startswith("w1: its books are out of balance by 0.")
    assert found.lost == 1


def test_a_replica_that_differs_in_one_bit_is_noticed(records: Records) -> None:
    records.evidence.endings[1].anchor.view(np.uint32)[3] ^= 1
    assert "w1 holds another state than w0" in records.audited().failures


def test_a_model_that_is_not_the_runs_is_noticed(records: Records) -> None:
    live = records.evidence.endings[0].live
    live[3] = np.nextafter(np.float32(live[3]), np.float32(np.inf))
    assert records.audited().failures[0] == "w0: its model is not the run's"


def test_a_consensus_that_nobody_computed_is_noticed(records: Records) -> None:
    for ending in records.evidence.endings:
        ending.anchor[0] += 1
        ending.live[0] += 1
    assert "the replayed consensus is not the one that the workers hold" in records.audited().failures


def test_a_gap_in_the_servers_log_is_noticed(records: Records) -> None:
    records.evidence.events = [e for e in records.evidence.events if (e["event"], e.get("round")) != ("round", 2)]
    assert records.audited().failures == ["the final state does not go back to round 1 in the server's log"]


def test_a_contribution_that_nobody_wrote_down_is_noticed(records: Records) -> None:
    file = min(records.evidence.sent)
    taken = records.evidence.sent[file].pop(2)
    text = f"round {taken.plan.round} has a contribution of {taken.incarnation.hex()} that nobody took"
    assert records.audited().failures == [text]


def test_a_contribution_that_the_server_does_not_tell_is_noticed(records: Records) -> None:
    number = next(i for i, e in enumerate(records.evidence.events) if e["event"] == "async-update" and e["term"] > 1)
    del records.evidence.events[number]
    assert records.audited().failures[0].endswith("cannot be computed from what was sent")


def test_a_worker_that_did_not_end_is_noticed(records: Records) -> None:
    del records.evidence.endings[0]
    assert "w0 did not end in order" in " ".join(records.audited().failures)
