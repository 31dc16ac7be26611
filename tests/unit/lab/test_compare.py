"""Tests of `loscar compare`: the speedup of two loss curves, and the two runs, simulated and with real processes."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
from paths import HARNESS
from processes import Processes
from safetensors.numpy import load_file

from loscar._runner.trainer import Trainer
from loscar.tasks import load_task
from loscar.tasks.partition import BatchIterator, partition
from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.reader import LossPoint, read_loss_curve, read_summary
from loscar_core.errors import DivergedError
from loscar_core.methods import parse_method
from loscar_lab.commands.compare import fastest_machine_options
from loscar_lab.comparison import RunResult, compare_runs, format_comparison
from loscar_lab.simulator import simulator

TINY = ["--task", "tiny_task:Tiny", "--workers", "2", "--slowdown", "2,1"]


def make_run(*losses: float) -> RunResult:
    """Return a run that has one of `losses` after each second."""
    curve = [LossPoint(float(second), loss) for second, loss in enumerate(losses, start=1)]
    return RunResult("directory", curve[-1].elapsed_s, losses[-1], None, curve)


@pytest.mark.parametrize(
    ("target_loss", "common_loss", "fleet_s", "alone_s"),
    [(None, 2.0, 2.0, 4.0), (0.5, 2.0, 2.0, 4.0), (3.0, 3.0, 1.5, 3.0), (9.0, 9.0, 1.0, 1.0)],
)
def test_runs_are_compared_at_the_target_or_at_the_lowest_common_loss(
    target_loss: float | None, common_loss: float, fleet_s: float, alone_s: float
) -> None:
    comparison = compare_runs(make_run(4, 2, 1), make_run(5, 4, 3, 2, 2.5), target_loss)
    assert (comparison.common_loss, comparison.fleet_seconds) == (common_loss, fleet_s)
    assert (comparison.alone_seconds, comparison.speedup) == (alone_s, alone_s / fleet_s)
    text = format_comparison(comparison)
    assert f"the fleet is {alone_s / fleet_s:.2f}× as fast as its fastest machine alone" in text
    assert ("NOT reached" in text) == (target_loss == 0.5)
    assert ("more machines do not help" in text) == (alone_s == fleet_s)


def test_final_loss_that_is_not_finite_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(DivergedError, match="has the test loss nan"):
        RunResult.from_summary(tmp_path, {"wall_seconds": 1.0, "loss": math.nan, "accuracy": None})


def test_baseline_has_the_settings_of_the_fastest_machine() -> None:
    flags = ["--workers", "3", "--slowdown", "4,2,3", "--device", "cpu,cuda,cpu", "--batch-size", "8,16,32"]
    fleet_args = build_parser("compare").parse_args(["compare", *flags, "--rounds", "7", "--seed", "5"])
    args = fastest_machine_options(fleet_args, make_run(4, 3, 2), Path("alone"))
    assert (args.workers, args.slowdown, args.device, args.batch_size, args.seed) == ("1", "2.0", "cuda", "16", "5")
    assert (args.rounds, args.duration, args.sync_interval) == (None, "3.0s", "1.0s")


def test_baseline_is_plain_training_whatever_the_fleet_uses(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--method", "dppf", "--partition", "by-label", "--step-time", "50ms", "--duration", "2s"]
    assert main(["compare", "--simulate", *TINY, *flags, "--output", str(tmp_path), "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    fleet, alone = read_summary(tmp_path / "fleet"), read_summary(tmp_path / "alone")
    assert fleet is not None
    assert alone is not None
    assert (fleet["method"], fleet["workers"], result["fleet"]["loss"]) == ("dppf", 2, fleet["loss"])
    assert (alone["step_seconds_median"], result["alone"]["loss"]) == ([0.05], alone["loss"])
    assert alone["steps"][0] == pytest.approx(40, abs=2)
    assert result["speedup"] == result["alone_seconds"] / result["fleet_seconds"]

    task = load_task("tiny_task:Tiny")
    model = task.make_model(0)
    samples = partition(task.labels(), "iid", 1, 0, 0)
    batches = BatchIterator(task.train, samples, task.batch_size, seed=0, slot=0, incarnation=0)
    trainer = Trainer(task, model, parse_method("loscar"), batches)
    for _ in range(alone["steps"][0]):
        trainer.step()
    saved = load_file(tmp_path / "alone" / "model.safetensors")
    for name, parameter in model.named_parameters():
        np.testing.assert_allclose(saved[name], parameter.detach().numpy(), atol=1e-5)

    for name in ("fleet", "alone"):
        again = ["--config", str(tmp_path / name / "config.toml"), "--json"]
        assert main(["simulate", *again]) == 0
        assert json.loads(capsys.readouterr().out)["loss"] == result[name]["loss"]


def test_interrupted_run_ends_the_comparison(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulator, "execute", lambda *_: {"stopped": "interrupted"})
    assert main(["compare", "--simulate", *TINY, "--output", str(tmp_path)]) == 130
    assert "interrupted while training on the fleet" in capsys.readouterr().err


@pytest.mark.slow
def test_real_runs_stop_when_the_global_model_reaches_the_target(tmp_path: Path, processes: Processes) -> None:
    flags = ["--duration", "1m", "--target-loss", "0.6", "--link", "none", "--output", str(tmp_path / "out")]
    process = processes.loscar("compare", *TINY, *flags, PYTHONPATH=str(HARNESS))
    assert process.wait() == 0, process.err
    assert "× as fast as its fastest machine alone" in process.out
    for name, workers in (("fleet", 2), ("alone", 1)):
        summary = read_summary(tmp_path / "out" / name)
        assert summary is not None
        assert (summary["workers"], summary["stopped"]) == (workers, "the target loss is reached")
        reached = next(point for point in read_loss_curve(tmp_path / "out" / name) if point.loss <= 0.6)
        assert summary["seconds_to_target"] == reached.elapsed_s
