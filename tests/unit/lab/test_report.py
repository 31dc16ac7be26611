"""Tests of `loscar report`: the page, its tables and plots, and incomplete or invalid run directories."""

from __future__ import annotations

import base64
import io
import json
import shutil
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import dataclass
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import pytest
import torch

from loscar_cli.main import main
from loscar_cli.run_dir.reader import load_run, load_runs
from loscar_core.units import format_bytes
from loscar_lab.report import html_report, plots
from loscar_lab.report.timeline import training_spans

SIMULATE = ["simulate", "--task", "tiny_task:Tiny", "--json"]
PLOTS = {"loss-seconds", "loss-steps", "loss-bytes", "staleness", "traffic"}
NAME = '<script>alert("1")&amp;$x^'


@pytest.fixture(autouse=True, scope="module")
def _restore_num_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)


def simulate(directory: Path, *flags: str) -> Path:
    with redirect_stdout(io.StringIO()):
        assert main([*SIMULATE, *flags, "--output", str(directory)]) == 0
    return directory


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two runs of heterogeneous workers over a slow link. One is blocking, and the other has a name with markup."""
    directory = tmp_path_factory.mktemp("runs")
    common = ["--workers", "2", "--slowdown", "1,2", "--link", "rtt=200ms,rate=1mbit", "--eval-every", "3"]
    simulate(directory / NAME, *common, "--rounds", "9", "--target-loss", "0.05")
    simulate(directory / "blocking", *common, "--rounds", "6", "--local-steps", "10", "--overlap-steps", "0")
    return directory


@dataclass(frozen=True)
class Report:
    """A report of both runs: its directory and the output of `--json`."""

    directory: Path
    summary_json: dict[str, Any]

    @property
    def page(self) -> Page:
        return Page(self.directory / "report.html")


@pytest.fixture(scope="module")
def report(runs: Path) -> Report:
    out = runs / "reported"
    with redirect_stdout(io.StringIO()) as printed:
        assert main(["report", str(runs / NAME), str(runs / "blocking"), "--output", str(out), "--json"]) == 0
    return Report(out, json.loads(printed.getvalue()))


class Page(HTMLParser):
    """The parsed contents of a report page.

    Attributes:
        tables: Text of each cell, by table and row.
        images: PNG data of the embedded images.
        tags: Names of all elements on the page.
        references: Attributes that refer to other resources or contain code, except for embedded images.
        text: All text on the page.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.tables: list[list[list[str]]] = []
        self.images: list[bytes] = []
        self.tags: set[str] = set()
        self.references: list[str] = []
        self.text = ""
        self._in_cell = False
        self.feed(path.read_text(encoding="utf-8"))
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        if tag == "table":
            self.tables.append([])
        elif tag == "tr":
            self.tables[-1].append([])
        elif tag in ("td", "th"):
            self.tables[-1][-1].append("")
            self._in_cell = True
        for name, value in attrs:
            if name == "src" and value is not None and value.startswith("data:image/png;base64,"):
                self.images.append(base64.b64decode(value.partition(",")[2]))
            elif name in ("src", "href", "srcset", "data", "action", "background", "style") or name.startswith("on"):
                self.references.append(f"{tag} {name}={value}")

    def handle_endtag(self, tag: str) -> None:
        if tag in ("td", "th"):
            self._in_cell = False

    def handle_data(self, data: str) -> None:
        self.text += data
        if self._in_cell:
            self.tables[-1][-1][-1] += data

    def table(self, first: str) -> dict[str, dict[str, str]]:
        """Return the first table whose first heading is `first`, as a mapping of row → heading → cell."""
        return self.tables_of(first)[0]

    def tables_of(self, first: str) -> list[dict[str, dict[str, str]]]:
        matching = [t for t in self.tables if t[0][0].strip() == first]
        stripped = [[[cell.strip() for cell in row] for row in table] for table in matching]
        return [{row[0]: dict(zip(table[0], row, strict=True)) for row in table[1:]} for table in stripped]


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def copy_run(run: Path, to: Path) -> Path:
    return Path(shutil.copytree(run, to))


