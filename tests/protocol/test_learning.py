"""Simulated scripts with default settings learn as well as `benchmarks/learning/regression.py` has recorded."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from benchmarks import _tables
from benchmarks.learning import _scripts, estimated_speedup, rare_averages
from benchmarks.learning._simulation import simulate, train_data_parallel
from benchmarks.learning.regression import CASES
from loscar_core.compression.dtypes import WireDtype
from loscar_core.server.equal_loss import CALIBRATION

MIN_TOLERANCE = 0.015
"""Three seeds can end almost alike by chance, whereas one seed has differed by 1.2% between two CPUs."""


def find_tolerance(losses: list[float]) -> float:
    return max(max(losses) - min(losses), MIN_TOLERANCE * losses[0])


def make_demanding_recipe() -> _scripts.Recipe:
    """Return a script with BatchNorm, two optimizers, a schedule, accumulation, clipping and an EMA."""
    recipe = _scripts.make_recipe("teacher_batchnorm+muon+one_cycle", Path())
    return replace(recipe, steps=40, accumulation=3, max_grad_norm=0.5, ema_decay=0.8)


@pytest.mark.slow
@pytest.mark.timeout(1200)  # The long case computes for over a minute on an idle core.
@pytest.mark.parametrize("case", [pytest.param(case, marks=[pytest.mark.ci] * ("four" in case)) for case in CASES])
def test_loss_exceeds_the_recorded_one_by_at_most_the_range_of_the_seeds(case: str) -> None:
    record = _tables.load("regression")
    losses = record["losses"][case]
    assert CASES[case](record["seeds"][0]) <= losses[0] + find_tolerance(losses)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.timeout(600)
def test_rare_averages_keep_the_home_line_busy_and_end_as_low_as_recorded() -> None:
    record = _tables.load("rare_averages")
    losses = [run["loss"] for run in record["cases"]["2:256"]["long_mlp"]["loscar"]]
    make_recipe = partial(_scripts.make_recipe, "long_mlp", Path())
    result = rare_averages.simulate(make_recipe, rare_averages.CASES["2:256"], record["seeds"][0])
    assert result["share"] == pytest.approx(0.5, abs=0.03), "a machine that trains alone would also end low"
    assert result["use"] >= 0.7
    assert result["loss"] <= losses[0] + find_tolerance(losses)


def test_estimated_speedup_has_the_constants_that_the_recorded_results_call_for() -> None:
    assert estimated_speedup.calibrate(list(estimated_speedup.load_cases())) == CALIBRATION


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_long_run_with_many_steps_in_each_update_ends_near_the_script_alone() -> None:
    """The regression's long case takes ten times as long for the same steps, so its updates hold fewer of them."""
    make_recipe = partial(_scripts.make_recipe, "long_mlp", Path())
    alone = train_data_parallel(make_recipe, num_machines=1, seed=0)
    # Seeds end up to 2% above the script alone, and up to 5% with a slower moving average in the outer momentum.
    assert simulate(make_recipe, [1, 1, 1], seed=0, run_s=300)["loss"] <= 1.03 * alone


def make_slope() -> _scripts.Recipe:
    """Return a script whose loss falls by about the same amount in each step, from 0."""
    model = nn.Linear(8, 1, bias=False)
    nn.init.zeros_(model.weight)

    def draw(_: str, count: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        return torch.rand(count, 8, generator=generator), torch.zeros(count)

    optimizers: list[Optimizer] = [SGD(model.parameters(), 0.01)]
    return _scripts.Recipe(model, optimizers, draw, 150, 16, schedule=lambda _: 1.0, loss=lambda out, _: out.mean())


@pytest.mark.extended
@pytest.mark.parametrize("num_machines", [2, 3])
def test_sgd_without_accumulation_moves_almost_as_far_as_on_one_machine(num_machines: int) -> None:
    alone = train_data_parallel(make_slope, num_machines=1, seed=0)
    together = simulate(make_slope, [1] * num_machines, seed=0, run_s=5)["loss"]
    # The plain mean would give 1 / n. The outer step aims at 1, but it fades in, and the final round lacks it.
    assert 0.7 <= together / alone <= 1.2


@pytest.mark.extended
def test_one_simulated_machine_ends_like_the_script_alone() -> None:
    alone = train_data_parallel(make_demanding_recipe, num_machines=1, seed=3)
    simulated = simulate(make_demanding_recipe, [1], seed=3, run_s=10, wire_dtype=WireDtype.FLOAT32)
    assert simulated["loss"] == pytest.approx(alone, rel=1e-3)


@pytest.mark.extended
def test_machines_share_micro_batches_by_their_speeds_and_the_result_depends_only_on_the_arguments() -> None:
    first, again, other = (simulate(make_demanding_recipe, [1, 0.5, 0.5], seed, run_s=30) for seed in (0, 0, 1))
    assert first == again != other
    assert first["share"] == pytest.approx(0.5, abs=0.03)
