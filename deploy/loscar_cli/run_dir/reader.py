"""Reads run directories (options, summary, evaluations and round logs) and derives statistics from them."""

from __future__ import annotations

import json
import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from loscar_cli.options import parse_float
from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError, DataMissingError

RUN_DIR_HINT = "pass a directory written by `loscar run` or by another command's --output"

TEST_LOSS = "test loss of the live models' average"
TRAINING_LOSS = "training loss (mean over workers)"

_ROUND_FIELDS = {
    *("round", "kind", "steps", "local_steps", "overlap_steps", "snapshot_s", "received_s", "merged_s", "waits"),
    *("bytes_up", "bytes_down"),
}
_EVALUATION_FIELDS = {"round", "elapsed_s", "steps", "loss", "accuracy"}
_METRIC_FIELDS = {"elapsed_s", "round", "members"}


@dataclass(frozen=True, slots=True)
class LossCurve:
    """A run's loss over time. All lists have one entry per point.

    Attributes:
        what: Description of the loss: `TEST_LOSS` or `TRAINING_LOSS`.
        seconds: Run time.
        steps: Optimizer steps, averaged over the workers.
        bytes: Cumulative payload bytes of all workers in both directions.
        loss: Loss values. Points with a non-finite loss are omitted.
    """

    what: str
    seconds: list[float]
    steps: list[float]
    bytes: list[float]
    loss: list[float]


@dataclass(frozen=True, slots=True)
class WorkerStats:
    """Statistics of one worker. A value is None if the run directory has no data for it.

    Attributes:
        name: Name of the worker.
        steps: Number of optimizer steps. Steps and bytes are summed over the worker's restarts.
        rounds: Number of merged rounds that the worker contributed to, excluding final rounds.
        steps_per_round: Median number of steps from one merge to the next (N + Q) in those rounds.
        local_steps: Median number of steps from a merge to the next snapshot (N).
        overlap_steps: Median number of steps from a snapshot to its merge (Q), which is the staleness.
        max_overlap_steps: Maximum of Q.
        idle_fraction: Fraction of the run time that the training thread spent waiting for synchronization.
        missed: Number of rounds that closed without the worker's contribution.
        bytes_up: Payload bytes sent.
        bytes_down: Payload bytes received.
        finished: Whether the worker was still present when the run finished.
    """

    name: str
    steps: int
    rounds: int
    steps_per_round: float | None
    local_steps: float | None
    overlap_steps: float | None
    max_overlap_steps: int | None
    idle_fraction: float | None
    missed: int | None
    bytes_up: int
    bytes_down: int
    finished: bool


