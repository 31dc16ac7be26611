"""Names and places the runs of a launched command that trains several times, such as a sweep.

The first training has the launch's name and directory. The second is the run `NAME/2`, in the subdirectory `2`, and so
on. The scripts' states and the records of the hosts belong to the whole launch. A host's agent runs this module, so it
needs only Python itself.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

SCRIPT_PENDING_FILE = "script-pending"
"""The state's directory has this file until the main worker's script has evaluated and saved the final model."""

BOUNDARY_FILE = "latest-training"
"""From the end of the first training to that of the command, this file says how far it has come, and when."""

REPLAY_MARKER = ".loscar-replay"
"""Exists among the backups until a restarted command has come that far again."""

TRAININGS_FILE = "trainings.json"
"""A launch's directory has this file with the arguments and the start of each training, by its number."""

TRAINING_PREFIX = r"(?:\d+/)?"
"""Matches the beginning of the path of a training's file, relative to the launch's directory."""

TAIL_BYTES = 1 << 15


def name_training(launch: str, number: int) -> str:
    return launch if number == 1 else f"{launch}/{number}"


def split_training(run_name: str) -> tuple[str, int]:
    """Return the name of a run's launch, and the number of its training.

    Example:
        >>> split_training("lr-0.1/3"), split_training("lr-0.1")
        (('lr-0.1', 3), ('lr-0.1', 1))
    """
    match = re.fullmatch(r"([^/]+)/([1-9][0-9]{0,8})", run_name)
    return (match[1], int(match[2])) if match else (run_name, 1)


def find_training_dir(launch_dir: Path, number: int) -> Path:
    return launch_dir if number <= 1 else launch_dir / str(number)


def find_launch_dir(training_dir: Path, number: int) -> Path:
    return training_dir if number <= 1 else training_dir.parent


def list_trainings(launch_dir: Path) -> list[int]:
    """Return the ascending numbers of the trainings that have had a server, or only 1 if none has."""
    numbers = []
    with suppress(FileNotFoundError, NotADirectoryError):
        numbers = [1, *sorted(int(name) for name in os.listdir(launch_dir) if re.fullmatch("[2-9]|[1-9][0-9]+", name))]
    return [number for number in numbers if (find_training_dir(launch_dir, number) / "config.toml").exists()] or [1]


def find_latest_training(launch_dir: Path) -> Path:
    return find_training_dir(launch_dir, list_trainings(launch_dir)[-1])


def has_launch_ended(launch_dir: Path) -> bool:
    """Return whether the latest training has finished, and the command has reached its end after it."""
    is_trained = (find_latest_training(launch_dir) / "summary.json").exists()
    return is_trained and not (launch_dir / SCRIPT_PENDING_FILE).exists()


def read_last_statuses(launch_dir: Path) -> dict[int, str]:
    """Return the last status that each training's server has recorded, as JSON, or an empty string without one."""
    numbers = list_trainings(launch_dir)
    return {number: _read_last_line(find_training_dir(launch_dir, number) / "metrics.jsonl") for number in numbers}


def _read_last_line(path: Path) -> str:
    """Return the last complete line of a file, without reading all of it."""
    with suppress(OSError), path.open("rb") as file:
        size, num_bytes = file.seek(0, os.SEEK_END), TAIL_BYTES
        while True:
            file.seek(max(0, size - num_bytes))
            lines = file.read().split(b"\n")[:-1]
            if len(lines) > 1 or num_bytes >= size:
                return b"".join(lines[-1:]).decode(errors="replace")
            num_bytes *= 4
    return ""
