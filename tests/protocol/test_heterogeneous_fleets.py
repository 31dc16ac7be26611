"""Simulated training with default settings: a slow, idle or diverging worker does not make a run worse."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest

from benchmarks._fleet import Fleet
from loscar_core.errors import DivergedError
from loscar_core.protocol.config import Aggregation, OuterStepMode
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from tests.harness.protocol.fleets import LINK, SLOW_LINK, STEP_S, FaultyFleet, Imitation

LrFactor = Callable[[int, float], float]
ALARM = "may be diverging"
task = cache(Imitation)


@cache
def loss_alone(optimizer: str = "sgd", *, batch_norm: bool = False, seed: int = 0) -> float:
    return FaultyFleet(task(optimizer, batch_norm=batch_norm), [1], config={"seed": seed}).loss()


# --- slow and idle workers ----------------------------------------------------------------------------------

FLEETS = {
    "one slow": Fleet((1, 0.1)),
    "three slow": Fleet((1, 0.25, 0.1, 0.1)),
    "ten slow": Fleet((1, *[0.1] * 10)),
    "half speed": Fleet((1, 0.5)),
    "pauses": Fleet((1, 1), pause=(0.1, 0.8)),
    "leaves": Fleet((1, 1), leaves_at=0.2),
}
FAST_FLEETS = ("one slow", "pauses", "leaves")


@pytest.mark.extended
@pytest.mark.parametrize("optimizer", ["sgd", pytest.param("adam", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "fleet", [name if name in FAST_FLEETS else pytest.param(name, marks=pytest.mark.slow) for name in FLEETS]
)
def test_no_fleet_ends_more_than_one_percent_above_its_fastest_machine(fleet: str, optimizer: str) -> None:
    seeds = range(4 if optimizer == "adam" else 3)  # The ratio differs by a percent between seeds.
    runs = [FaultyFleet(task(optimizer), FLEETS[fleet], config={"seed": seed}) for seed in seeds]
    alone = [loss_alone(optimizer, seed=seed) for seed in seeds]
    assert sum(run.loss() for run in runs) <= 1.01 * sum(alone)
    assert not any(run.logged(ALARM) for run in runs)


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "lr"), [("sgd", 0.1), ("adam", 0.01), ("adam", 0.002)])
def test_different_batch_sizes_learn_as_well_as_the_better_machine(optimizer: str, lr: float) -> None:
    """The many small steps are mostly noise at the high rates, but they beat the few large steps at the low rate."""
    tuned = Imitation(optimizer)
    tuned.lr = lr
    large, small, together = (
        sum(FaultyFleet(tuned, speeds, steps=500, batch_sizes=sizes, config={"seed": seed}).loss() for seed in range(3))
        for speeds, sizes in (([0.25], (256,)), ([1], (4,)), ([0.25, 1], (256, 4)))
    )
    assert together <= 1.04 * min(large, small)  # With SGD, single seeds range from 0.98 to 1.05.


@pytest.mark.extended
def test_plain_mean_is_diluted_by_a_slow_worker() -> None:
    run = FaultyFleet(task(), [1, 0.1], config={"aggregation": Aggregation.MEAN})
    assert run.loss() > 1.2 * loss_alone()


@pytest.mark.slow
def test_top_k_updates_are_weighted_by_work_too() -> None:
    config = {"selection": SelectionKind.TOPK}
    assert FaultyFleet(task(), [1, 0.1], config=config).loss() <= 1.03 * FaultyFleet(task(), [1], config=config).loss()


@pytest.mark.slow
def test_batch_norm_statistics_reach_the_global_model_when_every_step_ends_with_a_merge() -> None:
    """Only 51 of the 300 batches arrived when a merge overwrote the buffers before they were sent."""
    run = FaultyFleet(
        task(batch_norm=True),
        [1, 0.1],
        link="rtt=60ms",
        limits=ServerLimits(2, sizes=TransferSizes(memory=MemoryLimits(large_model_size=100))),
    )
    assert run.loss() <= 1.01 * loss_alone(batch_norm=True)
    assert run.final_model.state_dict()["1.num_batches_tracked"] > 90


def test_a_slow_straggler_does_not_dilute_the_fast_worker() -> None:
    """The ratio is between 0.98 and 1.03 depending on the seed, and above 1.2 with the plain mean."""
    run = FaultyFleet(task(), [1, 0.1], link=f"{LINK};{SLOW_LINK}", limits=ServerLimits(2, min_sync_workers=1))
    assert run.loss() <= 1.03 * loss_alone()
    assert run.logged("worker w1 is a straggler")


@pytest.mark.extended
def test_batch_norm_statistics_of_a_straggler_reach_the_final_model() -> None:
    run = FaultyFleet(task(batch_norm=True), [1, 1, 1], steps=400, link=f"{LINK};{LINK};{SLOW_LINK}")
    run.shift_inputs_of_layer(2, "1", at_s=1, shift=300)
    run.loss()
    assert run.logged("worker w2 is a straggler")
    assert 40 < run.final_model.state_dict()["1.running_mean"].mean() < 160


def test_a_hung_worker_does_not_delay_the_end_and_gets_the_final_model() -> None:
    run = FaultyFleet(task(), Fleet((1, 1), pause=(0.3, 10.0)))
    result = run.run()
    assert result.status.elapsed_s < 300 * STEP_S + 3
    assert run.logged("the final model lacks progress of worker w1: it has taken no steps recently")
    assert result.vectors[1].tobytes() == result.vectors[0].tobytes()


@pytest.mark.slow
def test_equal_weights_are_better_when_the_slow_worker_has_other_classes() -> None:
    adaptive, equal = (
        FaultyFleet(task("adam"), [1, 0.25], partition="by-label", config={"aggregation": aggregation}).loss()
        for aggregation in (Aggregation.ADAPTIVE, Aggregation.EQUAL)
    )
    assert equal < adaptive


@pytest.mark.slow
def test_many_workers_with_momentum_and_different_data_are_not_worse_than_the_mean() -> None:
    aggressive = Imitation()
    aggressive.configure(lr=0.1)
    adaptive, mean = (
        FaultyFleet(aggressive, [1] * 32, steps=150, partition="by-label", config={"aggregation": rule}).loss()
        for rule in (None, Aggregation.MEAN)
    )
    assert adaptive <= 1.03 * mean


# --- diverging workers --------------------------------------------------------------------------------------


def burst(index: int, progress: float) -> float:
    """Worker 0 has 100 times the learning rate for ten steps."""
    return 100.0 if index == 0 and 0.6 < progress < 0.633 else 1.0


def lasting(index: int, progress: float) -> float:
    return 100.0 if index == 0 and progress > 0.6 else 1.0


def from_the_start(index: int, _: float) -> float:
    return 100.0 if index == 0 else 1.0


def creeping(index: int, progress: float) -> float:
    """The learning rate of worker 0 grows by 10 % in every step."""
    return 300 ** min(1.0, 5 * max(0.0, progress - 0.5)) if index == 0 else 1.0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "speeds", "link"),
    [
        (burst, [1, 1], LINK),
        pytest.param(burst, [1, 0.25], LINK, marks=pytest.mark.slow),
        (burst, [1, 1, 1], f"{SLOW_LINK};{LINK};{LINK}"),
        (lasting, [1, 0.25], LINK),
        pytest.param(lasting, [0.25, 1], LINK, marks=pytest.mark.slow),
        (from_the_start, [1, 1], LINK),
        (creeping, [1, 1, 1], LINK),
    ],
    ids=["two workers", "the fastest", "a straggler", "lasting, fastest", "lasting, slow", "always", "creeping"],
)
def test_a_diverging_worker_is_named_and_does_not_ruin_the_model(
    fault: LrFactor, speeds: list[float], link: str
) -> None:
    """The bound allows for the steps that the faulty worker no longer contributes."""
    run = FaultyFleet(task(), speeds, link=link, lr_factor=fault)
    assert run.loss() <= 1.15 * loss_alone()
    assert {line.split()[1] for line in run.logged(ALARM)} == {"w0"}
    assert set(run.errors) <= {0}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("optimizer", "fault", "speeds"),
    [
        ("adam", from_the_start, [1, 1]),
        pytest.param("adam", lasting, [1, 0.3], marks=pytest.mark.slow),
        pytest.param("adam", lasting, [1, 1], marks=pytest.mark.slow),
        pytest.param("sgd", from_the_start, [1, 1], marks=pytest.mark.slow),
        pytest.param("sgd", lasting, [1, 1], marks=pytest.mark.slow),
    ],
)
def test_a_hundredfold_learning_rate_costs_at_most_five_percent(
    optimizer: str, fault: LrFactor, speeds: list[float]
) -> None:
    """The healthy worker comes first, so that it draws the same batches as the machine alone."""
    run = FaultyFleet(task(optimizer), speeds, lr_factor=lambda index, done: fault(1 - index, done))
    assert run.loss() <= 1.05 * loss_alone(optimizer)


@pytest.mark.extended
@pytest.mark.parametrize("outage_s", [1.0, 6.0])
def test_a_restarted_server_quarantines_the_same_worker(outage_s: float) -> None:
    run = FaultyFleet(task(), [1, 1], lr_factor=lambda index, done: 15 if index == 0 and done > 0.4 else 1)
    run.restart_server(at_s=18, outage_s=outage_s)
    assert run.loss() <= 1.05 * loss_alone()
    assert [line.split()[1] for line in run.logged(ALARM)] == ["w0", "w0"]


@pytest.mark.slow
def test_the_discarded_steps_of_the_fastest_worker_do_not_count_toward_the_limit() -> None:
    run = FaultyFleet(task("adam"), [1, 0.5], lr_factor=lambda index, _: 1 if index else 100, config={"max_steps": 120})
    run.run()
    assert run.steps_of(1) >= 110


@pytest.mark.slow
def test_a_quarantined_worker_is_released_when_the_others_have_stopped() -> None:
    fleet = Fleet((1, 1), pause=(0.2, 10.0))
    run = FaultyFleet(task("adam"), fleet, lr_factor=lambda _, done: 100 if done > 0.4 else 1)
    run.run()
    assert run.logged("so worker w0 is trusted again")


def test_the_last_trusted_worker_is_still_checked() -> None:
    run = FaultyFleet(task(), [1, 1], lr_factor=lambda index, done: burst(0, done - 0.25 - 0.04 * index))
    assert run.loss() <= 1.2 * loss_alone()  # Both workers lose the steps at the lowest learning rates.
    assert [line.split()[1] for line in run.logged(ALARM)] == ["w0", "w1"]


@pytest.mark.extended
@pytest.mark.parametrize("config", [{}, {"selection": SelectionKind.TOPK}], ids=str)
@pytest.mark.parametrize("link", [LINK, pytest.param(f"{SLOW_LINK};{LINK}", marks=pytest.mark.slow)])
def test_a_step_in_the_schedule_that_the_fastest_worker_reaches_first_loses_nothing(
    config: dict[str, Any], link: str
) -> None:
    def train(factor: float) -> FaultyFleet:
        run = FaultyFleet(
            task("adam"),
            [1, 0.3],
            link=link,
            lr_factor=lambda index, _: 1 if run.steps_of(index) >= 100 else 0.02,
            config=config | {"outer_step": OuterStepMode.OFF},  # Its momentum gains less from a deferred update.
            limits=ServerLimits(2, divergence_factor=factor),
        )
        return run

    guarded, unguarded = train(ServerLimits().divergence_factor), train(float("inf"))
    assert guarded.loss() <= 1.03 * unguarded.loss()
    assert not guarded.logged(ALARM)


def test_without_the_guard_the_same_burst_ruins_the_model() -> None:
    run = FaultyFleet(task(), [1, 1], lr_factor=burst, limits=ServerLimits(2, divergence_factor=float("inf")))
    assert run.loss() > 1.5 * loss_alone()


@pytest.mark.parametrize("config", [{}, {"aggregation": Aggregation.MEAN}, {"selection": SelectionKind.TOPK}], ids=str)
@pytest.mark.slow
def test_a_worker_recovers_after_a_burst_and_counts_again(config: dict[str, Any]) -> None:
    run = FaultyFleet(task(), [1, 1], lr_factor=lambda index, done: burst(index, done + 0.3), config=config)
    assert run.loss() <= 1.1 * loss_alone()
    assert run.logged("worker w0 has recovered")
    assert not run.errors


@pytest.mark.extended
def test_a_worker_that_does_not_recover_ends_with_an_error_and_is_not_awaited() -> None:
    run = FaultyFleet(
        task("adam"), [1, 1], steps=500, lr_factor=lambda index, done: 1e3 if index == 0 and done > 0.2 else 1
    )
    assert run.run().status.elapsed_s < 500 * STEP_S + 3
    assert type(run.errors[0]) is DivergedError
    assert "worker w0 has diverged" in str(run.errors[0])


@pytest.mark.extended
def test_the_buffers_of_a_diverging_worker_are_left_out() -> None:
    run = FaultyFleet(
        task(batch_norm=True), [1, 1], lr_factor=lambda index, done: 1e3 if index == 0 and done > 0.9 else 1
    )
    assert run.loss() <= 1.05 * loss_alone(batch_norm=True)


@pytest.mark.slow
def test_a_worker_with_a_tiny_learning_rate_does_not_get_the_healthy_one_expelled() -> None:
    run = FaultyFleet(task(), [1, 1], steps=400, lr_factor=lambda index, _: 1e-4 if index else 1)
    assert run.loss() < 1.0
    assert not run.errors


HEALTHY: dict[str, tuple[list[float], dict[str, Any]]] = {
    "warm-up by own steps": ([1, 0.05], {"lr_factor": lambda i, done: min(1, 5 * done * (0.05 if i else 1) + 1 / 60)}),
    "restarts of the schedule": ([1, 0.1], {"lr_factor": lambda _, done: (1 - 3 * done % 1) ** 3 + 1e-3}),
    "all raise the rate": ([1, 1], {"lr_factor": lambda _, done: 1 if done > 0.3 else 0.01}),
    "different classes": ([1, 0.3, 1], {"partition": "by-label"}),
    "different batch sizes": ([1, 1], {"batch_sizes": (2, 256)}),
    "different batch sizes, another seed": ([1, 1], {"batch_sizes": (2, 256), "config": {"seed": 1}}),
    "ranges during a warm-up": (
        [1, 0.1],
        {
            "lr_factor": lambda _, done: done + 1e-3,
            "limits": ServerLimits(2, sizes=TransferSizes(memory=MemoryLimits(large_model_size=100))),
        },
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", HEALTHY)
def test_healthy_runs_do_not_trigger_the_guard(case: str) -> None:
    speeds, settings = HEALTHY[case]
    run = FaultyFleet(task(), speeds, **settings)
    run.run()
    assert not run.logged(ALARM)


@pytest.mark.extended
@pytest.mark.parametrize(
    "link",
    [pytest.param(LINK, marks=pytest.mark.slow), f"{LINK};{LINK};{SLOW_LINK}"],
    ids=["synchronous", "with a straggler"],
)
def test_outer_step_lowers_the_loss(link: str) -> None:
    runs = [FaultyFleet(task("adam"), [1, 1, 1], link=link, config={"outer_step": mode}) for mode in OuterStepMode]
    default, without = (run.loss() for run in runs)
    assert default < without
    assert bool(runs[0].logged("is a straggler")) == (link != LINK)