# --- the page -----------------------------------------------------------------------------------------------


def test_page_is_self_contained(report: Report) -> None:
    out, page = report.directory, report.page
    assert {p.name for p in out.iterdir()} == {"report.html", "timeline.json", *(f"{name}.png" for name in PLOTS)}
    assert page.references == []
    assert not page.tags & {"script", "link", "iframe", "object", "embed", "base"}
    assert "url(" not in page.text
    assert "@import" not in page.text
    assert sorted(page.images) == sorted(p.read_bytes() for p in out.glob("*.png"))
    for image in page.images:
        assert image.startswith(b"\x89PNG")
    text = (out / "report.html").read_text()
    assert "http:" not in text
    assert "https:" not in text


def test_names_are_html_escaped(runs: Path, tmp_path: Path) -> None:
    copy_run(runs / NAME, tmp_path / NAME)
    rounds = tmp_path / NAME / "workers" / "w1.rounds.jsonl"
    rounds.rename(rounds.with_name("<img src=x>.rounds.jsonl"))
    assert main(["report", str(tmp_path / NAME), "--output", str(tmp_path / "out")]) == 0
    page = Page(tmp_path / "out" / "report.html")
    assert "script" not in page.tags
    assert page.references == []
    assert f"Report for run {NAME}" in page.text
    assert NAME in page.table("run")
    assert "<img src=x>" in page.table("worker")


def test_worker_table_matches_run_directory(runs: Path, report: Report) -> None:
    shown = report.page.tables_of("worker")
    assert len(shown) == 2
    for run, rows in zip((runs / NAME, runs / "blocking"), shown, strict=True):
        assert list(rows) == ["w0", "w1"]
        last = {w["name"]: w for w in read_jsonl(run / "metrics.jsonl")[-1]["members"]}
        for name, cells in rows.items():
            result = json.loads((run / "workers" / f"{name}.json").read_text())
            rounds = [r for r in read_jsonl(run / "workers" / f"{name}.rounds.jsonl") if r["kind"] != "final"]
            stale = [r["overlap_steps"] for r in rounds]
            assert cells["steps"] == str(result["steps"])
            assert cells["rounds"] == str(len(rounds))
            assert cells["steps per round"] == f"{median(r['local_steps'] + r['overlap_steps'] for r in rounds):g}"
            assert cells["N"] == f"{median(r['local_steps'] for r in rounds):g}"
            assert (cells["staleness Q"], cells["largest Q"]) == (f"{median(stale):g}", str(max(stale)))
            assert cells["idle"] == f"{result['idle_fraction']:.1%}"
            assert cells["missed"] == str(last[name]["missed"])
            assert (cells["up"], cells["down"]) == (
                format_bytes(result["bytes_up"]),
                format_bytes(result["bytes_down"]),
            )
            assert cells["end"] == "finished"
    overlapped, blocking = shown
    assert blocking["w0"]["staleness Q"] == "0"
    assert blocking["w0"]["idle"] != "0.0%"
    assert float(overlapped["w0"]["staleness Q"]) > float(overlapped["w1"]["staleness Q"]) > 0


def test_results_and_options_match_run_directories(runs: Path, report: Report) -> None:
    out, summary_json, page = report.directory, report.summary_json, report.page
    assert summary_json["page"] == str(out / "report.html")
    assert {Path(p).stem for p in summary_json["figures"]} == PLOTS
    for run in summary_json["runs"]:
        summary = json.loads((runs / run["label"] / "summary.json").read_text())
        cells = page.table("run")[run["label"]]
        assert run["path"] == str(runs / run["label"])
        assert run["simulated"] is True
        for key in ("loss", "accuracy"):
            assert run[key] == summary[key]
            assert cells["test loss" if key == "loss" else key] == f"{summary[key]:.4f}"
        assert run["rounds"] == summary["rounds"]
        assert run["seconds"] == summary["virtual_seconds"]
        assert cells["rounds"] == str(summary["rounds"])
        assert cells["run time"] == f"{summary['virtual_seconds']:.1f} s (virtual)"
        assert cells["up"] == format_bytes(sum(summary["bytes_up"]))
        assert cells["end"] == summary["stopped"]
    assert page.table("run")[NAME]["to the target"] == "0.05 not reached"
    assert page.table("run")["blocking"]["to the target"] == "–"
    assert [run["seconds_to_target"] for run in summary_json["runs"]] == [None, None]
    options = page.table("")
    assert options["--overlap-steps"] == {"": "--overlap-steps", NAME: "auto", "blocking": "0"}
    assert options["--wire-dtype"] == {"": "--wire-dtype", NAME: "auto", "blocking": "float32"}, "fixed steps"
    text = (out / "report.html").read_text()
    assert "<b>--overlap-steps</b>" in text
    assert "<b>--workers</b>" not in text


