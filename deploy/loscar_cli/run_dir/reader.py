"""Reads the files of a run directory. Only config.toml is required, because a run that ended early lacks others.

Unless stated otherwise, all functions raise a ConfigError that names the file if it is malformed or too new.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError, DataMissingError, MalformedMessageError, UnreadableFileError
from loscar_core.server.status import HostStatus, RunStatus
from loscar_core.system.files import read_user_text
from loscar_proto.convert.status_json import from_json
from loscar_proto.formats.stored_json import read_stored_json
from loscar_proto.migration.directories import require_known_format

RUN_DIR_HINT = "pass a directory written by `loscar run` or by another command's --output"
METRICS_HINT = "restore the file from a backup, or rename it; the run then continues without its earlier charts"

HOSTS_DIR = "hosts"
"""`loscar launch --hosts` reports each host's state in a file here, which the server copies into the run's status."""


class LossPoint(NamedTuple):
    """A test loss, and the run time at which the model had it."""

    elapsed_s: float
    loss: float


class _TestResult(msgspec.Struct):
    """The fields of summary.json on whose types a report relies."""

    loss: float | None = None
    accuracy: float | None = None


def load_options(run_dir: Path) -> dict[str, Any]:
    """Return the options in config.toml. Raise DataMissingError if there is no such file."""
    require_known_format(run_dir)
    config = run_dir / "config.toml"
    if not config.is_file():
        raise DataMissingError(f"{run_dir} is not a run directory: it has no config.toml").with_hint(RUN_DIR_HINT)
    try:
        return tomllib.loads(read_user_text(config))
    except (tomllib.TOMLDecodeError, ConfigError) as error:
        raise UnreadableFileError(f"{config} cannot be read: {error}") from None


def read_summary(run_dir: Path) -> dict[str, Any] | None:
    """Return the contents of summary.json, or None if the run has not finished."""
    read_stored_json(run_dir / "summary.json", _TestResult)
    return read_stored_json(run_dir / "summary.json", dict[str, Any])


def read_statuses(run_dir: Path) -> list[RunStatus]:
    """Return the server's statuses in metrics.jsonl."""
    require_known_format(run_dir)
    path = run_dir / "metrics.jsonl"
    try:
        return [from_json(line) for line in _complete_lines(path)]
    except MalformedMessageError as error:
        raise UnreadableFileError(f"{path} cannot be read: {error}").with_hint(METRICS_HINT) from None


def read_hosts(run_dir: Path) -> tuple[HostStatus, ...]:
    """Return the hosts in `HOSTS_DIR`, or none if a file is damaged, which must not end the server."""
    with suppress(OSError, msgspec.DecodeError):
        paths = sorted((run_dir / HOSTS_DIR).glob("*.json"))
        return tuple(msgspec.json.decode(path.read_bytes(), type=HostStatus) for path in paths)
    return ()


def read_loss_curve(run_dir: Path) -> list[LossPoint]:
    """Return the finite test losses in evaluations.jsonl."""
    records = read_json_lines(run_dir / "evaluations.jsonl", {"elapsed_s", "loss"})
    return [LossPoint(r["elapsed_s"], r["loss"]) for r in records if r["loss"] is not None and math.isfinite(r["loss"])]


def read_json_lines(path: Path, fields: set[str]) -> list[dict[str, Any]]:
    """Return the records of a JSON-lines file, which must all contain `fields`. A missing file has no records."""
    records = []
    for number, line in enumerate(_complete_lines(path), start=1):
        record = None
        with suppress(json.JSONDecodeError):  # These files may have NaN, which msgspec rejects.
            record = json.loads(line)
        if not isinstance(record, dict):
            raise ConfigError(f"{path} cannot be read: line {number} is not a JSON object")
        if missing := fields - record.keys():
            raise ConfigError(f"{path} cannot be read: line {number} has no {min(missing)}")
        records.append(record)
    return records


def _complete_lines(path: Path) -> list[str]:
    if not path.is_file():
        return []
    # The text after the last line break may still be being written.
    return path.read_text(encoding="utf-8", errors="replace").split("\n")[:-1]
