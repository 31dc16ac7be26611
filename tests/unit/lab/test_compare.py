"""Tests of the tables, files and plots of `loscar compare`, in simulation and once with real processes."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from argparse import Namespace
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median, stdev
from typing import Any

import pytest
import torch
from paths import HARNESS
from processes import Processes
from rich.console import Console

from loscar_cli.main import main
from loscar_cli.run_dir.reader import RecordedRun
from loscar_core.errors import ConfigError, InterruptedRunError, NonFiniteError
from loscar_lab.compare import comparison as c
from loscar_lab.compare.table import print_tables
from loscar_lab.report.plots import metric_by_density_figure

SLOW = "rtt=300ms,rate=100kbit"
TINY = ["compare", "--simulate", "--task", "tiny_task:Tiny", "--workers", "2", "--slowdown", "1,2"]
SETTING = [*TINY, "--duration", "3s", "--local-steps", "10", "--target-loss", "0.5"]
NUMBERS = {"seconds_to_target", "steps_to_target", "bytes_to_target", "seconds", "rounds", "steps", "loss", "accuracy"}
NUMBERS |= {"bytes_up", "bytes_down", "idle_max", "idle_mean", "lost", "seed"}
PLOTS = {"loss-seconds.png", "loss-steps.png", "loss-bytes.png", "final-loss.png"}


@pytest.fixture(autouse=True, scope="module")
def _restore_num_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


@dataclass(frozen=True)
class Comparison:
    """A finished comparison: its output directory and its standard output."""

    directory: Path
    printed: str

    @property
    def rows(self) -> list[dict[str, Any]]:
        """Rows of compare.csv, with numeric columns parsed and empty numeric cells as None."""
        with (self.directory / "compare.csv").open(encoding="utf-8", newline="") as file:
            return [
                {k: (None if v == "" else float(v)) if k in NUMBERS else v for k, v in row.items()}
                for row in csv.DictReader(file)
            ]

    @property
    def report(self) -> dict[str, Any]:
        parsed: dict[str, Any] = json.loads((self.directory / "compare.json").read_text())
        return parsed

    def rows_for(self, density: str, variant: str) -> list[dict[str, Any]]:
        return [r for r in self.rows if (r["density"], r["variant"]) == (density, variant)]


def run(directory: Path, *flags: str) -> Comparison:
    printed = io.StringIO()
    with redirect_stdout(printed):
        assert main([*SETTING, *flags, "--output", str(directory)]) == 0
    return Comparison(directory, printed.getvalue())


@pytest.fixture(scope="module")
def comparison(tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    """A comparison of two densities over a slow link, with two repetitions."""
    directory = tmp_path_factory.mktemp("comparison") / "out"
    return run(directory, "--repeat", "2", "--densities", "0.25, 1", "--links", SLOW)


def trace(directory: Path) -> list[dict[str, Any]]:
    parsed: list[dict[str, Any]] = json.loads((directory / "timeline.json").read_text())["traceEvents"]
    return parsed


def tables(printed: str) -> dict[str, dict[str, dict[str, str]]]:
    """Parse the printed tables into a mapping of title → variant → heading → cell."""
    parsed: dict[str, dict[str, dict[str, str]]] = {}
    headings: list[str] = []
    for block in printed.split("\n\n"):
        title, *lines = block.strip().splitlines()
        if title.startswith("density "):
            headings, *rows = (re.split(r"  +", line.strip()) for line in lines)
            parsed[title] = {name: dict(zip(headings[1:], cells, strict=True)) for name, *cells in rows}
    return parsed


# --- results ------------------------------------------------------------------------------------------------


def test_printed_table_matches_csv(comparison: Comparison) -> None:
    shown = tables(comparison.printed)
    assert list(shown) == [f"density {d} · link {SLOW} · 2 × each" for d in ("0.25", "1")]

    for title, rows in shown.items():
        density = title.split()[1]
        assert list(rows) == ["overlapped", "overwrite", "blocking", "alone"]
        for variant, cells in rows.items():
            variant_rows = comparison.rows_for(density, variant)
            assert [r["seed"] for r in sorted(variant_rows, key=lambda r: r["seed"])] == [0, 1]
            times = [r["seconds_to_target"] for r in variant_rows]
            reached = "never" if None in times else f"{fmean(times):.2f} ± {stdev(times):.2f}"
            losses = [r["loss"] for r in variant_rows]
            decimals = len(cells["loss"].partition(".")[2].split()[0])
            assert cells["s to 0.5"] == reached
            assert decimals >= 3
            assert cells["loss"] == f"{fmean(losses):.{decimals}f} ± {stdev(losses):.{decimals}f}"
            assert cells["accuracy"] == f"{fmean(r['accuracy'] for r in variant_rows):.1%}"
            assert cells["kB"] == f"{fmean(r['bytes_up'] + r['bytes_down'] for r in variant_rows) / 1e3:.1f}"
            assert cells["idle"] == f"{fmean(r['idle_max'] for r in variant_rows):.1%}"


def test_speedup_is_relative_to_fastest_single_machine(comparison: Comparison, tmp_path: Path) -> None:
    directories = [
        Path(row["directory"]) for variant in ("overlapped", "alone") for row in comparison.rows_for("1", variant)[:1]
    ]
    alone = json.loads((directories[1] / "summary.json").read_text())
    assert alone["step_seconds_median"] == [0.01]
    speedups = {e["variant"]: e["speedup"]["values"] for e in comparison.report["results"] if e["density"] == "1"}
    assert speedups["alone"] == [1, 1]
    assert max(speedups["blocking"]) < 0.5 < min(speedups["overlapped"])
    assert f"LOSCAR is {fmean(speedups['overlapped']):.2f}× as fast as the fastest machine alone" in comparison.printed

    assert main(["report", *map(str, directories), "--output", str(tmp_path)]) == 0
    assert f">{speedups['overlapped'][0]:.2f}×<" in (tmp_path / "report.html").read_text(encoding="utf-8")


def test_single_machine_baseline_uses_fastest_worker() -> None:
    common = Namespace(workers="3", slowdown="4,2,3", device="cpu,cuda,cpu", batch_size="8,16,32")
    [case] = c.make_cases(common, ["1"], [f"none;{SLOW};none"], [c.SINGLE_MACHINE_VARIANT], [0], 1, Path("o"))
    args = case.args
    assert (args.workers, args.slowdown, args.device, args.batch_size, args.link) == ("1", "2", "cuda", "16", SLOW)


def test_missed_target_is_reported_in_every_output(comparison: Comparison) -> None:
    for density, variant in (("1", "overwrite"), ("1", "blocking"), ("0.25", "blocking")):
        for row in comparison.rows_for(density, variant):
            assert row["seconds_to_target"] is row["steps_to_target"] is row["bytes_to_target"] is None
            assert row["stopped"] == "the duration is over"
        entry = next(e for e in comparison.report["results"] if (e["density"], e["variant"]) == (density, variant))
        assert (entry["reached"], entry["runs"]) == (0, 2)
        assert entry["seconds_to_target"] == {
            **dict.fromkeys(("mean", "deviation", "min", "max")),
            "values": [None, None],
        }
        assert entry["time_ratio"]["values"] == [None, None]
        cells = tables(comparison.printed)[f"density {density} · link {SLOW} · 2 × each"][variant]
        assert cells["s to 0.5"] == "never"
        assert re.search(rf"{variant} +density {density}  .*: target not reached, loss 0\.\d+ ", comparison.printed)
    for row in comparison.rows_for("1", "overlapped"):
        assert 0 < row["seconds_to_target"] <= row["seconds"]
        assert f"target at {row['seconds_to_target']:.2f} s, loss {row['loss']:.4f} after" in comparison.printed


def test_json_and_csv_contain_same_runs(comparison: Comparison) -> None:
    report = comparison.report
    assert [r["variant"] for r in report["runs"][:8]] == ["overlapped", "overwrite", "blocking", "alone"] * 2
    assert [r["variant"] for r in report["runs"][8:]] == ["overwrite", "blocking", "alone", "overlapped"] * 2, "rotated"
    assert [{k: v for k, v in r.items() if k in NUMBERS} for r in report["runs"]] == [
        {k: v for k, v in r.items() if k in NUMBERS} for r in comparison.rows
    ]
    assert [(r["link"], r["directory"], r["stopped"]) for r in report["runs"]] == [
        (r["link"], r["directory"], r["stopped"]) for r in comparison.rows
    ]
    assert report["settings"] == {
        "task": "tiny_task:Tiny",
        "simulated": True,
        "target_loss": 0.5,
        "past_target": False,
        "blocking_steps": 10,
        "output": str(comparison.directory),
        "own_density": [],
    }


def test_rows_match_run_directories(comparison: Comparison) -> None:
    for row in comparison.rows:
        directory = Path(row["directory"])
        assert directory.parent == comparison.directory / "runs"
        summary = json.loads((directory / "summary.json").read_text())
        assert row["seconds_to_target"] == summary["seconds_to_target"]
        all_evaluations = list(map(json.loads, (directory / "evaluations.jsonl").read_text().splitlines()))
        late = [e for e in all_evaluations if e["elapsed_s"] >= 0.9 * summary["virtual_seconds"]]
        late = late if len(late) >= 3 else all_evaluations[-3:]
        assert row["loss"] == median([*(e["loss"] for e in late), summary["loss"]])
        assert row["seconds"] == summary["virtual_seconds"]
        assert row["bytes_up"] == sum(summary["bytes_up"])
        assert row["idle_max"] == max(summary["idle_fraction"])
        assert (summary["seed"], str(summary["density"])) == (row["seed"], str(float(row["density"])))
        assert summary["merge"] == ("overwrite" if row["variant"] == "overwrite" else "delay-corrected")
        if row["variant"] == "blocking":
            assert (summary["overlap_steps"], summary["local_steps"]) == (0, 10)
            assert row["idle_max"] > 0.5
        else:
            assert summary["overlap_steps"] == "auto"
            assert row["idle_max"] < 0.3, "an overlapped worker waits only for the final round"
        if row["seconds_to_target"] is not None:
            evaluations = map(json.loads, (directory / "evaluations.jsonl").read_text().splitlines())
            first = next(e for e in evaluations if e["loss"] <= 0.5)
            assert row["steps_to_target"] == fmean(first["steps"])
            texts = [p.read_text().splitlines() for p in directory.glob("workers/*.rounds.jsonl")]
            sent = [json.loads(line) for lines in texts for line in lines]
            at = [r["bytes_up"] + r["bytes_down"] for r in sent if r["round"] == first["round"]]
            assert row["bytes_to_target"] == sum(at)


@pytest.mark.slow
def test_same_seed_gives_same_results(
    comparison: Comparison, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The results do not depend on the order of the runs, on the other runs, or on `--json`."""
    flags = ["--repeat", "1", "--seed", "1", "--links", f"none|{SLOW}", "--densities", "1"]
    assert main([*SETTING, *flags, "--variants", "blocking,overlapped", "--json", "--output", str(tmp_path / "o")]) == 0
    out, err = capsys.readouterr()
    report = json.loads(out)
    assert "4/4" in err
    assert report == json.loads((tmp_path / "o" / "compare.json").read_text())
    again = {r["variant"]: r for r in report["runs"] if r["link"] == SLOW}
    assert again.keys() == {"blocking", "overlapped"}
    for variant, row in again.items():
        before = next(
            r for r in comparison.report["runs"] if (r["variant"], r["density"], r["seed"]) == (variant, "1", 1)
        )
        assert {**row, "directory": ""} == {**before, "directory": ""}
    processes = {e["args"]["name"] for e in trace(tmp_path / "o") if e["name"] == "process_name"}
    assert processes == {f"{v}, density 1, link {link}" for v in again for link in ("none", SLOW)}