def test_effective_option_values_are_shown(tmp_path: Path) -> None:
    simulate(tmp_path / "few", "--rounds", "1", "--density", "0.01")
    simulate(tmp_path / "apart", "--rounds", "1", "--method", "dppf")
    with redirect_stdout(io.StringIO()):
        assert main(["report", str(tmp_path / "few"), str(tmp_path / "apart"), "--output", str(tmp_path / "out")]) == 0
    options = Page(tmp_path / "out" / "report.html").table("")
    assert options["--density"] == {"": "--density", "few": "0.01", "apart": "1.0"}
    assert options["--merge"] == {"": "--merge", "few": "delay-corrected", "apart": "–"}
    assert options["--seed"] == {"": "--seed", "few": "0", "apart": "0"}


def test_default_output_directory(
    runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One run is reported into its own directory, and several into the current one. An old report is replaced."""
    run = copy_run(runs / "blocking", tmp_path / "run")
    (run / "report").mkdir()
    (run / "report" / "report.html").write_text("old")
    assert main(["report", str(run)]) == 0
    assert capsys.readouterr().out == f"wrote the report to {run / 'report' / 'report.html'}\n"
    assert "Report for run run" in Page(run / "report" / "report.html").text
    monkeypatch.chdir(tmp_path)
    assert main(["report", "run", str(runs / "blocking")]) == 0
    assert list(Page(tmp_path / "report" / "report.html").table("run")) == ["run", "blocking"]


def test_interrupted_run_can_be_reported(runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = copy_run(runs / NAME, tmp_path / "run")
    for path in (run / "summary.json", run / "model.safetensors", run / "workers" / "w1.json"):
        path.unlink()
    rounds = run / "workers" / "w1.rounds.jsonl"
    kept = rounds.read_text().splitlines(keepends=True)[:4]
    rounds.write_text("".join(kept) + '{"round": 5, "ki')
    assert main(["report", str(run), "--json"]) == 0
    (summary_json,) = json.loads(capsys.readouterr().out)["runs"]
    assert summary_json["stopped"] is summary_json["loss"] is summary_json["rounds"] is None
    assert summary_json["seconds"] == read_jsonl(run / "workers" / "w0.rounds.jsonl")[-1]["merged_s"]
    page = Page(run / "report" / "report.html")
    cells = page.table("run")["run"]
    assert (cells["end"], cells["test loss"], cells["rounds"]) == ("did not finish", "–", "–")
    first, second = page.table("worker").values()
    assert (first["end"], second["end"]) == ("finished", "did not finish")
    assert second["rounds"] == "4"
    assert second["up"] == format_bytes(json.loads(kept[-1])["bytes_up"])


# --- errors -------------------------------------------------------------------------------------------------


def report_error(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[int, str]:
    """Run a report that fails with one message and one hint. Return the exit code and the message."""
    status = main(["report", *(str(word) for word in arguments)])
    out, err = capsys.readouterr()
    assert out == ""
    first, hint, *rest = err.splitlines()
    assert hint.startswith("  ")
    assert rest == []
    return status, first


def test_path_that_is_not_run_directory_is_rejected(
    runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for path in (tmp_path / "nowhere", tmp_path, runs / "blocking" / "summary.json"):
        message = f"loscar: {path} is not a run directory: it has no config.toml"
        assert report_error(capsys, path, "--output", tmp_path / "out") == (9, message)
    assert not (tmp_path / "out").exists()


def test_directory_of_several_runs_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "runs").mkdir()
    assert report_error(capsys, tmp_path) == (9, f"loscar: {tmp_path} contains several runs")


def test_duplicate_run_is_rejected(runs: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = runs / "blocking"
    assert report_error(capsys, run, run) == (3, "loscar: a run directory is given twice")


def test_unwritable_output_is_rejected(runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text("in the way")
    status, message = report_error(capsys, runs / "blocking", "--output", tmp_path / "file" / "out")
    assert (status, message) == (3, f"loscar: --output {tmp_path / 'file' / 'out'} cannot be written: Not a directory")
    status, message = report_error(capsys, runs / "blocking", "--output", tmp_path / "file")
    assert (status, message) == (3, f"loscar: --output {tmp_path / 'file'} cannot be written: File exists")


def test_run_without_rounds_is_rejected(runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    shutil.copy(runs / "blocking" / "config.toml", tmp_path)
    message = f"loscar: {tmp_path} contains no rounds or losses yet: there is nothing to plot"
    assert report_error(capsys, tmp_path) == (3, message)
    assert [p.name for p in tmp_path.iterdir()] == ["config.toml"]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("config.toml", "task = ", "Invalid value"),
        ("config.toml", "target_loss = 'low'", "target_loss must be a number, got 'low'"),
        ("summary.json", "[]", "it is not a JSON object"),
        ("summary.json", "{", "it is not a JSON object"),
        ("metrics.jsonl", "{}\n", "line 1 has no elapsed_s"),
        ("evaluations.jsonl", "no JSON\n", "line 1 is not a JSON object"),
        ("workers/w0.rounds.jsonl", '{"round": 1}\n', "line 1 has no bytes_down"),
        ("workers/w0.json", "\udcff", "it is not a JSON object"),
    ],
)
def test_damaged_file_is_named_in_error(
    name: str, content: str, message: str, runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = copy_run(runs / "blocking", tmp_path / "run")
    (run / name).write_text(content, encoding="utf-8", errors="surrogateescape")
    status, first = report_error(capsys, run)
    assert status == 3
    assert first.startswith(f"loscar: {run / name} cannot be read: ")
    assert message in first


# --- plots --------------------------------------------------------------------------------------------------


def legend(figure: Any) -> list[str]:
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_axes_have_units_and_legend_lists_every_run(runs: Path, tmp_path: Path) -> None:
    """Matplotlib would hide a label that starts with an underscore."""
    loaded = load_runs([runs / NAME, copy_run(runs / "blocking", tmp_path / "_hidden")])
    figures = html_report.make_figures(loaded)
    assert figures.keys() == PLOTS
    labels = {name: [axes.get_xlabel() for axes in figure.axes][-1] for name, figure in figures.items()}
    assert labels["loss-seconds"] == labels["staleness"] == labels["traffic"] == "run time / s (virtual)"
    assert labels["loss-steps"] == "optimizer steps (mean over workers)"
    assert labels["loss-bytes"] == "payload of all workers, up and down"
    assert figures["traffic"].axes[0].get_ylabel() == "payload of all workers, up and down"
    assert [axes.get_title(loc="left") for axes in figures["staleness"].axes] == [NAME, "_hidden"]
    assert legend(figures["loss-seconds"]) == [NAME, " _hidden", "target 0.05"]
    assert legend(figures["traffic"]) == [NAME, " _hidden"]
    assert figures["loss-seconds"].axes[0].get_ylabel() == "test loss of the live models' average"


def test_legend_fits_figure_width(runs: Path, tmp_path: Path) -> None:
    names = [f"link1-density0.05-seed{seed}-overlapped" for seed in range(3)] + ["x" * 150]
    loaded = load_runs([copy_run(runs / "blocking", tmp_path / name) for name in names])
    figure = html_report.make_figures(loaded)["loss-seconds"]
    plots.save(figure, tmp_path / "loss.png")
    box = figure.legends[0].get_window_extent()
    assert box.x1 <= figure.bbox.x1
    assert legend(figure)[:3] == names[:3]


def test_legend_includes_labels_of_later_panels() -> None:
    figure = plots.new_figure(3.0)
    first, second = figure.subplots(1, 2)
    first.plot([0, 1], label="everywhere")
    second.plot([0, 1], label="everywhere")
    second.plot([0, 1], label="only here")
    plots.legend_above(figure)
    assert legend(figure) == ["everywhere", "only here"]


def test_long_titles_are_wrapped() -> None:
    axes = plots.new_figure(3.0).add_subplot()
    plots.set_title(axes, "density 0.05, link rtt=600ms,jitter=20ms,rate=1mbit", 3.0)
    assert axes.get_title(loc="left") == "density 0.05, link rtt=600ms, jitter=20ms,\nrate=1mbit"


def test_runs_with_same_name_get_distinct_labels(runs: Path, tmp_path: Path) -> None:
    twins = [copy_run(runs / "blocking", tmp_path / parent / "run") for parent in ("a", "b")]
    assert [run.label for run in load_runs(twins)] == ["a/run", "b/run"]


def test_timeline_has_no_gaps(runs: Path, report: Report) -> None:
    """Computing, waiting and the final round follow each other from 0 to the last merge, and never overlap."""
    events = json.loads((report.directory / "timeline.json").read_text())["traceEvents"]
    threads = {(e["pid"], e["tid"]): e["args"]["name"] for e in events if e["name"] == "thread_name"}
    assert list(threads.values()) == ["w0 training", "w0 in flight", "w1 training", "w1 in flight"] * 2
    for process, name in enumerate((NAME, "blocking"), start=1):
        run = load_run(runs / name)
        for number, stats in enumerate(run.workers()):
            spans = [e for e in events if e["ph"] == "X" and (e["pid"], e["tid"]) == (process, 1 + 2 * number)]
            end = 1e6 * run.rounds[stats.name][-1]["merged_s"]
            assert spans[0]["ts"] == 0
            assert spans[-1]["ts"] + spans[-1]["dur"] == pytest.approx(end)
            for before, after in pairwise(spans):
                assert after["ts"] == pytest.approx(before["ts"] + before["dur"])
            idle = sum(span["dur"] for span in spans if span["name"] != "compute")
            assert stats.idle_fraction == pytest.approx(idle / end)
            assert any(span["name"] == "wait" for span in spans) == (name == "blocking")


@pytest.mark.slow
def test_totals_include_work_before_worker_restart(tmp_path: Path) -> None:
    """A restarted worker counts from 0. Its earlier work is still included, and its downtime is not drawn as work."""
    flags = ["--workers", "8", "--churn", "0.1", "--churn-every", "1s", "--downtime", "700ms", "--rounds", "20"]
    flags += ["--density", "0.05", "--wire-dtype", "float32", "--sync-interval", "250ms", "--seed", "1"]
    directory = simulate(tmp_path / "run", *flags)
    run = load_run(directory)
    num_restarts = 0
    for worker, stats in zip(run.rounds, run.workers(), strict=True):
        raw = read_jsonl(directory / "workers" / f"{worker}.rounds.jsonl")
        ends = [r for r, later in zip(raw, [*raw[1:], None], strict=True) if not later or later["steps"] < r["steps"]]
        num_restarts += len(ends) - 1
        assert stats.steps == sum(r["steps"] for r in ends)
        assert stats.bytes_up == sum(r["bytes_up"] for r in ends)
        assert stats.bytes_down == sum(r["bytes_down"] for r in ends)
        for death in ends[:-1]:
            assert not any(
                start < death["merged_s"] + 0.3 < end for _, start, end, _ in training_spans(run.rounds[worker])
            )
    assert num_restarts > 0
    _, sent = plots.cumulative_payload(run)
    assert sent == sorted(sent)
    assert sent[-1] == run.transferred_bytes_at(21) == sum(w.bytes_up + w.bytes_down for w in run.workers())
