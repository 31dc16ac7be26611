"""Tests of `loscar run`: its run directory, summary, output streams and live table."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any

import jsonschema
import numpy as np
import pytest
from safetensors.numpy import load_file

import loscar
import loscar_cli
from loscar_cli.main import main
from loscar_cli.run_dir.reader import read_json_lines, read_statuses, read_summary
from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError
from loscar_core.selection.selectors import SelectionKind, num_coordinates_for_density
from loscar_lab.tasks import load_task
from tests.harness.processes import pseudo_terminal
from tests.harness.processes.commands import Process, Processes, token_flags
from tests.harness.protocol import selections

SCHEMA = Path(loscar_cli.__file__).parent / "schemas" / "summary.schema.json"
SUMMARY = (
    "task method merge workers density selection overlap_steps local_steps wire_dtype seed term first_round rounds "
    "final steps wall_seconds loss accuracy target_loss seconds_to_target bytes_up bytes_down bytes_wire_up "
    "bytes_wire_down step_seconds_median idle_fraction contributions reconnects"
)
ADDED = ["stopped", "lost_progress", "hosts", "method_options"]
"""Keys that follow those of `SUMMARY` in the summary."""

pytestmark = pytest.mark.timeout(120)


@dataclass(frozen=True)
class Run:
    """A finished `loscar run --json --output`."""

    process: Process
    directory: Path

    @property
    def summary(self) -> dict[str, Any]:
        summary: dict[str, Any] = json.loads((self.directory / "summary.json").read_text())
        return summary


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    """Run with batch normalization, bfloat16 on the wire, workers of unequal speed and emulated links."""
    directory = tmp_path_factory.mktemp("run")
    processes = Processes(directory / "logs")
    flags = [
        "--task",
        "tests.harness.scripts.tiny_task:Normalised",
        "--workers",
        "2",
        "--rounds",
        "10",
        "--slowdown",
        "1,2",
    ]
    flags += ["--link", "rtt=4ms", "--step-time", "2ms", "--sync-interval", "40ms", "--density", "0.2"]
    flags += ["--wire-dtype", "bfloat16", "--seed", "3", "--json", "--output", str(directory / "out")]
    try:
        process = processes.loscar("run", *flags)
        assert process.wait() == 0, process.err
        yield Run(process, directory / "out")
    finally:
        processes.kill_all()


@pytest.mark.smoke
def test_run_directory_is_complete(run: Run) -> None:
    names = {str(p.relative_to(run.directory)) for p in run.directory.rglob("*") if p.is_file()}
    expected = {"config.toml", "metrics.jsonl", "model.safetensors", "summary.json", "report.html", "used-files.jsonl"}
    expected |= {".loscar-format", "logs/server.log", "logs/worker-2.log"}
    expected |= {f"workers/w{i}{suffix}" for i in (0, 1) for suffix in (".json", ".rounds.jsonl")}
    assert names == expected
    config = tomllib.loads((run.directory / "config.toml").read_text())
    assert config["task"] == "tests.harness.scripts.tiny_task:Normalised"
    assert config["density"] == "0.2"
    for line in (run.directory / "metrics.jsonl").read_text().splitlines():
        assert {"elapsed_s", "term", "round", "members"} <= json.loads(line).keys()
    for log in (run.directory / "logs").glob("*.log"):
        assert "Traceback" not in log.read_text()


def test_summary_has_the_expected_keys_and_values(run: Run) -> None:
    summary = run.summary
    assert list(summary) == SUMMARY.split() + ADDED
    given = {
        "task": "tests.harness.scripts.tiny_task:Normalised",
        "method": "loscar",
        "merge": "delay-corrected",
        "workers": 2,
    }
    given |= {"density": 0.2, "selection": "range", "overlap_steps": "auto", "local_steps": "auto"}
    given |= {"wire_dtype": "bfloat16", "seed": 3, "term": 1, "first_round": 1, "rounds": 10, "final": "dense"}
    given |= {"target_loss": None, "seconds_to_target": None, "reconnects": 0}
    assert {key: summary[key] for key in given} == given
    for key in ("steps", "bytes_up", "bytes_down", "step_seconds_median", "idle_fraction"):
        assert len(summary[key]) == 2, key
    assert all(0.0015 < s < 0.5 for s in summary["step_seconds_median"])
    assert all(0 <= fraction <= 1 for fraction in summary["idle_fraction"])
    for direction in ("up", "down"):
        for wire, payload in zip(summary[f"bytes_wire_{direction}"], summary[f"bytes_{direction}"], strict=True):
            assert wire > payload
    assert 0.3 < summary["wall_seconds"] < 60
    assert summary["accuracy"] > 0.5


def test_standard_output_contains_only_json(run: Run) -> None:
    assert json.loads(run.process.out) == run.summary
    assert run.process.out.count("\n") == 1


def test_progress_is_plain_text_without_a_terminal(run: Run) -> None:
    assert "\x1b" not in run.process.err
    assert re.search(r"^Finished in ", run.process.err, re.MULTILINE)
    assert "steps were padded with sleep" in run.process.err
    assert "Traceback" not in run.process.err


def test_contribution_counts_add_up(run: Run) -> None:
    total = run.summary["contributions"]
    assert total["sent"] == total["included"] + total["deferred"] + total["outstanding"]
    assert list(total) == ["sent", "included", "deferred", "outstanding"]
    results = [json.loads((run.directory / "workers" / f"w{i}.json").read_text()) for i in (0, 1)]
    for key in total:
        assert total[key] == sum(f["contributions"][key] for f in results)
    for i in (0, 1):
        assert results[i]["steps"] == run.summary["steps"][i]
        rounds = [json.loads(x) for x in (run.directory / "workers" / f"w{i}.rounds.jsonl").read_text().splitlines()]
        assert [r["round"] for r in rounds] == list(range(1, 12))
        assert sum(r["included"] for r in rounds) == results[i]["contributions"]["included"]


def test_payload_bytes_are_counted_exactly(run: Run) -> None:
    """Ten rounds and the final round send bfloat16 values, plus float32 buffers if those have changed.

    A contribution without progress, such as the one to the first round, has no payload.
    """
    saved = load_file(run.directory / "model.safetensors")
    d = sum(v.size for n, v in saved.items() if "running" not in n and "num" not in n)
    buffer_bytes = 4 * (32 + 4)  # The batch counter takes four values.
    sizes = [
        selections.select(SelectionKind.SWEEP, 3, r, d, num_coordinates_for_density(0.2, d)).size for r in range(1, 11)
    ]
    possible_totals = {
        2 * (sum(sizes) + d) + buffer_bytes * rounds for rounds in range(5, 11)
    }  # A busy machine sends buffers in fewer rounds.
    assert set(run.summary["bytes_down"]) <= possible_totals
    without = {sum(empty) for count in range(5) for empty in combinations(sizes, count)}
    for sent in run.summary["bytes_up"]:
        assert sent in {down - 2 * size for down in possible_totals for size in without}


def test_evaluating_the_saved_model_matches_the_summary(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["evaluate", str(run.directory), "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed == {"loss": run.summary["loss"], "accuracy": run.summary["accuracy"]}
    assert np.isfinite(printed["loss"])
    file = str(run.directory / "model.safetensors")
    assert main(["evaluate", file, "--task", "tests.harness.scripts.tiny_task:Normalised", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == printed
    assert main(["evaluate", file]) == 3
    assert "--task is required" in capsys.readouterr().err
    assert main(["evaluate", file, "--task", "tests.harness.scripts.tiny_task:Tiny"]) == 3
    assert "which this task's model does not have" in capsys.readouterr().err
    (run.directory / "broken").mkdir()
    assert main(["evaluate", str(run.directory / "broken")]) == 9
    (run.directory / "broken" / "config.toml").write_text("task = ")
    assert main(["evaluate", str(run.directory / "broken")]) == 3
    assert (
        main(["evaluate", str(run.directory / "nowhere.safetensors"), "--task", "tests.harness.scripts.tiny_task:Tiny"])
        == 9
    )


def test_buffers_are_averaged(run: Run) -> None:
    tensors = load_file(run.directory / "model.safetensors")
    fresh = load_task("tests.harness.scripts.tiny_task:Normalised").make_model(3).state_dict()
    assert set(tensors) == set(fresh)
    variance = tensors["1.running_var"]
    assert (variance > 0).all()
    assert not np.allclose(variance, 1), "the variance still has its initial value"
    for name, values in tensors.items():
        assert np.isfinite(values).all(), name
        assert values.dtype == fresh[name].numpy().dtype


def test_existing_run_directory_is_not_overwritten(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--output", str(run.directory)]) == 3
    assert "already contains a run" in capsys.readouterr().err


def test_standalone_server_and_workers_write_a_run_directory(processes: Processes, tmp_path: Path) -> None:
    """With `--output`, they write the directory as `loscar run` does, and a second server rejects it."""
    directory = str(tmp_path / "run")
    server = processes.server(
        "--min-workers", "2", "--rounds", "4", "--linger", "0s", "--output", directory, *token_flags("s3cret")
    )
    task = ["--task", "tests.harness.scripts.tiny_task:Normalised", "--output", directory, *token_flags("s3cret")]
    task += [server.address]
    workers = [processes.loscar("join", "--name", name, *task) for name in ("w0", "w1")]
    for process in (*workers, server):
        assert process.wait() == 0, process.err
    run_dir = tmp_path / "run"
    summary = read_summary(run_dir)
    assert summary is not None
    jsonschema.validate(summary, json.loads(SCHEMA.read_text(encoding="utf-8")))
    assert (summary["rounds"], summary["workers"]) == (4, 2)
    assert read_statuses(run_dir)[-1].phase == "finished"
    for name in ("w0", "w1"):
        assert json.loads((run_dir / "workers" / f"{name}.json").read_text())["finished"]
        assert len(read_json_lines(run_dir / "workers" / f"{name}.rounds.jsonl", {"round"})) == 5
    assert any(name.endswith("running_mean") for name in load_file(tmp_path / "run" / "model.safetensors"))
    assert "s3cret" not in "".join(path.read_text(errors="replace") for path in run_dir.rglob("*") if path.is_file())
    again = processes.loscar("server", "--listen", "127.0.0.1:0", "--output", directory)
    assert again.wait() == ConfigError.exit_code
    assert "already contains a run" in again.err


@pytest.mark.slow
def test_run_works_in_a_small_ascii_terminal(tmp_path: Path) -> None:
    flags = [
        "--task",
        "tests.harness.scripts.tiny_task:Tiny",
        "--workers",
        "2",
        "--rounds",
        "5",
        "--step-time",
        "2ms",
        "--output",
        str(tmp_path),
    ]
    plain = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONIOENCODING": "ascii"}
    with pseudo_terminal.Terminal("run", *flags, columns=80, lines=24, **plain) as terminal:
        terminal.read_until("Global model: test accuracy")
        terminal.read_until("Report: .*report.html")
        assert terminal.wait() == 0, terminal.text


def test_status_of_a_live_server(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--density", "0.5", *token_flags("secret"), "--rounds", "5")
    task = load_task("tests.harness.scripts.tiny_task:Tiny")
    with loscar.join(server.address, task.make_model(0), name="me", network=loscar.NetworkOptions(token="secret")):
        as_json = processes.loscar("status", server.address, "--json", LOSCAR_TOKEN="secret")
        plain = processes.loscar("status", server.address, *token_flags("secret"))
        assert as_json.wait() == plain.wait() == 0
    status = json.loads(as_json.out)
    assert status["run_id"] == server.run_id
    assert status["phase"] == "running"
    assert status["num_parameters"] == 12 * 16 + 16 + 16 * 3 + 3
    assert status["config"]["density"] == 0.5
    assert status["config"]["rounds"] == 5
    assert [m["name"] for m in status["members"]] == ["me"]
    assert status["members"][0]["state"] == "active"
    assert "me" in plain.out
    assert "running" in plain.out
    without = processes.loscar("status", server.address)
    assert without.wait() == 11
    assert "requires a token" in without.err