def test_comparison_writes_plots(comparison: Comparison) -> None:
    drawn = {p.name: p.read_bytes() for p in comparison.directory.glob("*.png")}
    assert drawn.keys() == PLOTS | {"time-to-target.png"}
    for content in drawn.values():
        assert content.startswith(b"\x89PNG")


@pytest.mark.slow
def test_past_target_continues_run_after_reaching_target(comparison: Comparison, tmp_path: Path) -> None:
    flags = ["--densities", "1", "--repeat", "1", "--links", SLOW, "--variants", "overlapped"]
    beyond = run(tmp_path / "out", "--past-target", *flags)
    (row,) = beyond.rows
    assert row["stopped"] == "the duration is over"
    assert row["seconds_to_target"] < row["seconds"] - 1
    stopped_at_target = next(r for r in comparison.rows_for("1", "overlapped") if r["seed"] == 0)
    assert row["seconds_to_target"] == stopped_at_target["seconds_to_target"]
    assert stopped_at_target["stopped"] == c.TARGET_REACHED
    assert tables(beyond.printed)[f"density 1 · link {SLOW} · 1 × each"]["overlapped"].keys().isdisjoint({"× blocking"})


def test_comparison_without_target_shows_loss_ratios(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*TINY, "--rounds", "3", "--repeat", "1", "--output", str(tmp_path / "out")]) == 0
    (rows,) = tables(capsys.readouterr().out).values()
    losses = {r["variant"]: r["loss"] for r in Comparison(tmp_path / "out", "").rows}
    for variant, cells in rows.items():
        assert "× blocking" not in cells
        assert cells["× overlapped"] == f"{losses[variant] / losses['overlapped']:.2f}"
    assert not (tmp_path / "out" / "time-to-target.png").exists()


