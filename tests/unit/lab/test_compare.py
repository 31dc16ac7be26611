"""Tests of `loscar compare`: the speedup of loss curves, and simulated and real runs of all methods."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from paths import HARNESS
from processes import Processes
from safetensors.numpy import load_file

from loscar.tasks import load_task
from loscar.tasks.partition import BatchIterator, partition
from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.reader import LossPoint, read_loss_curve, read_summary
from loscar_core.errors import DivergedError
from loscar_core.methods import parse_method
from loscar_lab.commands.compare import fastest_machine_options
from loscar_lab.comparison import RunResult, find_common_loss, format_comparison
from loscar_lab.simulator import simulator
from loscar_lab.trainer import Trainer

TINY = ["--task", "tiny_task:Tiny", "--workers", "2", "--slowdown", "2,1"]


def make_run(*losses: float) -> RunResult:
    """Return a run that has one of `losses` after each second."""
    curve = [LossPoint(float(second), loss) for second, loss in enumerate(losses, start=1)]
    return RunResult("method", losses[-1], curve=curve)


@pytest.mark.parametrize(
    ("level", "seconds", "speedup"), [(2.0, 2.0, 2.0), (3.0, 1.5, 2.0), (9.0, 1.0, 1.0), (1.0, 3.0, None)]
)
def test_runs_are_compared_by_their_time_to_a_loss(level: float, seconds: float, speedup: float | None) -> None:
    fleet, alone = make_run(4, 2, 1), make_run(5, 4, 3, 2, 2.5)
    assert find_common_loss([fleet, RunResult("diverged"), alone]) == 2.0
    assert (fleet.seconds_to(level), fleet.speedup_over(alone, level)) == (seconds, speedup)
    assert ("not reached" in format_comparison([fleet, alone], level)) == (speedup is None)


def test_every_method_trains_with_its_defaults(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--workers", "2", "--duration", "2s", "--link", "20ms", "--eval-every", "5"]
    assert main(["compare", "--simulate", *flags, "--output", str(tmp_path)]) == 0
    _, *rows, _ = (line.split() for line in capsys.readouterr().out.splitlines())
    losses = {name: float(loss) for name, loss, *_ in rows}
    assert list(losses) == ["loscar", "paper", "overwrite", "local-sgd", "dppf", "mixvr", "alone"]
    assert max(losses.values()) < 1.2  # The untrained model has 2.3.
    assert losses["paper"] < losses["overwrite"]
    assert (tmp_path / "comparison.png").read_bytes().startswith(b"\x89PNG")
    assert "Method: dppf" in (tmp_path / "dppf/report.html").read_text()
    assert "Method: paper, selection: random, merge: overwrite" in (tmp_path / "overwrite/report.html").read_text()


@pytest.mark.parametrize("mode", [["--simulate"], pytest.param([], marks=pytest.mark.slow)], ids=["simulated", "real"])
def test_each_worker_takes_its_own_step_counts(mode: list[str], tmp_path: Path, processes: Processes) -> None:
    flags = ["--method", "paper,local-sgd", "--local-steps", "3,6", "--overlap-steps", "1,2", "--rounds", "10"]
    process = processes.loscar(
        "compare", *mode, *TINY, *flags, "--output", "out", cwd=tmp_path, PYTHONPATH=str(HARNESS)
    )
    assert process.wait(100) == 0, process.err
    assert "--overlap-steps does not apply to local-sgd" in process.err
    steps = [(read_summary(tmp_path / "out" / name) or {})["steps"] for name in ("paper", "local-sgd")]
    assert steps == [[40, 80], [30, 60]]


def test_top_k_applies_where_it_can_and_every_output_names_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = [*TINY, "--selection", "topk", "--rounds", "3"]
    assert main(["compare", "--simulate", "--method", "paper,dppf", *flags, "--output", str(tmp_path)]) == 0
    _, paper, dppf, *_ = (line.split() for line in capsys.readouterr().out.splitlines())
    assert (paper[-2:], dppf[-2:]) == (["topk", "delay-corrected"], ["all", "dppf"])
    line = "Method: paper, selection: topk, merge: delay-corrected."
    assert line in (tmp_path / "paper/report.html").read_text()
    assert main(["simulate", "--method", "paper", *flags]) == 0
    assert line in capsys.readouterr().out


def test_diverged_method_is_reported_and_fails_the_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unstable, flags = "mixvr:schedule=theory,budget=8", ["--workers", "1", "--duration", "1s", "--link", "none"]
    assert main(["simulate", "--method", unstable, *flags]) == DivergedError.exit_code
    flags += ["--simulate", "--output", str(tmp_path)]
    assert main(["compare", "--method", f"{unstable},paper", *flags]) == DivergedError.exit_code
    _, first, second, *_ = (line.split() for line in capsys.readouterr().out.splitlines())
    assert (first[:2], second[0]) == ([unstable, "diverged"], "paper")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--method paper,dpf", "got 'dpf'"),
        ("--local-steps 8,8,4", "one for each of the 4 workers"),
        ("--selection best", "--selection must be one of"),
    ],
)
def test_bad_option_is_rejected_before_any_method_trains(
    flags: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", "--simulate", *flags.split(), "--output", str(tmp_path)]) == 3
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_baseline_has_the_settings_of_the_fastest_machine() -> None:
    flags = ["--workers", "3", "--slowdown", "4,2,3", "--device", "cpu,cuda,cpu", "--batch-size", "8,16,32"]
    fleet_args = build_parser("compare").parse_args(["compare", *flags, "--rounds", "7", "--seed", "5"])
    args = fastest_machine_options(fleet_args, make_run(4, 3, 2), Path("alone"))
    assert (args.workers, args.slowdown, args.device, args.batch_size, args.seed) == ("1", "2.0", "cuda", "16", "5")
    assert (args.rounds, args.duration, args.sync_interval) == (None, "3.0s", "1.0s")


def test_baseline_is_plain_training_whatever_the_fleet_uses(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--method", "dppf", "--partition", "by-label", "--step-time", "50ms", "--duration", "2s"]
    assert main(["compare", "--simulate", *TINY, *flags, "--output", str(tmp_path), "--json"]) == 0
    result = {run["method"]: run for run in json.loads(capsys.readouterr().out)["runs"]}
    fleet, alone = read_summary(tmp_path / "dppf"), read_summary(tmp_path / "alone")
    assert fleet is not None
    assert alone is not None
    assert (fleet["method"], fleet["workers"], result["dppf"]["loss"]) == ("dppf", 2, fleet["loss"])
    assert (alone["step_seconds_median"], result["alone"]["loss"]) == ([0.05], alone["loss"])
    assert alone["steps"][0] == pytest.approx(40, abs=2)
    assert result["dppf"]["speedup"] == result["alone"]["seconds"] / result["dppf"]["seconds"]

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

    for name in ("dppf", "alone"):
        again = ["--config", str(tmp_path / name / "config.toml"), "--json"]
        assert main(["simulate", *again]) == 0
        assert json.loads(capsys.readouterr().out)["loss"] == result[name]["loss"]


def test_interrupted_run_ends_the_comparison(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulator, "execute", lambda *_: {"stopped": "interrupted"})
    assert main(["compare", "--simulate", *TINY, "--output", str(tmp_path)]) == 130
    assert "interrupted while training with loscar" in capsys.readouterr().err


@pytest.mark.slow
def test_real_runs_stop_when_the_global_model_reaches_the_target(tmp_path: Path, processes: Processes) -> None:
    flags = ["--duration", "1m", "--target-loss", "0.6", "--link", "none", "--output", str(tmp_path / "out")]
    process = processes.loscar("compare", "--method", "loscar", *TINY, *flags, PYTHONPATH=str(HARNESS))
    assert process.wait() == 0, process.err
    assert "time to loss 0.6" in process.out
    for name, workers in (("loscar", 2), ("alone", 1)):
        summary = read_summary(tmp_path / "out" / name)
        assert summary is not None
        assert (summary["workers"], summary["stopped"]) == (workers, "the target loss is reached")
        reached = next(point for point in read_loss_curve(tmp_path / "out" / name) if point.loss <= 0.6)
        assert summary["seconds_to_target"] == reached.elapsed_s
