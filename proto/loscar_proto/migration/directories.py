"""Migrates the directory of `loscar launch`, a run's directory, and a directory with the states of workers.

One directory may be several of these. Formats 2 and 3 have no `FORMAT_FILE`, so their contents tell them apart. Format
4 only adds that file, which the first command that writes to a directory creates.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from loscar_core.errors import ConfigError, UnreadableFileError
from loscar_core.project.used_files import read_version
from loscar_core.system.atomic_files import explain_write_error, write_atomic, write_json
from loscar_core.system.claims import claiming
from loscar_core.system.file_search import find_modification_times
from loscar_proto.formats.version import FORMAT_FILE, find_format_problem

FORMAT_HINT = "use the release that has written it, or choose another directory; nothing was changed"


def require_known_format(directory: Path) -> None:
    """Raise UnreadableFileError if a newer release has written to a directory, or to a worker's state in it."""
    states = find_modification_times(directory, f"state-*/{FORMAT_FILE}")
    for path in (directory, *(file.parent for file in states)):
        if problem := find_format_problem(path):
            raise UnreadableFileError(problem).with_hint(FORMAT_HINT)


def migrate_directory(directory: Path, check_run: Callable[[Path], None] = require_known_format) -> None:
    """Bring a directory up to date. Nothing is written unless it has files of an earlier format.

    Args:
        check_run: Gets the directory of the latest run before its history is converted. If it raises an error, the
            earlier release can still use the directory.

    Raises:
        UnreadableFileError: If a newer release has written to the directory.
        ConfigError: If the directory cannot be written, or a command of an earlier release is using it.
    """
    require_known_format(directory)
    with explain_write_error(f"{directory} is from an earlier release and must be converted, but it", ConfigError):
        _migrate_history(directory, check_run)
        _migrate_worker_states(directory)


# --- The workers' states of format 2 ------------------------------------------------------------------------


def _migrate_worker_states(root: Path) -> None:
    """Rename `state-ID-GENERATION` to `state-ID`. A rollback has begun a new generation, so only the last is in use."""
    markers = find_modification_times(root, "state-*-*/.gitignore")  # The user's own directories lack this file.
    names = (re.fullmatch(r"(state-[0-9a-f]{8,})-(\d+)", marker.parent.name) for marker in markers)
    for name in sorted(filter(None, names), key=lambda name: int(name[2]), reverse=True):
        old, new = root / name[0], root / name[1]
        if not new.exists():
            # The marker's time says which files are the script's results. Another worker may be migrating too.
            with suppress(FileNotFoundError):
                (old / "first-start").rename(old / "training-0")
            with suppress(FileNotFoundError):
                old.rename(new)


def find_format_2_stride(size: int, max_count: int) -> int:
    """Return the stride of the values by whose hash format 2 has named a script's own checkpoints.

    These names cannot be converted in advance, because only the script can load the weights.
    """
    return (1 + size // max_count) | 1


# --- launch.json of format 2 --------------------------------------------------------------------------------

_HIDDEN_ARGUMENT = "a hidden argument"
"""The key of the checksum of a command with secrets. All other keys are paths."""


class _Invocation2(msgspec.Struct, forbid_unknown_fields=True):
    command: list[str]
    options: list[str]
    checksums: dict[str, str]


class _History2(msgspec.Struct, forbid_unknown_fields=True):
    port: int | None
    runs: dict[str, _Invocation2]


def _read_history_2(path: Path) -> _History2 | None:
    """Return a history of format 2, or None for any other file, whose damage its usual reader reports."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=_History2)
    return None


def _migrate_history(directory: Path, check_run: Callable[[Path], None]) -> None:
    path = directory / "launch.json"
    if _read_history_2(path) is None:
        return
    with claiming(directory, "launch") as is_claimed:
        if not is_claimed:
            raise ConfigError(f"a `loscar launch` of an earlier release is running in {directory}").with_hint(
                "pause its run with Ctrl+C, and continue it with this release"
            )
        if (history := _read_history_2(path)) is None:  # Another command has just migrated it.
            return
        if history.runs:
            check_run(directory / next(reversed(history.runs)))
        runs = {name: _migrate_run(directory / name, run) for name, run in history.runs.items()}
        write_json(path, {"port": history.port, "uses_nat": False, "runs": runs})


def _migrate_run(run_dir: Path, run: _Invocation2) -> dict[str, Any]:
    """Move the checksums of a run's files to its `used-files.jsonl`, and return its new entry in the history."""
    checksums = dict(run.checksums)
    command_checksum = checksums.pop(_HIDDEN_ARGUMENT, hashlib.sha256(ascii(run.command).encode()).hexdigest())
    record = run_dir / "used-files.jsonl"
    if run_dir.is_dir() and not record.exists():
        entries = ([Path(name).as_posix(), _convert_checksum(Path(name), digest)] for name, digest in checksums.items())
        write_atomic(record, "".join(f"{json.dumps(entry)}\n" for entry in entries))

    return {
        "command": run.command,
        # The command line no longer has this value, which the run's checkpoint keeps.
        "options": [option for option in run.options if option != "--selection=sweep"],
        "command_checksum": command_checksum,
        "named_files": list(checksums),
        "unrecorded_options": ["--main-worker"],
    }


def _convert_checksum(path: Path, sha256: str) -> str:
    """Return the current version of a file if it still has this checksum, and otherwise one that no file has."""
    with suppress(OSError):
        if hashlib.sha256(path.read_bytes()).hexdigest() == sha256:
            return read_version(path, is_hashed=True)
    return f"0:{sha256}"