def test_diverged_run_is_reported_as_result(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--task", "tiny_task:Diverging", "--rounds", "3", "--repeat", "1", "--variants", "overlapped"]
    assert main([*TINY, *flags, "--output", str(tmp_path / "out")]) == 0
    (rows,) = tables(capsys.readouterr().out).values()
    assert rows["overlapped"]["loss"] == "diverged"
    (row,) = Comparison(tmp_path / "out", "").rows
    assert (row["loss"], row["stopped"]) == (None, c.DIVERGED)


@pytest.mark.slow
def test_comparison_with_real_processes(tmp_path: Path, processes: Processes) -> None:
    flags = ["--task", "tiny_task:Tiny", "--workers", "2", "--rounds", "5", "--repeat", "1", "--links", "none"]
    flags += ["--variants", "blocking", "--local-steps", "5", "--target-loss", "1e-9", "--slowdown", "1,3"]
    process = processes.loscar("compare", *flags, "--output", str(tmp_path / "out"), PYTHONPATH=str(HARNESS))
    assert process.wait() == 0, process.err
    done = Comparison(tmp_path / "out", process.out)
    (row,) = done.rows
    assert (row["variant"], row["rounds"], row["seconds_to_target"], row["lost"]) == ("blocking", 5, None, 0)
    assert row["seconds"] > 0
    assert row["idle_max"] > 0.1
    (rows,) = tables(process.out).values()
    assert rows["blocking"]["loss"] == f"{row['loss']:.3f}"
    assert rows["blocking"]["s to 1e-09"] == "never"
    assert done.report["settings"]["simulated"] is False
    assert any(event["name"] == "wait" for event in trace(tmp_path / "out"))


# --- failures -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (
            ["--variants", "overlapped,fast"],
            "--variants must be one of overlapped, overwrite, blocking, alone or a method (loscar, dppf,",
        ),
        (["--variants", "dppf:beta=1"], "method dppf: 'beta=1' is not one of its options"),
        (["--method", "dppf:beta=2"], "method dppf: 'beta=2' is not one of its options"),
        (["--variants", ""], "--variants '' has an empty item"),
        (["--densities", ""], "--densities '' has an empty item"),
        (["--densities", "0.1,"], "--densities '0.1,' has an empty item"),
        (["--densities", "0.1,2"], "--density must be in (0, 1], got 2"),
        (["--densities", "1,1"], "--densities '1,1' has 1 twice"),
        (["--links", "none|"], "--links 'none|' has an empty item"),
        (["--links", "none|rtt=fast"], "'fast'"),
        (["--repeat", "0"], "--repeat must be at least 1, got '0'"),
        (["--target-loss", "low"], "--target-loss must be a number, got 'low'"),
        (["--past-target"], "--past-target requires --target-loss"),
        (["--overlap-steps", "0"], "--overlap-steps 0 would block"),
        (["--local-steps", "0"], "--local-steps 0 cannot be used for the blocking runs"),
        (["--step-time", "0s"], "--blocking-steps is required"),
        (["--slowdown", "1,2,3"], "--slowdown must be one value, or one for each of the 2 workers, got '1,2,3'"),
    ],
)
def test_invalid_options_are_rejected(
    flags: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*TINY, "--rounds", "1", *flags, "--output", str(tmp_path / "out")]) == 3
    out, err = capsys.readouterr()
    assert out == ""
    first, hint, *rest = err.splitlines()
    assert first.startswith("loscar: ")
    assert message in first
    names_option = first.startswith("loscar: --")
    assert hint.startswith("  correct this option" if names_option else "  change the setting")
    assert rest == []
    assert not (tmp_path / "out").exists(), "no run may have started"


