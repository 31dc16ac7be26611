"""Tests of `loscar simulate`: its output directory, per-worker batch sizes and devices, and churn."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from loscar_cli.main import build_parser, main
from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.result import WorkerChurn
from loscar_lab.simulator.simulator import Simulation, execute

TINY = ["simulate", "--task", "tests.harness.scripts.tiny_task:Tiny", "--workers", "2"]
DIGITS = ["simulate", "--workers", "2"]
"""Split work needs a real optimizer, which the tiny task lacks."""


def simulate(capsys: pytest.CaptureFixture[str], *flags: str) -> dict[str, Any]:
    """Run a short simulation and return its summary."""
    assert main([*TINY, "--rounds", "8", "--step-time", "40ms", "--json", *flags]) == 0
    summary: dict[str, Any] = json.loads(capsys.readouterr().out)
    return summary


def simulate_churn(churn: WorkerChurn, *flags: str) -> dict[str, Any]:
    """Run a simulation with shorter intervals of churn than the command line offers, and return its summary."""
    args = build_parser("simulate").parse_args([*TINY, *flags])
    return execute(replace(simulation_plan(args), churn=churn), args)


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_output_is_a_run_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "out"
    summary = simulate(capsys, "--output", str(out), "--eval-every", "4", "--slowdown", "1,2", "--duration", "20s")
    names = {str(p.relative_to(out)) for p in out.rglob("*") if p.is_file()}
    expected = {"config.toml", "metrics.jsonl", "evaluations.jsonl", "model.safetensors", "summary.json"}
    expected.add(".loscar-format")
    assert names == expected | {f"workers/w{i}{suffix}" for i in (0, 1) for suffix in (".json", ".rounds.jsonl")}
    assert json.loads((out / "summary.json").read_text()) == summary
    assert tomllib.loads((out / "config.toml").read_text())["slowdown"] == "1,2"
    evaluations = read_jsonl(out / "evaluations.jsonl")
    assert [e["round"] for e in evaluations] == [4, 8]
    assert [e["loss"] for e in evaluations] == [e["loss"] for e in summary["evaluations"]]
    metrics = read_jsonl(out / "metrics.jsonl")
    assert metrics[-1]["round"] == summary["rounds"] + 1
    assert metrics[-1]["elapsed_s"] == pytest.approx(summary["virtual_seconds"], abs=1e-3)
    assert len(metrics) >= int(summary["virtual_seconds"])
    for i in (0, 1):
        rounds = read_jsonl(out / "workers" / f"w{i}.rounds.jsonl")
        assert [r["round"] for r in rounds] == list(range(1, 10))
        result = json.loads((out / "workers" / f"w{i}.json").read_text())
        assert (rounds[-1]["bytes_up"], rounds[-1]["steps"]) == (result["bytes_up"], result["steps"])
        assert result["contributions"]["included"] == sum(r["included"] for r in rounds)
        for r in rounds:
            assert r["captured_s"] <= r["received_s"] <= r["merged_s"]
    assert main(["evaluate", str(out), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {key: summary[key] for key in ("loss", "accuracy")}
    assert main([*TINY, "--output", str(out)]) == 3
    assert "already contains a run" in capsys.readouterr().err


def test_writing_output_does_not_change_results(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--link", "rtt=80ms,jitter=20ms,rate=1mbit", "--sync-interval", "60ms"]
    assert simulate(capsys, *flags) == simulate(capsys, *flags, "--output", str(tmp_path / "out"))


def test_recorded_waits_match_idle_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "out"
    summary = simulate(capsys, "--output", str(out), "--local-steps", "5", "--overlap-steps", "0", "--slowdown", "1,3")
    for i in (0, 1):
        rounds = read_jsonl(out / "workers" / f"w{i}.rounds.jsonl")
        waits = [(r["kind"], a, b) for r in rounds for a, b in r["waits"]]
        idle = sum(b - a for _, a, b in waits)
        assert idle == pytest.approx(sum(r["waited_s"] for r in rounds))
        # Use the worker's run time, because it merges the final round shortly after the server has ended the run.
        assert idle == pytest.approx(summary["idle_fraction"][i] * rounds[-1]["merged_s"])
        assert rounds[-1]["merged_s"] == pytest.approx(summary["virtual_seconds"], abs=0.01)
        assert idle > 0.1
        assert any(kind == "final" for kind, _, _ in waits)
        for (_, _, end), (_, start, _) in pairwise(waits):
            assert end <= start


def test_batch_size_can_be_set_per_worker(capsys: pytest.CaptureFixture[str]) -> None:
    fixed = ["--local-steps", "3", "--overlap-steps", "1"]
    eight = simulate(capsys, *fixed, "--batch-size", "8")
    assert simulate(capsys, *fixed) == eight, "8 is the task's default"
    assert simulate(capsys, *fixed, "--batch-size", "8,8") == eight
    other = simulate(capsys, *fixed, "--batch-size", "8,4")
    assert other["loss"] != eight["loss"]
    assert other["loss"] != simulate(capsys, *fixed, "--batch-size", "4")["loss"]


def test_device_can_be_set_per_worker(capsys: pytest.CaptureFixture[str]) -> None:
    assert simulate(capsys, "--device", "cpu,cpu") == simulate(capsys)
    assert main([*TINY, "--rounds", "1", "--device", "cpu,nowhere"]) == 3
    assert "--device nowhere: " in capsys.readouterr().err


@pytest.mark.parametrize("command", ["run", "simulate"])
@pytest.mark.parametrize("option", ["--device", "--batch-size", "--slowdown"])
def test_too_few_per_worker_values_are_rejected(command: str, option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--workers", "3", option, "1,1"]) == 3
    stderr = capsys.readouterr().err
    assert f"loscar: {option} must be one value, or one for each of the 3 workers, got '1,1'\n" in stderr


@pytest.mark.parametrize(
    ("size", "message"), [("8,x", "must be an integer, got 'x'"), ("8,0", "must be at least 1, got '0'")]
)
def test_invalid_batch_sizes_are_rejected(size: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    for command in ("run", "simulate"):
        assert main([command, "--workers", "2", "--batch-size", size]) == 3
        assert f"loscar: --batch-size {message}\n" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_new_worker_contributes_to_open_round(seed: int) -> None:
    """A new worker that ignored the open round would delay it by the two minutes of `--round-timeout`."""
    flags = ["--workers", "8", "--seed", str(seed)]
    flags += ["--density", "0.05", "--wire-dtype", "float32", "--sync-interval", "250ms"]
    summary = simulate_churn(
        WorkerChurn(0.1, interval_s=1.0, downtime_s=0.7), *flags, "--rounds", "25", "--slowdown", "2"
    )
    assert summary["deaths"] > 2
    assert summary["virtual_seconds"] < 20


def test_workers_dead_at_end_are_not_marked_finished(tmp_path: Path) -> None:
    out = tmp_path / "out"
    flags = ["--workers", "6", "--duration", "4s", "--step-time", "50ms", "--output", str(out)]
    summary = simulate_churn(WorkerChurn(0.3, interval_s=0.5, downtime_s=600.0), *flags)
    results = [json.loads((out / "workers" / f"w{i}.json").read_text()) for i in range(6)]
    dead = [f for f in results if not f["finished"]]
    assert len(dead) == summary["deaths"]
    assert 0 < len(dead) < 6
    for f in results:
        assert f["run_seconds"] == pytest.approx(summary["virtual_seconds"], abs=0.5) or not f["finished"]
    assert 0 < min(f["run_seconds"] for f in dead) < summary["virtual_seconds"] - 1


@pytest.mark.slow
def test_worker_on_slow_link_takes_no_steps_after_run_ends(capsys: pytest.CaptureFixture[str]) -> None:
    """After the end, the worker only downloads the final model, which may take a long time."""
    link = "rtt=20ms,rate=1mbit;rtt=20ms,rate=1mbit;rtt=20ms,rate=10kbit"
    flags = ["--workers", "3", "--link", link, "--step-time", "100ms", "--duration", "60s", "--json"]
    assert main(["simulate", "--task", "digits", *flags]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["rounds"] > 500  # The rounds did not wait for the slow worker.
    assert max(summary["steps"]) <= 615
    assert summary["idle_fraction"][2] > 0.1


def test_regression_task_reports_no_accuracy(capsys: pytest.CaptureFixture[str]) -> None:
    flags = [
        "--task",
        "tests.harness.scripts.tiny_task:Regression",
        "--workers",
        "2",
        "--rounds",
        "2",
        "--eval-every",
        "1",
    ]
    assert main(["simulate", *flags]) == 0
    printed = capsys.readouterr().out
    assert printed.count("test loss") == 3
    assert "accuracy" not in printed


@pytest.mark.parametrize("link", ["200ms", "rtt=200ms,outage=1s@4s"])
def test_steps_are_split_by_speed_and_each_is_trained_once(link: str, tmp_path: Path) -> None:
    flags = "--steps", "300", "--step-time", "50ms", "--slowdown", "1,2", "--link", link
    assert main([*DIGITS, *flags, "--output", str(tmp_path / "out")]) == 0
    status = read_jsonl(tmp_path / "out/metrics.jsonl")[-1]
    assert status["micro_batches"] == {"trained": 300, "repeated": 0, "never_trained": 0}
    steps = [json.loads((tmp_path / f"out/workers/w{index}.json").read_text())["steps"] for index in (0, 1)]
    assert steps == pytest.approx([200, 100], abs=10)
    assert 10 < status["elapsed_s"] < 13  # Virtual seconds, of which the faster worker alone needs 15.


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_split_run_reaches_its_end_although_workers_crash(seed: int) -> None:
    flags = "--steps", "600", "--step-time", "100ms", "--link", "100ms", "--seed", str(seed)
    plan = simulation_plan(build_parser("simulate").parse_args([*DIGITS, *flags]))
    result = Simulation(replace(plan, churn=WorkerChurn(0.5), max_virtual_s=1000)).run()
    assert result.deaths
    assert result.status is not None
    assert sum(result.status.micro_batches.values()) == 600


@pytest.mark.parametrize("flags", [("--batch-size", "4,8"), ("--partition", "dirichlet:0.1")])
def test_split_run_rejects_workers_with_different_batches(
    flags: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*TINY, "--steps", "10", *flags]) == ConfigError.exit_code
    assert "all workers run the same script" in capsys.readouterr().err
