"""Scripts of the quality benchmark's stability table, with `loscar launch`, `loscar join` and default settings."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import pytest

from benchmarks.learning import _scripts
from benchmarks.learning._runs import FLEETS, train
from benchmarks.learning._simulation import simulate, train_data_parallel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("recipe", ["teacher+sgd+constant", "teacher+rmsprop_momentum+constant"])
def test_second_machine_does_not_harm_a_script_with_a_high_rate(
    recipe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", os.environ["PYTHONPATH"])  # `train` changes it.
    script = [sys.executable, _scripts.__file__, recipe, ".", "0", "4", "1"]
    alone = train_data_parallel(partial(_scripts.make_recipe, recipe, Path(), rate=4), num_machines=1, seed=0)
    together = train(script, FLEETS["two"], [], tmp_path / "two", run_s=12)
    assert together["share"] < 0.8
    assert together["loss"] <= 1.05 * alone


def test_real_run_agrees_with_its_simulation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """At this low rate, the loss shows how far the run has moved the model, and has little noise."""
    monkeypatch.setenv("PYTHONPATH", os.environ["PYTHONPATH"])
    recipe, rate, fleet = "teacher+adam+one_cycle", 0.125, FLEETS["two"]
    real = train([sys.executable, _scripts.__file__, recipe, ".", "0", str(rate), "1"], fleet, [], tmp_path, run_s=12)
    simulated = simulate(partial(_scripts.make_recipe, recipe, Path(), rate), fleet.speeds, seed=0, run_s=12)
    assert real["loss"] == pytest.approx(simulated["loss"], rel=0.05)