@dataclass
class RecordedRun:
    """The contents of one run directory.

    Attributes:
        path: Path of the directory.
        label: Name of the run in plots and tables.
        config: Options from config.toml.
        summary: Contents of summary.json, or None if the run did not finish normally.
        evaluations: Records of evaluations.jsonl.
        metrics: Records of metrics.jsonl, each a status of the server.
        rounds: Records of each worker's round log, by worker name in natural sort order.
        results: Final statistics of each worker that wrote them, by worker name.
        target_loss: Value of `--target-loss`, or None.
    """

    path: Path
    label: str
    config: dict[str, Any]
    summary: dict[str, Any] | None
    evaluations: list[dict[str, Any]]
    metrics: list[dict[str, Any]]
    rounds: dict[str, list[dict[str, Any]]]
    results: dict[str, dict[str, Any]] = field(default_factory=dict)
    target_loss: float | None = None

    @property
    def simulated(self) -> bool:
        """Whether the run was a simulation, in which case all times are simulated."""
        return "churn" in self.config or (self.summary is not None and "virtual_seconds" in self.summary)

    @property
    def duration_s(self) -> float:
        """Total run time in seconds, or the last recorded time if the run did not finish."""
        if self.summary is not None:
            return float(self.summary.get("wall_seconds", self.summary.get("virtual_seconds", 0.0)))
        last = [lines[-1]["merged_s"] for lines in self.rounds.values() if lines]
        return float(max([*last, *(line["elapsed_s"] for line in self.metrics[-1:])], default=0.0))

    def transferred_bytes_at(self, round_: int) -> int:
        """Return the payload bytes that all workers had sent and received when they merged round `round_`."""
        total = 0
        for lines in self.rounds.values():
            index = bisect_right(lines, round_, key=lambda line: line["round"])
            if index:
                total += lines[index - 1]["bytes_up"] + lines[index - 1]["bytes_down"]
        return total

    def loss_curve(self) -> LossCurve | None:
        """Return the test loss curve if the run has evaluations, else the training loss curve, or None without data."""
        if self.evaluations:
            points = [
                (e["elapsed_s"], _mean(e["steps"]), float(self.transferred_bytes_at(e["round"])), e["loss"])
                for e in self.evaluations
            ]
            return _make_curve(TEST_LOSS, points)
        points = []
        for line in self.metrics:
            workers = [w for w in line["members"] if w["loss"] is not None]
            if workers:
                sent = float(sum(w["bytes_up"] + w["bytes_down"] for w in line["members"]))
                steps = _mean([w["steps"] for w in line["members"]])
                points.append((line["elapsed_s"], steps, sent, _mean([w["loss"] for w in workers])))
        return _make_curve(TRAINING_LOSS, points)

    def first_evaluation_below(self, target_loss: float) -> dict[str, Any] | None:
        """Return the first evaluation whose loss is at most `target_loss`, or None."""
        return next((e for e in self.evaluations if e["loss"] <= target_loss), None)

    def contributed_rounds(self, worker: str) -> list[dict[str, Any]]:
        """Return the log records of the rounds that `worker` contributed to, excluding final rounds."""
        return [r for r in self.rounds[worker] if r["snapshot_s"] is not None and r["kind"] != "final"]

    def workers(self) -> list[WorkerStats]:
        """Return the statistics of each worker, in the order of `rounds`."""
        last_statuses = {w["name"]: w for line in self.metrics for w in line["members"]}
        return [self._worker_stats(name, last_statuses.get(name, {})) for name in self.rounds]

    def _worker_stats(self, name: str, member: dict[str, Any]) -> WorkerStats:
        contributed = self.contributed_rounds(name)
        result = self.results.get(name, {})
        last = self.rounds[name][-1] if self.rounds[name] else {}
        idle = result.get("idle_fraction")
        if idle is None and member.get("idle_s") is not None and self.duration_s > 0:
            idle = member["idle_s"] / self.duration_s
        return WorkerStats(
            name=name,
            steps=max(source.get("steps", 0) for source in (result, last, member)),
            rounds=len(contributed),
            steps_per_round=median(r["local_steps"] + r["overlap_steps"] for r in contributed) if contributed else None,
            local_steps=median(r["local_steps"] for r in contributed) if contributed else None,
            overlap_steps=median(r["overlap_steps"] for r in contributed) if contributed else None,
            max_overlap_steps=max((r["overlap_steps"] for r in contributed), default=None),
            idle_fraction=idle,
            missed=member.get("missed"),
            bytes_up=max(source.get("bytes_up", 0) for source in (result, last)),
            bytes_down=max(source.get("bytes_down", 0) for source in (result, last)),
            finished=bool(result.get("finished", False)),
        )


def load_options(path: Path) -> dict[str, Any]:
    """Read a run directory's config.toml. Raise DataMissingError if it is missing, and ConfigError if malformed."""
    config = path / "config.toml"
    if not config.is_file():
        raise DataMissingError(f"{path} is not a run directory: it has no config.toml").with_hint(RUN_DIR_HINT)
    try:
        return tomllib.loads(config.read_text(encoding="utf-8"))
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{config} cannot be read: {error}") from None


