"""Reads run folders: options, summary, evaluations and the workers' rounds, with the figures derived from them."""

from __future__ import annotations

import json
import math
import re
import tomllib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from loscar_cli.options import parse_float
from loscar_core.errors import ConfigError, DataMissingError

RUN_DIR_HINT = "give the folder that `loscar run`, or another command with --output, has written"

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
    """A run's loss over time; all lists have one entry per point.

    Attributes:
        what: the kind of loss.
        seconds: run time.
        steps: optimizer steps, mean over the workers.
        bytes: payload of all workers in both directions so far.
        loss: finite values only.
    """

    what: str
    seconds: list[float]
    steps: list[float]
    bytes: list[float]
    loss: list[float]


@dataclass(frozen=True, slots=True)
class WorkerStats:
    """One worker's figures; None if the folder does not have them.

    Attributes:
        name: as in the folder.
        steps: optimizer steps. Steps and bytes include those of earlier processes of the same worker.
        rounds: merged rounds that it had contributed to, without the final one.
        steps_per_round: median over these rounds of the steps from one merge to the next, N + Q.
        local_steps, overlap_steps: medians of N and Q over these rounds; Q is the staleness.
        max_overlap_steps: largest Q.
        idle_fraction: share of its run time in which the training thread waited for the service.
        missed: rounds that were closed without its contribution.
        bytes_up, bytes_down: payload.
        finished: whether it was there at the run's end.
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
class RunData:
    """The contents of one run folder.

    Attributes:
        path: the folder.
        label: its name in pictures and tables.
        config: the options.
        target_loss: --target-loss, or None.
        summary: None if the run did not end properly.
        evaluations: lines of evaluations.jsonl.
        metrics: lines of metrics.jsonl.
        rounds: the lines of each worker's rounds log, by worker, in the order of slots.
        results: the final figures of each worker that wrote them.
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
        """Whether it is a simulation, whose times are virtual."""
        return "churn" in self.config or (self.summary is not None and "virtual_seconds" in self.summary)

    @property
    def seconds(self) -> float:
        """Run time at its end, or the last one known."""
        if self.summary is not None:
            return float(self.summary.get("wall_seconds", self.summary.get("virtual_seconds", 0.0)))
        last = [lines[-1]["merged_s"] for lines in self.rounds.values() if lines]
        return float(max([*last, *(line["elapsed_s"] for line in self.metrics[-1:])], default=0.0))

    def payload_at(self, round_: int) -> int:
        """Payload of all workers in both directions up to the merge of a round."""
        total = 0
        for lines in self.rounds.values():
            place = bisect_right(lines, round_, key=lambda line: line["round"])
            if place:
                total += lines[place - 1]["bytes_up"] + lines[place - 1]["bytes_down"]
        return total

    def curve(self) -> LossCurve | None:
        """The test loss if the run was evaluated while it went on, else the training loss."""
        if self.evaluations:
            points = [
                (e["elapsed_s"], _mean(e["steps"]), float(self.payload_at(e["round"])), e["loss"])
                for e in self.evaluations
            ]
            return _curve(TEST_LOSS, points)
        points = []
        for line in self.metrics:
            workers = [w for w in line["members"] if w["loss"] is not None]
            if workers:
                sent = float(sum(w["bytes_up"] + w["bytes_down"] for w in line["members"]))
                steps = _mean([w["steps"] for w in line["members"]])
                points.append((line["elapsed_s"], steps, sent, _mean([w["loss"] for w in workers])))
        return _curve(TRAINING_LOSS, points)

    def reached(self, target_loss: float) -> dict[str, Any] | None:
        """The first evaluation at or below a target loss, or None."""
        return next((e for e in self.evaluations if e["loss"] <= target_loss), None)

    def contributed_rounds(self, worker: str) -> list[dict[str, Any]]:
        """The rounds that a worker has contributed to, without the final one."""
        return [r for r in self.rounds[worker] if r["snapshot_s"] is not None and r["kind"] != "final"]

    def workers(self) -> list[WorkerStats]:
        """Each worker's figures, by slot."""
        told = {w["name"]: w for line in self.metrics for w in line["members"]}
        return [self._figures(name, told.get(name, {})) for name in self.rounds]

    def _figures(self, name: str, told: dict[str, Any]) -> WorkerStats:
        own = self.contributed_rounds(name)
        result = self.results.get(name, {})
        last = self.rounds[name][-1] if self.rounds[name] else {}
        idle = result.get("idle_fraction")
        if idle is None and told.get("idle_s") is not None and self.seconds > 0:
            idle = told["idle_s"] / self.seconds
        return WorkerStats(
            name,
            max(source.get("steps", 0) for source in (result, last, told)),
            len(own),
            median(r["local_steps"] + r["overlap_steps"] for r in own) if own else None,
            median(r["local_steps"] for r in own) if own else None,
            median(r["overlap_steps"] for r in own) if own else None,
            max((r["overlap_steps"] for r in own), default=None),
            idle,
            told.get("missed"),
            max(source.get("bytes_up", 0) for source in (result, last)),
            max(source.get("bytes_down", 0) for source in (result, last)),
            bool(result.get("finished", False)),
        )


