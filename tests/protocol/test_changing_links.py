"""Simulated runs in which a link becomes a thousand times slower or faster, also around a restart of the server."""

from __future__ import annotations

import random

import pytest

from loscar_core.server.membership.participation import Participation
from loscar_core.server.state import ServerState
from tests.harness.protocol.changing_links import (
    FAST_KBIT,
    HOPELESS_KBIT,
    RUN_S,
    SLOW_KBIT,
    STEP_S,
    ChangingLinks,
    link,
)

SYNC, TOP_K, NONE = Participation.SYNCHRONOUS, Participation.ASYNCHRONOUS_TOP_K, Participation.NONE

FLEETS = pytest.mark.parametrize(
    ("num_machines", "splits_work"),
    [
        pytest.param(2, True, marks=pytest.mark.extended),
        *(pytest.param(*fleet, marks=pytest.mark.slow) for fleet in [(3, True), (8, True), (2, False), (3, False)]),
    ],
)


def finish(run: ChangingLinks) -> None:
    """Run to the end, and check that the model lacks nobody's training."""
    assert run.run().status.lost_progress == {}
    assert run.server.split_run.scheduler.counts.never_trained == 0


@pytest.mark.extended
@pytest.mark.parametrize(("download_factor", "gets_model"), [(4, False), (10, True)], ids=["slow", "fast"])
def test_top_k_worker_gets_the_final_model_if_its_download_is_quick(download_factor: float, gets_model: bool) -> None:
    """The worker's batches save about 190 s, or 95 s to an equal loss. The download takes 85 s or 34 s."""
    run = ChangingLinks([SLOW_KBIT], splits_work=True, download_factor=download_factor)
    main, slow = run.run().vectors
    assert run.choice_at(1, RUN_S - 10) is TOP_K
    assert (main.tobytes() == slow.tobytes()) is gets_model


@FLEETS
def test_link_that_becomes_slow_changes_to_top_k_and_keeps_its_work(num_machines: int, splits_work: bool) -> None:
    run = ChangingLinks([FAST_KBIT] * (num_machines - 1), splits_work=splits_work)
    run.change_link(1, 30, link(SLOW_KBIT))
    finish(run)
    assert run.choice_at(1, 45) is run.choice_at(1, RUN_S - 10) is TOP_K
    assert run.steps[1] > 0.8 * RUN_S / STEP_S
    assert all(run.history(index) == [SYNC] for index in range(num_machines) if index != 1)


@pytest.mark.slow
def test_straggler_whose_link_becomes_slower_still_changes_to_top_k() -> None:
    run = ChangingLinks([FAST_KBIT] * 2, splits_work=True)
    run.change_link(1, 10, link(8 * SLOW_KBIT))
    run.change_link(1, 60, link(SLOW_KBIT / 2))
    finish(run)
    assert run.history(1) == [SYNC, Participation.ASYNCHRONOUS, TOP_K]


@pytest.mark.slow
def test_top_k_worker_gets_dense_rounds_once_a_run_of_unknown_length_has_proved_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ServerState, "progress", lambda *_: None)
    run = ChangingLinks([8 * SLOW_KBIT], splits_work=True)
    finish(run)
    assert run.history(1) == [NONE, TOP_K, SYNC]


@FLEETS
def test_link_that_recovers_returns_and_gets_the_final_model(num_machines: int, splits_work: bool) -> None:
    run = ChangingLinks([FAST_KBIT] * (num_machines - 1), splits_work=splits_work)
    run.change_link(1, 10, link(SLOW_KBIT))
    run.change_link(1, 80, link(FAST_KBIT))
    result = run.run()
    # Without split work, the first updates look like different data, and the gradients then queue on the slow link.
    assert (run.choice_at(1, 80), run.choice_at(1, 100 if splits_work else 115)) == (TOP_K, SYNC)
    assert result.status.lost_progress == {}
    assert len({vector.tobytes() for vector in result.vectors}) == 1


@FLEETS
def test_checkpoints_go_on_while_a_slow_link_returns_to_a_restarted_server(
    num_machines: int, splits_work: bool
) -> None:
    run = ChangingLinks([FAST_KBIT] * (num_machines - 1), splits_work=splits_work)
    slow = range(1, min(3, num_machines) if splits_work else 2)
    for index in slow:
        run.change_link(index, 10, link(1.5 * SLOW_KBIT))
    run.restart_server(60)
    is_torn = []
    for time_s in range(75, 180):
        run.at(time_s, lambda: is_torn.append(run.server.handler.aggregator.is_torn))
    finish(run)
    assert {run.choice_at(index, time_s) for index in slow for time_s in (75, RUN_S - 10)} == {TOP_K}
    assert len(is_torn) > 100
    assert not any(is_torn)


@pytest.mark.slow
def test_link_that_is_too_slow_for_top_k_gets_no_work_until_it_recovers() -> None:
    run = ChangingLinks([1000 * HOPELESS_KBIT], splits_work=True)
    # With the usual download, the link would still carry ten top-k averages, and a member needs only eight.
    run.change_link(1, 20, link(HOPELESS_KBIT, download_factor=1.5))
    run.change_link(1, 170, link(1000 * HOPELESS_KBIT))
    run.run()
    assert (run.choice_at(1, 170), run.history(1)[-1]) == (NONE, SYNC)
    assert len(run.logged("gets no more work")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("first_kbit", [HOPELESS_KBIT, 1000 * HOPELESS_KBIT], ids=["from the start", "later"])
def test_site_stays_in_the_run_however_slow_its_link_is(first_kbit: float) -> None:
    run = ChangingLinks([first_kbit], splits_work=False)
    run.change_link(1, 20, link(HOPELESS_KBIT))
    result = run.run()
    assert run.steps[1] > run.steps[0] / 2
    assert result.status.lost_progress == {}
    assert len({vector.tobytes() for vector in result.vectors}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_changes_of_links_never_make_a_run_slower_than_one_machine(seed: int) -> None:
    check_random_changes(seed)


def check_random_changes(seed: int) -> ChangingLinks:
    """Change links at random until 120 s, when all of them become fast. Some runs also restart their server."""
    rng = random.Random(seed)
    num_links, splits_work = rng.choice([1, 1, 2, 2, 7]), rng.random() < 0.7

    def draw_kbit() -> float:
        return SLOW_KBIT * 1000 ** rng.choice([0, 1, rng.random()])

    run = ChangingLinks([draw_kbit() for _ in range(num_links)], splits_work=splits_work, seed=seed)
    for _ in range(2 + num_links):
        run.change_link(rng.randint(1, num_links), rng.uniform(0, 120), link(draw_kbit()))
    for index in range(1, 1 + num_links):
        run.change_link(index, 120, link(FAST_KBIT))
    if rng.random() < 0.3:
        run.restart_server(rng.uniform(10, 120))
    result = run.run()

    # A download that was queued on the slow link still takes its time, but then every worker returns.
    assert [run.history(index)[-1] for index in range(1 + num_links)] == [SYNC] * (1 + num_links)
    assert max(len(choices) for choices in run.choices) <= 10, "a worker goes back and forth"
    assert len({vector.tobytes() for vector in result.vectors}) == 1
    if splits_work:
        total_steps = (1 + num_links) * RUN_S / STEP_S
        assert result.status.elapsed_s < total_steps * STEP_S
        # A worker that joins a round which waits for a failing link sends a late update, of which a part is dropped.
        assert run.server.split_run.scheduler.counts.never_trained <= 0.01 * total_steps
    return run
