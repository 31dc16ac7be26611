"""Tests of `--report-to`: the TensorBoard and Weights & Biases files of a real run match its run directory."""

from __future__ import annotations

import json
import logging
import math
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from loscar_cli.main import main
from loscar_cli.monitor.trackers import ExperimentTrackerGroup, status_scalars
from loscar_core.server.status import MemberStatus, RunStatus
from tests.harness.processes.commands import Processes

TINY = ["--task", "tests.harness.scripts.tiny_task:Tiny", "--step-time", "2ms"]
OFFLINE = {"WANDB_MODE": "offline", "WANDB_API_KEY": "", "WANDB_PROJECT": "", "WANDB_NAME": "", "WANDB_DIR": ""}
BOTH = ["--report-to", "tensorboard", "--report-to", "wandb"]


@dataclass(frozen=True)
class Point:
    """A scalar that was read back from a file."""

    round: int
    value: float


def read_tensorboard(directory: Path) -> tuple[dict[str, list[Point]], str]:
    """Return the scalars by name and the settings text, as read by TensorBoard's own reader."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(directory), size_guidance={"scalars": 0})
    events.Reload()
    scalars = {tag: [Point(e.step, e.value) for e in events.Scalars(tag)] for tag in events.Tags()["scalars"]}
    [settings] = events.Tensors("settings")
    return scalars, settings.tensor_proto.string_val[0].decode()


def read_wandb(directory: Path) -> tuple[dict[str, list[Point]], dict[str, Any]]:
    """Return the scalars by name and the settings of the only offline run in `directory`."""
    from wandb.proto.wandb_internal_pb2 import Record

    [path] = (directory / "wandb").glob("offline-run-*/*.wandb")
    scalars: dict[str, list[Point]] = {}
    settings: dict[str, Any] = {}
    for data in _records(path.read_bytes()):
        record = Record()
        record.ParseFromString(data)
        settings |= {item.key: json.loads(item.value_json) for item in record.config.update}
        items = record.history.item
        row = {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}
        for name, value in row.items():
            if name != "round" and not name.startswith("_"):
                scalars.setdefault(name, []).append(Point(row["round"], value))
    return scalars, settings


def _records(data: bytes) -> Iterator[bytes]:
    """Yield the records of a LevelDB log: 32 KiB blocks of fragments with a (checksum, length, type) header."""
    assert data.startswith(b":W&B")
    offset, record = 7, b""
    while offset + 7 <= len(data):
        left = 32768 - offset % 32768
        if left < 7:
            offset += left
            continue
        _, length, kind = struct.unpack_from("<IHB", data, offset)
        record += data[offset + 7 : offset + 7 + length]
        offset += 7 + length
        if kind in (1, 4):  # A complete record, or its last fragment.
            yield record
            record = b""


def expected_scalars(out: Path) -> dict[str, list[Point]]:
    """Return the scalars of a run directory under the names that the trackers use."""
    scalars: dict[str, list[Point]] = {}

    def add(name: str, round_: int, value: float | None) -> None:
        if value is not None:
            scalars.setdefault(name, []).append(Point(round_, value))

    lines = [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]
    for line in (line for line in lines if line["elapsed_s"] >= 0):
        for worker in line["members"]:
            for field in ("steps", "loss", "missed", "bytes_up", "rtt_s"):
                add(f"{field}/{worker['name']}", line["round"], worker[field])
        add("run/bytes_in", line["round"], line["bytes_in"])
    return scalars


def points_match(read: list[Point], written: list[Point]) -> bool:
    """Compare two series at float32 precision, which is what TensorBoard stores."""
    return len(read) == len(written) and all(
        r.round == w.round and math.isclose(r.value, w.value, rel_tol=1e-6) for r, w in zip(read, written, strict=True)
    )


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_both_trackers_record_metrics_of_local_run(processes: Processes, tmp_path: Path) -> None:
    out = tmp_path / "out"
    flags = ["--workers", "2", "--link", "none", "--sync-interval", "20ms", "--duration", "3s", "--json"]
    flags += ["--output", str(out), *BOTH]
    run = processes.loscar("run", *TINY, *flags, **OFFLINE)
    assert run.wait(150) == 0, run.err
    assert "the run continues without it" not in run.err
    assert json.loads(run.out) == json.loads((out / "summary.json").read_text()), "wandb must not write to stdout"
    written = expected_scalars(out)
    assert {"loss/w0", "loss/w1"} <= set(written)
    scalars, text = read_tensorboard(out / "tensorboard")
    assert "| sync_interval | 20ms |" in text
    logged, settings = read_wandb(out)
    assert settings["sync_interval"] == "20ms"
    for name, points in written.items():
        assert points_match(scalars[name], points), name
        assert points_match(logged[name], points), name
    assert {"run/loss", "run/workers", "idle_fraction/w0", "overlap_steps/w1"} <= set(scalars)
    assert set(scalars) == set(logged)


@pytest.mark.slow
def test_wandb_without_login_fails_before_run_starts(processes: Processes, tmp_path: Path) -> None:
    online = {**OFFLINE, "WANDB_MODE": "online", "HOME": str(tmp_path), "NETRC": str(tmp_path / "none")}
    flags = ["--workers", "1", "--output", str(tmp_path / "out"), "--report-to", "wandb"]
    run = processes.loscar("run", *TINY, *flags, **online)
    assert run.wait() == 3, run.err
    last = run.err.strip().splitlines()[-2]
    assert "--report-to wandb cannot start: " in last
    assert "login" in last
    assert "Traceback" not in run.err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["run", "--report-to", "wandb", "--report-to", "wandb"], "--report-to wandb is given twice"),
    ],
)
def test_incompatible_options_are_rejected(flags: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(flags) == 3
    assert message in capsys.readouterr().err


class RecordingTracker:
    """A tracker that records its calls and, if `broken` is set, then raises an error."""

    def __init__(self, broken: bool = False) -> None:
        self.broken = broken
        self.calls: list[tuple[str, Any]] = []

    def _record(self, method: str, value: Any) -> None:
        self.calls.append((method, value))
        if self.broken:
            raise OSError(28, "No space left\n on device")

    def settings(self, values: Mapping[str, Any]) -> None:
        self._record("settings", values)

    def scalars(self, values: Mapping[str, float], round_: int) -> None:
        self._record("scalars", (values, round_))

    def close(self) -> None:
        self._record("close", None)


def test_failing_tracker_is_dropped_and_others_continue(caplog: pytest.LogCaptureFixture) -> None:
    good, bad = RecordingTracker(), RecordingTracker(broken=True)
    trackers = ExperimentTrackerGroup({"bad": bad, "good": good})
    with caplog.at_level(logging.WARNING, "loscar"):
        trackers.settings({"seed": 1})
        trackers.settings({"seed": 2})
        trackers.close()
    assert [r.getMessage() for r in caplog.records] == [
        "--report-to bad: [Errno 28] No space left on device; the run continues without it"
    ]
    assert len(bad.calls) == 1
    assert good.calls == [("settings", {"seed": 1}), ("settings", {"seed": 2}), ("close", None)]


def test_status_scalars_include_only_numeric_fields() -> None:
    worker = MemberStatus(name="a/b", state="active", steps=2, loss=0.5, idle_fraction=0.25)
    new = replace(worker, name="new", loss=None)
    status = RunStatus(elapsed_s=1.5, round=9, loss=0.5, members=(worker, new), departure_counts={"left": 2})
    scalars = status_scalars(status)
    assert (scalars["run/loss"], scalars["run/workers"], scalars["run/round"], scalars["departures/left"]) == (
        0.5,
        2,
        9,
        2,
    )
    assert (scalars["idle_fraction/a/b"], scalars["steps/new"], scalars["loss/new"]) == (0.25, 2, None)
    assert not any("state" in name for name in scalars)