@pytest.mark.parametrize(
    ("existing", "content"), [("compare.json", "comparison"), ("runs", "comparison"), ("config.toml", "run")]
)
def test_occupied_output_directory_is_rejected(
    existing: str, content: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / existing).mkdir()
    assert main([*TINY, "--rounds", "1", "--output", str(tmp_path)]) == 3
    assert capsys.readouterr().err.splitlines()[0] == (
        f"loscar: --output {tmp_path} already contains a {content}: choose another directory"
    )
    assert [p.name for p in tmp_path.iterdir()] == [existing]


def test_uncreatable_output_directory_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text("in the way")
    assert main([*TINY, "--rounds", "1", "--output", str(tmp_path / "file" / "out")]) == 3
    first, _ = capsys.readouterr().err.splitlines()
    assert first == f"loscar: --output {tmp_path / 'file' / 'out'} cannot be written: Not a directory"


def test_interrupted_comparison_keeps_finished_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from loscar_lab.simulator import simulator as simulate

    real_execute, done = simulate.execute, []

    def execute(plan: Any, args: Namespace) -> dict[str, Any]:
        if done:
            raise KeyboardInterrupt
        done.append(plan)
        return real_execute(plan, args)

    monkeypatch.setattr(simulate, "execute", execute)
    assert main([*TINY, "--rounds", "2", "--repeat", "1", "--output", str(tmp_path / "out")]) == 130
    assert [r["variant"] for r in Comparison(tmp_path / "out", "").rows] == ["overlapped"]
    assert "Traceback" not in capsys.readouterr().err


