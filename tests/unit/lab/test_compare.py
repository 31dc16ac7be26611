"""Tests of `loscar compare`: speedups over several seeds, the search for learning rates, and complete runs."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.reader import LossPoint, read_loss_curve, read_summary
from loscar_core.errors import DivergedError
from loscar_core.methods import parse_method
from loscar_lab.commands.compare import fastest_machine_options
from loscar_lab.comparison import RunResult, Trial, format_comparison, make_row
from loscar_lab.lr_search import MAX_GRID_SIZE, LrSearch, initial_grid
from loscar_lab.tasks import load_task
from loscar_lab.tasks.partition import BatchIterator, partition
from loscar_lab.trainer import Trainer
from tests.harness.processes.commands import Processes

TINY = ["--task", "tests.harness.scripts.tiny_task:Tiny", "--workers", "2", "--slowdown", "2,1"]
UNTUNED = ["--lr", "0.1", "--seeds", "1"]
ONLY_RUN = "lr-0.1-seed-0"


def make_trial(*losses_by_seed: list[float], lr: float = 0.1) -> Trial:
    """Return a trial whose runs have one loss after each second. A run without losses has diverged."""
    runs = []
    for seed, losses in enumerate(losses_by_seed):
        curve = [LossPoint(float(second), loss) for second, loss in enumerate(losses, start=1)]
        runs.append(RunResult(seed, "", losses[-1] if losses else None, curve=curve))
    return Trial("method", lr, runs)


@pytest.mark.parametrize(
    ("level", "seconds", "speedup"), [(2.0, 2.0, 2.0), (3.0, 1.5, 2.0), (9.0, 1.0, 1.0), (1.0, 3.0, None)]
)
def test_runs_are_compared_by_their_time_to_a_loss(level: float, seconds: float, speedup: float | None) -> None:
    row = make_row(make_trial([4, 2, 1]), make_trial([5, 4, 3, 2, 2.5]), level)
    assert (row["seconds"], row["speedup"]) == (seconds, speedup)


@pytest.mark.parametrize(
    ("last_seed", "level", "cells"),
    [
        ([5, 4, 3], 3, "2.0000±1.0000 – 2.00±1.00 s 1.50× (1.00–3.00)"),
        ([5, 4, 3], 2, "only 2 of 3 seeds –"),
        ([5, 4, 3], 0, "not reached –"),
        ([], 3, "diverged – – –"),
    ],
)
def test_table_shows_the_spread_and_never_averages_only_some_seeds(
    last_seed: list[float], level: float, cells: str
) -> None:
    row = make_row(make_trial([3, 2, 1], [4, 3, 2], last_seed), make_trial(*[[5.0, 4, 3, 0]] * 3), level)
    assert cells in " ".join(format_comparison([row], level).split())


@pytest.mark.parametrize("optimum", [0.125, 1, 2, 4, 32])
def test_search_extends_the_grid_until_the_best_rate_is_inside(optimum: float) -> None:
    def train(lr: float) -> Trial:
        """Improve with the rate, but diverge with one seed above the optimum."""
        return make_trial([1 / lr], [] if lr > optimum else [1 / lr], lr=lr)

    search = LrSearch(train, initial_grid(1), may_extend=True)
    assert search.find_best(None).lr == optimum
    assert not search.is_at_edge(optimum)


def test_search_without_an_optimum_ends_at_the_edge() -> None:
    search = LrSearch(lambda lr: make_trial([1 / lr], lr=lr), initial_grid(1), may_extend=True)
    assert search.is_at_edge(search.find_best(None).lr)
    assert len(search.trials) == MAX_GRID_SIZE


@pytest.mark.parametrize(("level", "best_lr"), [(3, 2), (2, 1), (0, 1)])
def test_search_prefers_the_fastest_rate_at_which_all_seeds_arrive(level: float, best_lr: float) -> None:
    curves: dict[float, list[list[float]]] = {1: [[5, 4, 1], [5, 4, 1]], 2: [[2, 2, 2], [3, 3, 3]]}
    search = LrSearch(lambda lr: make_trial(*curves[lr], lr=lr), [1, 2], may_extend=False)
    assert search.find_best(level).lr == best_lr


@pytest.mark.extended
def test_method_and_baseline_each_get_their_best_rate_over_three_seeds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["compare", *TINY, "--method", "loscar", "--duration", "0.5s", "--output", str(tmp_path)]
    assert main(command) == 0
    table = capsys.readouterr().out.splitlines()[1:3]
    for row, line in zip(json.loads((tmp_path / "comparison.json").read_text())["runs"], table, strict=True):
        assert line.split()[:2] == [row["method"], str(row["lr"])]
        assert row["grid"][0]["lr"] < row["lr"] < row["grid"][-1]["lr"]
        assert row["seconds"] == min(trial["seconds"] or math.inf for trial in row["grid"])
        assert [run["seed"] for run in row["seeds"]] == [0, 1, 2]
        assert len({run["loss"] for run in row["seeds"]}) == 3
    assert main(command) == 3
    assert "already contains a comparison" in capsys.readouterr().err


def test_given_rates_and_seeds_are_kept_and_a_diverging_rate_is_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--method", "paper", "--lr", "1e9,0.1", "--seed", "7", "--seeds", "2", "--rounds", "2"]
    assert main(["compare", *TINY, *flags, "--output", str(tmp_path)]) == 0
    assert "at the edge of the grid for paper, alone" in capsys.readouterr().out
    for row in json.loads((tmp_path / "comparison.json").read_text())["runs"]:
        assert [(trial["lr"], trial["diverged"]) for trial in row["grid"]] == [(0.1, False), (1e9, True)]
        assert [run["seed"] for run in row["seeds"]] == [7, 8]


@pytest.mark.extended
def test_every_method_trains_with_its_defaults(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = [*UNTUNED, "--workers", "2", "--duration", "2s", "--link", "20ms", "--eval-every", "5"]
    assert main(["compare", *flags, "--output", str(tmp_path)]) == 0
    table, notes = capsys.readouterr().out.split("\n\n")
    assert "All methods share one learning rate" in notes
    _, *rows = (line.split() for line in table.splitlines())
    losses = {name: float(loss) for name, _, loss, *_ in rows}
    assert list(losses) == ["loscar", "topk", "paper", "overwrite", "local-sgd", "dppf", "mixvr", "alone"]
    assert max(losses.values()) < 1.2  # The untrained model has 2.3.
    assert losses["paper"] < losses["overwrite"]
    assert (tmp_path / "comparison.png").read_bytes().startswith(b"\x89PNG")
    assert "Method: dppf" in (tmp_path / "dppf" / ONLY_RUN / "report.html").read_text()
    assert (
        "Method: paper, selection: random, merge: overwrite"
        in (tmp_path / "overwrite" / ONLY_RUN / "report.html").read_text()
    )


@pytest.mark.extended
def test_each_worker_takes_its_own_step_counts(tmp_path: Path, processes: Processes) -> None:
    flags = ["--method", "paper,local-sgd", "--local-steps", "3,6", "--overlap-steps", "1,2", "--rounds", "10"]
    process = processes.loscar("compare", *TINY, *UNTUNED, *flags, "--output", "out", cwd=tmp_path)
    assert process.wait(100) == 0, process.err
    assert "--overlap-steps does not apply to local-sgd" in process.err
    steps = [(read_summary(tmp_path / "out" / name / ONLY_RUN) or {})["steps"] for name in ("paper", "local-sgd")]
    assert steps == [[40, 80], [30, 60]]


def test_top_k_applies_where_it_can_and_every_output_names_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = [*TINY, "--selection", "topk", "--rounds", "3"]
    assert main(["compare", "--method", "paper,dppf", *UNTUNED, *flags, "--output", str(tmp_path)]) == 0
    _, paper, dppf, *_ = (line.split() for line in capsys.readouterr().out.splitlines())
    assert (paper[-2:], dppf[-2:]) == (["topk", "delay-corrected"], ["all", "dppf"])
    line = "Method: paper, selection: topk, merge: delay-corrected."
    assert line in (tmp_path / "paper" / ONLY_RUN / "report.html").read_text()
    assert main(["simulate", "--method", "paper", *flags]) == 0
    assert line in capsys.readouterr().out


@pytest.mark.extended
def test_diverged_method_is_reported_and_fails_the_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unstable, flags = "mixvr:schedule=theory,budget=8", ["--workers", "1", "--duration", "1s", "--link", "none"]
    assert main(["simulate", "--method", unstable, *flags]) == DivergedError.exit_code
    flags += [*UNTUNED, "--output", str(tmp_path)]
    assert main(["compare", "--method", f"{unstable},paper", *flags]) == DivergedError.exit_code
    _, first, second, *_ = (line.split() for line in capsys.readouterr().out.splitlines())
    assert (first[:3], second[0]) == ([unstable, "0.1", "diverged"], "paper")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--method paper,dpf", "got 'dpf'"),
        ("--local-steps 8,8,4", "one for each of the 4 workers"),
        ("--selection best", "--selection must be one of"),
        ("--lr 0.1,", "--lr must be a number, got ''"),
        ("--lr 0.1,0", "--lr must be greater than 0"),
        ("--seeds 0", "--seeds must be at least 1"),
    ],
)
def test_bad_option_is_rejected_before_any_method_trains(
    flags: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", *flags.split(), "--output", str(tmp_path)]) == 3
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_comparison_on_different_data_includes_drift_correction(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = [*UNTUNED, "--workers", "2", "--duration", "2s", "--link", "20ms", "--partition", "by-label", "--json"]
    assert main(["compare", *flags, "--output", str(tmp_path)]) == 0
    rows = {row["method"]: row for row in json.loads(capsys.readouterr().out)["runs"]}
    # The default notices that the data differ, and then sends gradients too. The option sends them from the start.
    assert rows["drift-correction"]["bytes_up"] >= rows["loscar"]["bytes_up"]
    assert rows["drift-correction"]["loss"] != rows["loscar"]["loss"]


def test_baseline_has_the_settings_of_the_fastest_machine() -> None:
    flags = ["--workers", "3", "--slowdown", "4,2,3", "--device", "cpu,cuda,cpu", "--batch-size", "8,16,32"]
    fleet_args = build_parser("compare").parse_args(["compare", *flags, "--rounds", "7"])
    args = fastest_machine_options(fleet_args, make_trial([4, 3, 2]).runs[0])
    assert (args.workers, args.slowdown, args.device, args.batch_size) == ("1", "2.0", "cuda", "16")
    assert (args.rounds, args.duration, args.sync_interval) == (None, "3.0s", "1.0s")


def test_baseline_is_plain_training_whatever_the_fleet_uses(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = [*UNTUNED, "--method", "dppf", "--partition", "by-label", "--step-time", "50ms", "--duration", "2s"]
    assert main(["compare", *TINY, *flags, "--output", str(tmp_path), "--json"]) == 0
    result = {run["method"]: run for run in json.loads(capsys.readouterr().out)["runs"]}
    fleet, alone = read_summary(tmp_path / "dppf" / ONLY_RUN), read_summary(tmp_path / "alone" / ONLY_RUN)
    assert fleet is not None
    assert alone is not None
    assert (fleet["method"], fleet["workers"], result["dppf"]["loss"]) == ("dppf", 2, fleet["loss"])
    assert (alone["step_seconds_median"], result["alone"]["loss"]) == ([0.05], alone["loss"])
    assert alone["steps"][0] == pytest.approx(40, abs=2)
    assert result["dppf"]["speedup"] == result["alone"]["seconds"] / result["dppf"]["seconds"]

    task = load_task("tests.harness.scripts.tiny_task:Tiny")
    model = task.make_model(0)
    samples = partition(task.labels(), "iid", 1, 0, 0)
    batches = BatchIterator(task.train, samples, task.batch_size, seed=0, slot=0, incarnation=0)
    trainer = Trainer(task, model, parse_method("loscar"), batches)
    for _ in range(alone["steps"][0]):
        trainer.step()
    saved = load_file(tmp_path / "alone" / ONLY_RUN / "model.safetensors")
    for name, parameter in model.named_parameters():
        np.testing.assert_allclose(saved[name], parameter.detach().numpy(), atol=1e-5)


@pytest.mark.extended
def test_delay_sweep_shows_that_blocking_rounds_suffer_most(tmp_path: Path) -> None:
    flags = "--delays 0,1s --method paper,blocking --workers 2 --seeds 1 --lr 0.4 --target-loss 0.6"
    assert main(["compare", *flags.split(), "--output", str(tmp_path)]) == 0
    runs = json.loads((tmp_path / "comparison.json").read_text())["runs"]
    seconds = {(run["method"], run["rtt_s"]): run["seconds"] for run in runs}
    assert seconds["blocking", 1] > seconds["paper", 1] > seconds["paper", 0]


@pytest.mark.extended
def test_delay_sweep_gives_up_a_rate_at_which_the_model_stops_learning(tmp_path: Path) -> None:
    flags = "--delays 250ms --method blocking --seeds 2 --lr 0.4,1.6 --target-loss 1"
    assert main(["compare", *flags.split(), "--output", str(tmp_path)]) == 0
    [best] = json.loads((tmp_path / "comparison.json").read_text())["runs"]
    assert best["lr"] == 0.4
    [abandoned] = tmp_path.glob("*/*/lr-1.6-*")
    assert read_loss_curve(abandoned)[-1].elapsed_s < 4 * best["seconds"]
