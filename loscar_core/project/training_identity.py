"""Lets a process of a launched command find out which of the command's trainings it is.

Trainings are numbered in the order in which they ask for a run. A restarted command may leave some out, so each also
has a *key*, which stands for the way in which the command has started it. Every Python process of the command imports
this module at its start, so its imports must be light.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import zlib
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from loscar_core.errors import ConfigError
from loscar_core.project.script_report import ATTACH_ENV_VAR, Orders, read_reports

VOLATILE_VARIABLE = re.compile(
    r"_|SHLVL|(OLD)?PWD|(PYTHON)?PATH|RANK|WORLD_SIZE|TMPDIR|MAKE\w+|"
    r"(CONDA|CUDA|GROUP|KMP|LC|LOCAL|LOSCAR|MASTER|NODE|OMP|OMPI|PL|PMIX?|ROLE|SLURM|TORCH\w*|UV|VIRTUAL)_\w+"
)
"""The variables that shells and launchers set, which differ between the ranks, attempts or machines of a training."""

GENERATED_ARGUMENT = re.compile(r"from multiprocessing\.|loky\.backend|ipykernel")
"""Marks a process whose arguments a library has made, so that they say nothing about its training."""


def hash_variables(environment: Mapping[str, str]) -> list[int]:
    return [zlib.crc32(os.fsencode(f"{name}={value}")) for name, value in environment.items()]


def list_arguments() -> list[str]:
    """Return this process's arguments, without those that differ between the ranks of a worker."""
    return [argument for argument in sys.orig_argv[1:] if not argument.startswith(("--local-rank", "--local_rank"))]


@cache
def describe_start() -> list[str]:
    """Return the variables, the directory and the arguments that the command has given this process.

    Call this before the script can change them.
    """
    startup = json.loads(os.environ[ATTACH_ENV_VAR])["startup"]
    inherited, hashes = set(startup.get("variables", ())), hash_variables(os.environ)
    added = (name for name, value in zip(os.environ, hashes, strict=True) if value not in inherited)
    variables = sorted(f"{name}={os.environ[name]}" for name in added if not VOLATILE_VARIABLE.fullmatch(name))
    return [*variables, os.getcwd().removeprefix(startup.get("directory", "")), *list_arguments()]


def compute_key() -> str:
    """Return a hash of `describe_start` without its secrets, or an empty string if that identifies nothing."""
    from loscar_core.redaction import redact_command

    if GENERATED_ARGUMENT.search(" ".join(list_arguments())):
        return ""
    return hashlib.sha256(ascii(redact_command(describe_start())).encode()).hexdigest()[:8]


def count_trainings(report_dir: Path) -> int:
    """Return the position of this process's first training, which follows those of the command's earlier processes."""
    reports = [report for report in read_reports(report_dir) if report.trainings]
    if not reports:
        return 1
    latest = max(report.trainings[-1] for report in reports)
    attempts = [report for report in reports if report.trainings[-1] == latest]
    is_retry = not any(report.has_succeeded for report in attempts) and any(
        report.arguments == list_arguments() and report.key == compute_key() for report in attempts
    )
    import psutil  # Most processes never get here.

    is_rank_or_child = any(psutil.pid_exists(report.pid) for report in attempts)
    return attempts[0].trainings[0] if is_retry or is_rank_or_child else latest + 1


def choose_training(position: int, key: str, orders: Orders, *, is_main: bool) -> int:
    """Return the number of the training with this key, so that no script gets the model of another setting.

    Raises:
        ConfigError: If this is not the main worker, and its training matches none of the main worker's earlier ones.
    """
    keys = orders.training_keys
    if not key or position > len(keys) or keys[position - 1] in ("", key):
        return position
    if key in keys[position:]:
        return keys.index(key, position) + 1
    if is_main:
        return len(keys) + 1
    if position < orders.training:
        raise ConfigError(f"the main worker's training {position} had other arguments or variables").with_hint(
            "run the same command on all machines"
        )
    return position  # The server compares the scripts of a run that is going on.