def load_options(path: Path) -> dict[str, Any]:
    """The options in a run folder's config.toml. Raises the same errors as `load_run`."""
    config = path / "config.toml"
    if not config.is_file():
        raise DataMissingError(f"{path} is not a run folder: it has no config.toml").with_hint(RUN_DIR_HINT)
    try:
        return tomllib.loads(config.read_text(encoding="utf-8"))
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{config} cannot be read: {error}") from None


def load_run(path: Path, label: str | None = None) -> RunData:
    """Read a run folder. Files may be missing if the run ended early.

    Raises:
        DataMissingError: it is not a run folder.
        ConfigError: a file in it cannot be read.
    """
    config = path / "config.toml"
    if not config.is_file() and (path / "runs").is_dir():
        raise DataMissingError(f"{path} holds several runs").with_hint(f"give some of those in {path / 'runs'}")
    options = load_options(path)
    try:
        target_loss = parse_float("target_loss", str(options["target_loss"])) if "target_loss" in options else None
    except ConfigError as error:
        raise ConfigError(f"{config} cannot be read: {error}") from None
    summary = path / "summary.json"
    metrics = read_json_lines(path / "metrics.jsonl", _METRIC_FIELDS)
    names = {p.name.removesuffix(".rounds.jsonl") for p in (path / "workers").glob("*.rounds.jsonl")}
    names |= {w["name"] for line in metrics for w in line["members"]}
    ordered = sorted(names, key=_natural)
    return RunData(
        path,
        label or path.resolve().name,
        options,
        _object(summary) if summary.is_file() else None,
        read_json_lines(path / "evaluations.jsonl", _EVALUATION_FIELDS),
        metrics,
        {
            name: _all_lives(read_json_lines(path / "workers" / f"{name}.rounds.jsonl", _ROUND_FIELDS))
            for name in ordered
        },
        {n: _object(file) for n in ordered if (file := path / "workers" / f"{n}.json").is_file()},
        target_loss,
    )


def load_runs(paths: Sequence[Path]) -> list[RunData]:
    """Read several run folders. Each gets a unique label: its name, with parent folders if names are equal."""
    labels = [p.resolve().name for p in paths]
    for depth in range(2, 5):
        if len(set(labels)) == len(labels):
            break
        labels = ["/".join(p.resolve().parts[-depth:]) for p in paths]
    if len(set(labels)) < len(labels):
        raise ConfigError("a run folder is given twice")
    return [load_run(path, label) for path, label in zip(paths, labels, strict=True)]


def _all_lives(rounds: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Make the counts of a restarted worker continuous: each new process counts from 0 again.

    The first round of a new process is marked with `reborn`.
    """
    before = dict.fromkeys(("steps", "bytes_up", "bytes_down"), 0)
    last = dict(before)
    found = []
    for line in rounds:
        reborn = any(line[key] < last[key] for key in last)
        if reborn:
            # A worker with a saved state goes on counting steps, but not bytes.
            new = [key for key in last if key != "steps" or line[key] < last[key]]
            before |= {key: before[key] + last[key] for key in new}
        last = {key: line[key] for key in last}
        found.append({**line, **{key: before[key] + line[key] for key in last}, "reborn": reborn})
    return found


def read_json_lines(path: Path, fields: set[str]) -> list[dict[str, Any]]:
    """The objects of a JSON-lines file. An incomplete last line is ignored: it is being written."""
    if not path.is_file():
        return []
    found = []
    for place, text in enumerate(path.read_text(encoding="utf-8", errors="replace").split("\n")[:-1], start=1):
        try:
            line = json.loads(text)
        except json.JSONDecodeError:
            line = None
        if not isinstance(line, dict):
            raise ConfigError(f"{path} cannot be read: line {place} is not a JSON object")
        missing = sorted(fields - line.keys())
        if missing:
            raise ConfigError(f"{path} cannot be read: line {place} has no {missing[0]}")
        found.append(line)
    return found


def _object(path: Path) -> dict[str, Any]:
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except (json.JSONDecodeError, UnicodeDecodeError):
        value = None
    if not isinstance(value, dict):
        raise ConfigError(f"{path} cannot be read: it is not a JSON object")
    return value


def _curve(what: str, points: Iterable[tuple[float, float, float, float]]) -> LossCurve | None:
    finite = [p for p in points if p[3] is not None and math.isfinite(p[3])]
    if not finite:
        return None
    seconds, steps, sent, loss = (list(column) for column in zip(*finite, strict=True))
    return LossCurve(what, seconds, steps, sent, loss)


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0


def _natural(name: str) -> list[tuple[int, int | str]]:
    """A sort key that puts w2 before w10."""
    return [(0, int(piece)) if piece.isdigit() else (1, piece) for piece in re.split(r"(\d+)", name) if piece]