def load_run(path: Path, label: str | None = None) -> RecordedRun:
    """Read a run directory. Only config.toml is required, because a run that ended early lacks other files.

    Raises:
        DataMissingError: If `path` is not a run directory.
        ConfigError: If a file in it is malformed.
    """
    config = path / "config.toml"
    if not config.is_file() and (path / "runs").is_dir():
        raise DataMissingError(f"{path} contains several runs").with_hint(f"pass directories from {path / 'runs'}")
    options = load_options(path)
    try:
        target_loss = parse_float("target_loss", str(options["target_loss"])) if "target_loss" in options else None
    except ConfigError as error:
        raise ConfigError(f"{config} cannot be read: {error}") from None
    summary = path / "summary.json"
    metrics = read_json_lines(path / "metrics.jsonl", _METRIC_FIELDS)
    names = {p.name.removesuffix(".rounds.jsonl") for p in (path / "workers").glob("*.rounds.jsonl")}
    names |= {w["name"] for line in metrics for w in line["members"]}
    rounds = {}
    results = {}
    for name in sorted(names, key=_natural_sort_key):
        records = read_json_lines(path / "workers" / f"{name}.rounds.jsonl", _ROUND_FIELDS)
        rounds[name] = _accumulate_across_restarts(records)
        if (result_path := path / "workers" / f"{name}.json").is_file():
            results[name] = _read_json_object(result_path)
    return RecordedRun(
        path=path,
        label=label or path.resolve().name,
        config=options,
        summary=_read_json_object(summary) if summary.is_file() else None,
        evaluations=read_json_lines(path / "evaluations.jsonl", _EVALUATION_FIELDS),
        metrics=metrics,
        rounds=rounds,
        results=results,
        target_loss=target_loss,
    )


def load_runs(paths: Sequence[Path]) -> list[RecordedRun]:
    """Read several run directories, labeled by name. Parent directories are added to make the labels unique."""
    labels = [p.resolve().name for p in paths]
    for depth in range(2, 5):
        if len(set(labels)) == len(labels):
            break
        labels = ["/".join(p.resolve().parts[-depth:]) for p in paths]
    if len(set(labels)) < len(labels):
        raise ConfigError("a run directory is given twice")
    return [load_run(path, label) for path, label in zip(paths, labels, strict=True)]


def _accumulate_across_restarts(rounds: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Make the step and byte counters in a worker's round log cumulative, although a restart resets them.

    Each returned record has a `restarted` field, which is true for the first round after a restart.
    """
    offsets = dict.fromkeys(("steps", "bytes_up", "bytes_down"), 0)
    last = dict(offsets)
    records = []
    for line in rounds:
        restarted = any(line[key] < last[key] for key in last)
        if restarted:
            # A worker that resumes from a checkpoint keeps its step count, but not its byte counts.
            reset_keys = [key for key in last if key != "steps" or line[key] < last[key]]
            offsets |= {key: offsets[key] + last[key] for key in reset_keys}
        last = {key: line[key] for key in last}
        records.append({**line, **{key: offsets[key] + line[key] for key in last}, "restarted": restarted})
    return records


def read_json_lines(path: Path, fields: set[str]) -> list[dict[str, Any]]:
    """Read a JSON-lines file whose records must contain `fields`. Return an empty list if the file is missing.

    An unterminated last line is ignored, because it may still be being written.
    """
    if not path.is_file():
        return []
    records = []
    for line_number, text in enumerate(path.read_text(encoding="utf-8", errors="replace").split("\n")[:-1], start=1):
        try:
            line = json.loads(text)
        except json.JSONDecodeError:
            line = None
        if not isinstance(line, dict):
            raise ConfigError(f"{path} cannot be read: line {line_number} is not a JSON object")
        missing = sorted(fields - line.keys())
        if missing:
            raise ConfigError(f"{path} cannot be read: line {line_number} has no {missing[0]}")
        records.append(line)
    return records


def _read_json_object(path: Path) -> dict[str, Any]:
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except (json.JSONDecodeError, UnicodeDecodeError):
        value = None
    if not isinstance(value, dict):
        raise ConfigError(f"{path} cannot be read: it is not a JSON object")
    return value


def _make_curve(what: str, points: Iterable[tuple[float, float, float, float]]) -> LossCurve | None:
    finite = [p for p in points if p[3] is not None and math.isfinite(p[3])]
    if not finite:
        return None
    seconds, steps, sent, loss = (list(column) for column in zip(*finite, strict=True))
    return LossCurve(what, seconds, steps, sent, loss)


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0


def _natural_sort_key(name: str) -> list[tuple[int, int | str]]:
    """Return a sort key that compares embedded numbers by value, so that "w2" precedes "w10"."""
    return [(0, int(token)) if token.isdigit() else (1, token) for token in re.split(r"(\d+)", name) if token]