def make_case(directory: Path) -> c.ComparisonCase:
    return c.ComparisonCase(
        "overlapped", "1", "none", 0, "link1-density1-seed0-overlapped", Namespace(output=directory)
    )


def test_failing_run_is_named_in_error(tmp_path: Path) -> None:
    def failing(case: c.ComparisonCase) -> dict[str, Any]:
        raise ConfigError("something is wrong")

    with pytest.raises(ConfigError, match=r"^link1-density1-seed0-overlapped: something is wrong\n"):
        list(c.run_all([make_case(tmp_path)], failing, None))


def test_interrupted_run_raises_error(tmp_path: Path) -> None:
    with pytest.raises(InterruptedRunError, match="interrupted in link1-density1-seed0-overlapped"):
        list(c.run_all([make_case(tmp_path)], lambda case: {"stopped": "interrupted"}, None))


def test_diverged_run_with_only_config_file_yields_row(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("")

    def diverging(case: c.ComparisonCase) -> dict[str, Any]:
        raise NonFiniteError("w0 holds NaN")

    (row,) = c.run_all([make_case(tmp_path)], diverging, 0.1)
    assert (row.metrics.loss, row.metrics.seconds_to_target, row.stopped, row.lost) == (None, None, c.DIVERGED, 0)


# --- building blocks ----------------------------------------------------------------------------------------


def test_variant_order_rotates_between_seeds() -> None:
    cases = c.make_cases(Namespace(task="t"), ["0.1", "1"], ["none", SLOW], c.VARIANTS[:3], range(4, 7), 7, Path("o"))
    assert len(cases) == len({case.name for case in cases}) == 2 * 2 * 3 * 3
    assert [case.seed for case in cases] == [4] * 12 + [5] * 12 + [6] * 12
    assert [case.variant for case in cases[::12]] == ["overlapped", "overwrite", "blocking"]
    for case in cases:
        assert case.args.output == Path("o/runs") / case.name
        assert (case.args.density, case.args.link, case.args.seed) == (case.density, case.link, str(case.seed))
        blocks = getattr(case.args, "overlap_steps", None) == "0" and case.args.local_steps == "7"
        assert blocks == (case.variant == "blocking")


def row(variant: str, seed: int, seconds: float | None, loss: float | None) -> c.ComparisonRow:
    metrics = c.RunMetrics(seconds, seconds, None, 9.0, 3, 30.0, loss, loss, 100, 200, 0.5, 0.25)
    return c.ComparisonRow(variant, "1", "none", seed, metrics, 0, c.DIVERGED if loss is None else "", "directory")


def test_ratios_are_computed_per_seed() -> None:
    rows = [row("blocking", 0, 10.0, 0.2), row("blocking", 1, None, 0.4), row("blocking", 2, 30.0, 0.8)]
    rows += [row("overlapped", 2, 3.0, 0.4), row("overlapped", 0, 5.0, 0.1), row("overlapped", 1, 2.0, None)]
    blocking, overlapped = c.aggregate_rows(rows, 0.5)
    assert (overlapped["variant"], blocking["variant"]) == ("overlapped", "blocking")
    assert overlapped["time_ratio"]["values"] == [0.5, None, 0.1]
    assert overlapped["time_ratio"]["mean"] == pytest.approx(0.3)
    assert blocking["loss_ratio"]["values"] == [2.0, None, 2.0]
    assert (overlapped["reached"], blocking["reached"]) == (3, 2)
    assert (overlapped["diverged"], blocking["diverged"]) == (1, 0)
    assert overlapped["bytes"] == {"mean": 300.0, "deviation": 0.0, "min": 300, "max": 300, "values": [300] * 3}
    without = c.aggregate_rows(rows, None)[1]
    assert without["reached"] is without["seconds_to_target"] is without["time_ratio"] is None


def test_table_fits_80_columns_and_counts_missing_values() -> None:
    stream = io.StringIO()
    rows = [row("overlapped", 0, 1.0, 0.25), row("overlapped", 1, None, 0.75), row("overlapped", 2, 3.0, None)]
    rows += [row("blocking", 0, 4.0, 0.5), row("package.module:Method:option=0.5", 0, 140.0, 0.5)]
    print_tables(Console(file=stream, width=80), c.aggregate_rows(rows, 0.5), 0.5)
    assert max(map(len, stream.getvalue().splitlines())) <= 80
    assert "s to 0.5: run time to the first evaluation at or below it.\nMean" in stream.getvalue()
    first = stream.getvalue().splitlines()[3]
    assert re.split("  +", first.strip())[:4] == ["overlapped", "2.00 (2/3)", "0.25 (1/3)", "0.500 (2/3)"]


def test_final_loss_ignores_spike_at_end() -> None:
    def run(*losses: float, final: float) -> tuple[float | None, float | None]:
        evaluations = [{"elapsed_s": float(i), "loss": x, "accuracy": None} for i, x in enumerate(losses, 1)]
        summary = {"wall_seconds": len(losses), "final": "dense", "loss": final, "accuracy": None}
        return c.final_metrics(RecordedRun(Path(), "", {}, summary, evaluations, [], {}))

    assert run(*[9.0] * 35, *[1.0] * 4, 2.0, final=7.0) == (1.0, None)
    assert run(5.0, 1.0, 1.0, final=7.0) == (3.0, None), "short runs use the last 3 evaluations and the saved model"
    assert run(1.0, 1.0, 1.0, final=math.nan) == (None, None)


@pytest.mark.slow
def test_other_methods_can_be_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each method runs with the same seeds and its own density, and without the options that it does not support."""
    flags = ["--variants", "overlapped,dppf:alpha=0.2,lambda=0.1,cocod", "--method", "tiny_method:Still"]
    flags += ["--rounds", "4", "--repeat", "2", "--local-steps", "10", "--output", str(tmp_path / "out")]
    assert main([*TINY, *flags]) == 0
    printed = capsys.readouterr().out
    assert "methods that used their own density: dppf:alpha=0.2,lambda=0.1, cocod\n" in printed
    (rows,) = tables(printed).values()
    assert list(rows) == ["overlapped", "dppf:alpha=0.2,lambda=0.1", "cocod", "tiny_method:Still"]
    done = Comparison(tmp_path / "out", "").rows
    assert sorted((r["variant"], r["seed"]) for r in done) == sorted((v, s) for v in rows for s in (0, 1))
    summaries = {r["variant"]: json.loads((Path(r["directory"]) / "summary.json").read_text()) for r in done}
    assert [s["method"] for s in summaries.values()] == ["loscar", "dppf", "cocod", "tiny_method:Still"]
    assert [s["density"] for s in summaries.values()] == [0.05, 1.0, 1.0, 0.05]
    assert [s["local_steps"] for s in summaries.values()] == [10, 10, 0, 10]


@pytest.mark.parametrize(("metric", "missing"), [("loss", "diverged"), ("seconds_to_target", "not reached")])
def test_plot_shows_number_of_missing_runs(metric: str, missing: str) -> None:
    rows = [row("overlapped", 0, 1.0, 0.25), row("overlapped", 1, None, None), row("blocking", 0, 2.0, 0.5)]
    figure = metric_by_density_figure(c.aggregate_rows(rows, 0.5), metric, "label / s", missing)
    assert figure is not None
    (axes,) = figure.axes
    assert [text.get_text() for text in axes.texts] == [f"{missing} in 1 of 2"]
    assert axes.get_ylabel() == "label / s"
    assert [t.get_text() for t in figure.legends[0].get_texts()] == ["overlapped", "blocking"]
    nothing = c.aggregate_rows([row("overlapped", 0, None, None)], 0.5)
    assert metric_by_density_figure(nothing, metric, "label / s", missing) is None
