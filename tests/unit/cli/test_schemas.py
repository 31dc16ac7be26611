"""Tests that metrics.jsonl and summary.json of several kinds of run match their schemas and documentation."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any

import psutil
import pytest
from jsonschema import Draft202012Validator

from loscar_cli.main import main
from loscar_cli.options import DefaultOptionValue
from loscar_cli.run_dir.reader import load_options
from loscar_cli.strict_json import dumps
from loscar_core.errors import MalformedMessageError
from loscar_proto.convert.status_json import from_json
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Processes, wait_until
from tests.harness.status_schema import build_json_schema

PAGE = ROOT / "docs" / "reference" / "output-files.md"
TINY = ["--task", "tests.harness.scripts.tiny_task:Tiny", "--workers", "2", "--step-time", "2ms", "--seed", "4"]
REAL = {
    # The second heartbeat, 4 s after joining, is the first that reports a round-trip time.
    "overlapped": ["--link", "rtt=4ms", "--sync-interval", "20ms", "--duration", "5s"],
    "mixvr": ["--link", "none", "--method", "mixvr", "--rounds", "20"],
}
BLOCKING = ["--link", "none", "--overlap-steps", "0", "--local-steps", "4", "--density", "0.5", "--duration", "10m"]
SIMULATED = {
    "churn": ["--churn", "0.5", "--step-time", "200ms", "--eval-every", "5", "--duration", "25s"],
    "simulated dppf": ["--method", "dppf", "--local-steps", "4", "--rounds", "20", "--target-loss", "2.0"],
}


def schema_of(name: str) -> dict[str, Any]:
    schema: dict[str, Any] = json.loads((files("loscar_cli") / "schemas" / f"{name}.schema.json").read_text("utf-8"))
    return schema


def read_strict_jsonl(path: Path) -> list[dict[str, Any]]:
    """Parse a JSON Lines file, rejecting NaN and infinities as other parsers do."""

    def reject_constant(word: str) -> None:
        raise AssertionError(f"{word} is not valid JSON")

    return [json.loads(line, parse_constant=reject_constant) for line in path.read_text(encoding="utf-8").splitlines()]


@dataclass(frozen=True)
class RunOutput:
    """The files that a run wrote."""

    kind: str
    metrics: list[dict[str, Any]]
    summary: dict[str, Any]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[RunOutput]:
    """Outputs of simulated runs, which are faster than the real runs of `real_runs`."""
    directory = tmp_path_factory.mktemp("schemas")
    for kind, flags in SIMULATED.items():
        assert main(["simulate", *TINY, *flags, "--json", "--output", str(directory / kind)]) == 0
    return [_read(kind, directory / kind) for kind in SIMULATED]


@pytest.fixture(scope="module")
def real_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RunOutput]]:
    """Outputs of real runs of several methods. The last is a blocking run in which a worker is killed."""
    directory = tmp_path_factory.mktemp("more")
    processes = Processes(directory / "logs")
    try:
        results = [_run_real(processes, kind, directory / kind) for kind in REAL]
        results.append(_run_with_killed_worker(processes, directory / "killed"))
        yield results
    finally:
        processes.kill_all()


def _run_real(processes: Processes, kind: str, out: Path) -> RunOutput:
    process = processes.loscar("run", *TINY, *REAL[kind], "--output", str(out))
    assert process.wait(150) == 0, process.err
    return _read(kind, out)


def _run_with_killed_worker(processes: Processes, out: Path) -> RunOutput:
    process = processes.loscar("run", *TINY, *BLOCKING, "--output", str(out))

    def reported() -> bool:
        metrics = out / "metrics.jsonl"
        lines = metrics.read_text().split("\n")[:-1] if metrics.exists() else []
        return bool(lines) and all(w["loss"] is not None for w in json.loads(lines[-1])["members"] or [{"loss": None}])

    wait_until(reported, "both workers have reported a loss")
    _, victim = (child for child in psutil.Process(process.pid).children() if "server" not in child.cmdline())
    victim.kill()

    def noticed() -> bool:
        last = json.loads((out / "metrics.jsonl").read_text().split("\n")[-2])
        return bool(last["departures"]) and len(last["members"]) == 1

    wait_until(noticed, "the departure is recorded")
    address = load_options(out)["listen"]
    assert processes.loscar("stop", address).wait() == 0
    assert process.wait(150) == 0, process.err
    return _read("killed", out)


def _read(kind: str, out: Path) -> RunOutput:
    summary: dict[str, Any] = json.loads((out / "summary.json").read_text(encoding="utf-8"))
    return RunOutput(kind, read_strict_jsonl(out / "metrics.jsonl"), summary)


def schema_errors(run: RunOutput) -> list[str]:
    """Return the schema violations in the files of `run`."""
    metrics, summary = Draft202012Validator(build_json_schema()), Draft202012Validator(schema_of("summary"))
    errors = [e for line in run.metrics for e in metrics.iter_errors(line)]
    return [e.message for e in [*errors, *summary.iter_errors(run.summary)]]


@pytest.mark.extended
def test_simulated_runs_match_schemas(runs: list[RunOutput]) -> None:
    for run in runs:
        assert len(run.metrics) >= 2, run.kind
        assert schema_errors(run) == [], run.kind
    assert runs[0].summary["deaths"] > 0
    assert runs[1].summary["valley_width"] > 0
    assert any(line["departures"] for line in runs[0].metrics)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_real_runs_match_schemas_and_cover_every_field(real_runs: list[RunOutput], runs: list[RunOutput]) -> None:
    for run in real_runs:
        assert len(run.metrics) >= 2, run.kind
        assert schema_errors(run) == [], run.kind
    _, mixvr, killed = real_runs
    assert mixvr.summary["merge"] == "mixvr"
    assert killed.metrics[-1]["departure_counts"]["stream-closed"] == 1  # The others may leave after the last line.
    assert killed.summary["overlap_steps"] == 0
    assert killed.summary["step_seconds_median"][1] is None
    everything = [*real_runs, *runs]
    definitions = [build_json_schema()["$defs"][kind] for kind in ("RunStatus", "MemberStatus", "DepartureStatus")]
    described = {name for definition in definitions for name in definition["properties"]}
    from_scripts = {"total_steps", "validation_loss", "validation_step"}  # tests/e2e/test_gain.py has such a run.
    from_scripts.add("catch_up_step")
    # The gain is unknown in a short run, and on a busy host.
    described -= {"alone_s", "alone_eta_s", "speedup", "useful_fraction", "equal_loss_speedup"}
    assert described - set().union(*(_non_null_fields(run.metrics) for run in everything)) == from_scripts
    assert (
        set(schema_of("summary")["properties"]) - set().union(*(_non_null_fields(run.summary) for run in everything))
        == set()
    )


def _non_null_fields(value: Any) -> set[str]:
    """Return the names of the fields that are not null, at any depth."""
    if isinstance(value, list):
        return set().union(*map(_non_null_fields, value))
    if isinstance(value, dict):
        return {k for k, v in value.items() if v is not None} | set().union(*map(_non_null_fields, value.values()))
    return set()


def test_cumulative_metrics_never_decrease(runs: list[RunOutput]) -> None:
    for run in runs:
        for before, after in zip(run.metrics, run.metrics[1:], strict=False):
            for field in ("elapsed_s", "round", "bytes_in", "bytes_out"):
                assert after[field] >= before[field], (run.kind, field)


def test_schemas_are_valid_and_describe_every_field() -> None:
    summary, status = schema_of("summary"), build_json_schema()
    for schema in (summary, status):
        Draft202012Validator.check_schema(schema)
    for definition in (summary, *status["$defs"].values()):
        assert definition["description"]
        for name, value in definition["properties"].items():
            assert value["description"], name
            if name.endswith("_s") or name in ("wall_seconds", "virtual_seconds"):
                assert re.search(r"[Ss]econds|[Rr]un time", value["description"]), name


def test_schemas_reject_invalid_documents(runs: list[RunOutput]) -> None:
    line = runs[0].metrics[-1]
    for wrong in ({**line, "round": "7"}, {k: v for k, v in line.items() if k != "term"}):
        assert not Draft202012Validator(build_json_schema()).is_valid(wrong)
    summary = {**runs[0].summary, "wall_seconds": 1.0}
    assert not Draft202012Validator(schema_of("summary")).is_valid(summary), (
        "a summary cannot have both wall time and virtual time"
    )


def test_documented_example_reads_metrics_file(
    runs: list[RunOutput], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    [example] = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    monkeypatch.chdir(tmp_path)
    Path("metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in runs[0].metrics))
    exec(compile(example, str(PAGE), "exec"), {})
    assert len(capsys.readouterr().out.splitlines()) == len(runs[0].metrics)
    with pytest.raises(MalformedMessageError):
        from_json('{"round": "one"}')


def test_non_finite_numbers_are_written_as_null() -> None:
    value = {"a": float("nan"), "b": [float("inf"), 1.5], "c": ({"d": -float("inf")}, 2)}
    assert json.loads(dumps(value)) == {"a": None, "b": [None, 1.5], "c": [{"d": None}, 2]}
    assert json.loads(dumps({"task": DefaultOptionValue("digits")})) == {"task": "digits"}
