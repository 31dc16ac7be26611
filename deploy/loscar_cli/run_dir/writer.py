"""Writes a run directory: config.toml, metrics.jsonl, model.safetensors, summary.json and the processes' logs."""

from __future__ import annotations

import contextlib
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

import tomli_w

from loscar_cli.options import DefaultOptionValue
from loscar_cli.run_dir.ownership import PROCESS_FILES, RESULT_FILES, has_run_config
from loscar_cli.strict_json import dumps
from loscar_core.errors import ConfigError
from loscar_core.options import iter_options
from loscar_core.protocol.config import RunConfig
from loscar_core.server.status import RunStatus
from loscar_core.system.atomic_files import explain_write_error, write_atomic
from loscar_core.system.log_rotation import append_to_series
from loscar_core.system.new_files import check_absent
from loscar_proto.convert.status_json import to_json
from loscar_proto.formats.version import record_format
from loscar_proto.migration.directories import migrate_directory

RUNS_DIR = Path("runs")

DISPLACED_PREFIX = "displaced"
"""Numbered directories with this name keep the files that a host's results have replaced, or could not replace."""

# "server" may be a join URL, which contains a secret.
OPTIONS_EXCLUDED_FROM_CONFIG = {
    "handler",
    "from_environment",
    "exit_with_parent",
    "log_level",
    "muted",
    "json",
    "output",
    "server",
    "training",
    "copied_workspace",
}


class RunDirectory:
    """Creates the output directory of one run and defines the paths of its files.

    Args:
        path: Path of the directory. None creates a new one under ./runs, named after the current time.
        resume: If true, accept a directory that contains an unfinished run.

    Raises:
        ConfigError: If the directory already contains a run or files with the same names, or cannot be written.
    """

    def __init__(self, path: Path | None, *, resume: bool = False) -> None:
        with explain_write_error(f"--output {path or RUNS_DIR}", ConfigError):
            self.path = path if path is not None else _create_timestamped_dir()
            self.config = self.path / "config.toml"
            self.metrics = self.path / "metrics.jsonl"
            self.evaluations = self.path / "evaluations.jsonl"
            self.model = self.path / "model.safetensors"
            self.summary = self.path / "summary.json"
            migrate_directory(self.path)
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if self.summary.exists() or (not resume and has_run_config(self.path)):
                raise ConfigError(f"--output {self.path} already contains a run: choose another directory")
            if not resume:
                check_absent(self.path, RESULT_FILES + PROCESS_FILES)
            (self.path / "logs").mkdir(exist_ok=True)
            (self.path / "workers").mkdir(exist_ok=True)

    @staticmethod
    def is_complete(path: Path) -> bool:
        """Return whether the directory at `path` contains a finished run."""
        return (path / "summary.json").exists()

    def log(self, name: str) -> Path:
        return self.path / "logs" / f"{name}.log"

    def worker_result(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.json"

    def worker_model(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.safetensors"

    def worker_rounds(self, name: str) -> Path:
        return self.path / "workers" / f"{name}.rounds.jsonl"

    def write_options(self, args: Namespace) -> None:
        """Write the parsed command line to config.toml.

        Options without a value are omitted, because TOML has no null. So are the run defaults if another method
        supplies its own.
        """
        values = vars(args)
        omitted = set(OPTIONS_EXCLUDED_FROM_CONFIG)
        if values.get("method", "loscar") != "loscar":
            names = (name for name, _, _ in iter_options(RunConfig))
            omitted |= {name for name in names if isinstance(values.get(name), DefaultOptionValue)}
        settings = {
            name: str(value) if isinstance(value, Path) else value
            for name, value in values.items()
            if value is not None and name not in omitted
        }
        with explain_write_error(self.config):
            record_format(self.path)
            write_atomic(self.config, tomli_w.dumps(settings), is_shared=True)

    def write_summary(self, summary: dict[str, Any]) -> None:
        with explain_write_error(self.summary):
            write_atomic(self.summary, dumps(summary, indent=2) + "\n")

    def append_metrics(self, status: RunStatus) -> None:
        with explain_write_error(self.metrics):
            append_to_series(self.metrics, to_json(status) + "\n", "elapsed_s")


def _create_timestamped_dir() -> Path:
    stamp = time.strftime("%Y%m%d-%H%M%S")
    for suffix in ("", *(f"-{i}" for i in range(2, 100))):
        path = RUNS_DIR / f"{stamp}{suffix}"
        with contextlib.suppress(FileExistsError):
            path.mkdir(mode=0o700, parents=True)  # Fails if another run started in the same second.
            return path
    raise ConfigError(f"{RUNS_DIR} already contains too many runs named {stamp}")
