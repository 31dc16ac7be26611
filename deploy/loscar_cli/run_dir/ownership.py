"""Tells a run's files from a user's files, which `--output` and `--run-name` may have put in the same directory."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from loscar_cli.run_dir.reader import load_options
from loscar_core.errors import LoscarError
from loscar_core.project.trainings import SCRIPT_PENDING_FILE
from loscar_core.project.used_files import RECORD_FILE
from loscar_proto.migration.directories import require_known_format

RESULT_FILES = "config.toml", "metrics.jsonl", "evaluations.jsonl", "model.safetensors", "report.html"
"""The files that a run replaces. It writes config.toml first."""

PROCESS_FILES = "logs/server.log*", "logs/details.log*", "logs/worker-*.log*", "workers/w[0-9]*"
"""Patterns of the files that a run's processes write, possibly before config.toml."""

RECORDED_OPTIONS = frozenset({"method", "final_round", "listen", "link"})
"""A run's config.toml has the option `method` and at least one of the others."""

WORKING_FILE = re.compile(
    r"config\.toml|metrics\.jsonl|report\.html|fleet\.json|used-files\.jsonl|script-pending|main-worker-vacant|"
    r"logs/(server|details|hosts|worker-.*)\.log|hosts/.*\.json|checkpoints/lock|state-[0-9a-f]+/.*|\.loscar-.*|"
    r"tensorboard/events\..*|wandb-id|trainings\.json|pause-requested"
)
"""The files that LOSCAR puts into the directory of a run that has no results yet."""


def has_run_config(path: Path) -> bool:
    """Return whether a directory has a config.toml that LOSCAR has written. Raises UnreadableFileError."""
    require_known_format(path)
    with suppress(LoscarError, OSError):
        options = load_options(path)
        return "method" in options and len(RECORDED_OPTIONS & options.keys()) > 1
    return False


def is_users_directory(path: Path) -> bool:
    """Return whether a directory has files, although neither a server nor a worker has used it for a run."""
    is_used = has_run_config(path) or any((path / name).exists() for name in (RECORD_FILE, SCRIPT_PENDING_FILE))
    return not is_used and any(path.glob("*"))


def has_only_working_files(run_dir: Path) -> bool:
    """Return whether a run's directory has no results, no backups, and no files of the script or the user."""
    files = (path.relative_to(run_dir).as_posix() for path in run_dir.rglob("*") if not path.is_dir())
    return all(map(WORKING_FILE.fullmatch, files))
