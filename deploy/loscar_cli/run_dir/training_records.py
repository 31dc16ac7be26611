"""Keeps what distinguishes the trainings of one launch, and frees the space of those that have succeeded."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from loscar_cli.monitor.run_state import find_run_state
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import LoscarError, UnreadableFileError
from loscar_core.project.script_report import Report
from loscar_core.project.training_identity import GENERATED_ARGUMENT
from loscar_core.project.trainings import TRAININGS_FILE, find_training_dir, read_last_statuses
from loscar_core.redaction import redact_command
from loscar_core.server.status import RunStatus
from loscar_core.system.atomic_files import write_atomic
from loscar_proto.convert.status_json import from_json
from loscar_proto.formats.stored_json import read_stored_json


class TrainingRecord(msgspec.Struct):
    """The `arguments` and the `key` in a training's `Report`, without secrets, and the Unix time of its start."""

    arguments: list[str]
    key: str
    started_at: float


def read_trainings(launch_dir: Path) -> dict[int, TrainingRecord]:
    """Return the records by number, or none if their file is damaged. Such a launch is shown, but cannot continue."""
    with suppress(LoscarError):
        return require_trainings(launch_dir)
    return {}


def require_trainings(launch_dir: Path) -> dict[int, TrainingRecord]:
    """Return the records by number. Raises UnreadableFileError."""
    try:
        return read_stored_json(launch_dir / TRAININGS_FILE, dict[int, TrainingRecord]) or {}
    except UnreadableFileError as error:
        raise error.with_hint(
            "restore it from a backup, or rename it if the command starts all of its earlier trainings again, in order"
        ) from None


def list_training_keys(launch_dir: Path, count: int) -> tuple[str, ...]:
    records = read_trainings(launch_dir)
    return tuple(records[number].key if number in records else "" for number in range(1, count + 1))


def record_trainings(launch_dir: Path, reports: Mapping[int, Report]) -> None:
    records = read_trainings(launch_dir)
    for number, report in reports.items():
        started_at = records[number].started_at if number in records else time.time()
        arguments = [] if GENERATED_ARGUMENT.search(" ".join(report.arguments)) else redact_command(report.arguments)
        records[number] = TrainingRecord(list(map(to_text, arguments)), report.key, started_at)
    with suppress(OSError):  # A full disk must not end the run.
        write_atomic(launch_dir / TRAININGS_FILE, msgspec.json.encode(records))


def to_text(word: str) -> str:
    """Return an argument as text that JSON can hold, although it may have bytes that are not UTF-8."""
    return word.encode(errors="backslashreplace").decode()


def parse_statuses(lines: Mapping[int, str]) -> dict[int, RunStatus]:
    """Parse the result of `read_last_statuses`. A missing or damaged status becomes an empty one."""
    statuses = dict.fromkeys(lines, RunStatus())
    for number, line in lines.items():
        with suppress(LoscarError):
            statuses[number] = from_json(line)
    return statuses


def release_checkpoints(launch_dir: Path) -> None:
    """Keep only the last checkpoint of each run that has succeeded. After a divergence, the user may need others."""
    from loscar_server.checkpoint import remove_earlier_checkpoints

    for number, status in parse_statuses(read_last_statuses(launch_dir)).items():
        directory = find_training_dir(launch_dir, number)
        if find_run_state(status).name == "finished" and RunDirectory.is_complete(directory):
            remove_earlier_checkpoints(directory / "checkpoints")
