"""Writes a run folder: config.toml, metrics.jsonl, model.safetensors, summary.json, and the processes' logs."""

from __future__ import annotations

import contextlib
import json
import time
import tomllib
from argparse import Namespace
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from loscar_cli.options import Default
from loscar_cli.ray_options import RayOptions
from loscar_cli.run_dir.reader import read_json_lines
from loscar_cli.strict_json import dumps
from loscar_core.errors import ConfigError, ResourceError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import RunStatus
from loscar_proto.convert.status_json import to_json
from loscar_proto.system.atomic_files import write_atomic
from loscar_proto.system.log_rotation import append_to_series
from loscar_proto.system.plugins import load_method

RUNS_DIR = Path("runs")
UNSAVED_OPTIONS = {
    "handler",
    "exit_with_parent",
    "log_level",
    "json",
    "config",
    "output",
    "token",
    "server",
}  # may be a ticket


class RunDirectory:
    """One run's folder.

    Args:
        path: the folder; None makes a new one under ./runs, named after the time.
        resume: allow the folder of a run that is not over.

    Raises:
        ConfigError: the folder holds a run already, or cannot be written.
    """

    def __init__(self, path: Path | None, *, resume: bool = False) -> None:
        try:
            self.path = path if path is not None else _fresh()
            self.path.mkdir(parents=True, exist_ok=True)
            if self.summary.exists() or (self.config.exists() and not resume):
                raise ConfigError(f"--output {self.path} holds a run already: give another folder")
            (self.path / "logs").mkdir(exist_ok=True)
            (self.path / "workers").mkdir(exist_ok=True)
        except OSError as error:
            raise ConfigError(f"--output {path or RUNS_DIR} cannot be written: {error.strerror or error}") from None

    @staticmethod
    def is_complete(path: Path) -> bool:
        """Whether a folder holds a run that is over."""
        return (path / "summary.json").exists()

    @property
    def config(self) -> Path:
        return self.path / "config.toml"

    @property
    def metrics(self) -> Path:
        return self.path / "metrics.jsonl"

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def summary(self) -> Path:
        return self.path / "summary.json"

    @property
    def evaluations(self) -> Path:
        return self.path / "evaluations.jsonl"

    def worker_slots(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.slots"

    def log(self, name: str) -> Path:
        return self.path / "logs" / f"{name}.log"

    def worker_result(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.json"

    def worker_model(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.safetensors"

    def worker_rounds(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.rounds.jsonl"

    def write_options(self, args: Namespace) -> None:
        """Write the options with their values, so that `--config` can read them again.

        Left out are options without a value, since TOML has no null, and defaults that do not apply: those of the run
        under another method, which has its own, and those of a Ray cluster.
        """
        given = vars(args)
        kinds = [RunConfig] * (given.get("method", "loscar") != "loscar") + [RayOptions] * (
            given.get("ray_address") is None
        )
        void = {name for kind in kinds for name, _, _ in iter_options(kind) if isinstance(given.get(name), Default)}
        known = {k: v for k, v in given.items() if v is not None and k not in UNSAVED_OPTIONS | void}
        texts = {k: str(v) if isinstance(v, Path) else v for k, v in known.items()}
        with _naming(self.config):
            write_atomic(self.config, tomli_w.dumps(texts))

    def options(self) -> dict[str, Any]:
        """The options that `write_options` has written."""
        return tomllib.loads(self.config.read_text(encoding="utf-8"))

    def read_evaluations(self) -> list[dict[str, Any]]:
        """The evaluations so far, without a line that is still being written."""
        try:
            lines = self.evaluations.read_text(encoding="utf-8").split("\n")[:-1]
        except FileNotFoundError:
            return []
        return [json.loads(line) for line in lines]

    def append_evaluation(self, line: dict[str, Any]) -> None:
        with _naming(self.evaluations):
            append_to_series(self.evaluations, json.dumps(line) + "\n", "elapsed_s")

    def write_summary(self, summary: dict[str, Any]) -> None:
        with _naming(self.summary):
            write_atomic(self.summary, dumps(summary, indent=2) + "\n")

    def append_metrics(self, found: RunStatus) -> None:
        """Append a status of the server as one line."""
        with _naming(self.metrics):
            append_to_series(self.metrics, to_json(found) + "\n", "elapsed_s")


@contextlib.contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Turn an error of a write into a ResourceError that names the file."""
    try:
        yield
    except OSError as error:
        raise ResourceError(f"{path} cannot be written: {error.strerror or error}") from None


def read_merge_distances(rounds: Iterable[Path]) -> list[tuple[int, float]]:
    """(round, distance) of all merges in the workers' rounds logs; missing files are skipped."""
    records = (record for path in rounds for record in read_json_lines(path, {"round"}))
    return [(r["round"], r["distance"]) for r in records if r.get("distance") is not None]


def summarize_settings(config: RunConfig, workers: int) -> dict[str, Any]:
    """A run's settings as in its summary."""
    method = load_method(config.method)
    return {
        "method": method.name,
        "merge": config.merge.value if method.uses_merge else None,
        "workers": workers,
        "density": config.density if config.density is not None else "auto",
        "selection": config.selection.value if config.selection else "auto",
        "overlap_steps": config.overlap_steps if config.overlap_steps is not None else "auto",
        "local_steps": config.local_steps if config.local_steps is not None else "auto",
        "wire_dtype": config.wire_dtype.value if config.wire_dtype else "auto",
        "seed": config.seed,
    }


def valley_width(distances: Sequence[tuple[int, float]]) -> dict[str, float]:
    """The summary's entry for a method that keeps workers apart: the mean distance to the average just after a merge,
    over all workers and the last fifth of the rounds.

    Args:
        distances: (round, distance) of all merges that have one; if there are none, the result is empty.
    """
    last = max((round_ for round_, _ in distances), default=0)
    late = [distance for round_, distance in distances if round_ > 0.8 * last]
    return {"valley_width": sum(late) / len(late)} if late else {}


def method_options(config: RunConfig) -> dict[str, Any]:
    """The method's options with their values, defaults included."""
    return {k: getattr(v, "value", v) for k, v in load_method(config.method).settings().items()}


def _fresh() -> Path:
    stamp = time.strftime("%Y%m%d-%H%M%S")
    for suffix in ("", *(f"-{i}" for i in range(2, 100))):
        path = RUNS_DIR / f"{stamp}{suffix}"
        with contextlib.suppress(FileExistsError):
            path.mkdir(parents=True)  # atomic: another run may begin in the same second
            return path
    raise ConfigError(f"there are a hundred runs of {stamp} under {RUNS_DIR} already")
