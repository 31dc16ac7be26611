"""Says which files of a launch's directory travel between its main host, another host and the launching machine."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from loscar_cli.run_dir.reader import HOSTS_DIR
from loscar_core.project.trainings import BOUNDARY_FILE, SCRIPT_PENDING_FILE, TRAINING_PREFIX, TRAININGS_FILE
from loscar_core.project.used_files import BACKUP_DIR, RECORD_FILE

CHECKPOINTS_DIR = "checkpoints"

CHECKPOINT_FILE = re.compile(rf"{TRAINING_PREFIX}{CHECKPOINTS_DIR}/state-[\d-]+\.safetensors")

RECORD_FILES = re.compile(
    rf"{TRAINING_PREFIX}(config\.toml|(metrics|evaluations)\.jsonl|summary\.json)|{re.escape(TRAININGS_FILE)}"
)
"""The files from which a report is made."""

RUN_FILE = re.compile(
    rf"{RECORD_FILES.pattern}|{TRAINING_PREFIX}(report\.html|model\.safetensors|tensorboard/\w[\w.-]*)|"
    rf"logs/(server|details|worker-\d+)\.log(\.1)?|{BACKUP_DIR}-\w+/(?s:.+)"
)
"""The files that the launching machine takes from a main host's run directory. The checkpoints stay there."""

WORKING_FILE = re.compile(
    rf"{TRAINING_PREFIX}({CHECKPOINTS_DIR}/[^/]+|wandb-id)|(state-\w+|{HOSTS_DIR})/.+|{re.escape(RECORD_FILE)}"
)
"""The files of that directory that only serve to continue the run, and are of no use once its model has arrived."""

HANDED_OVER_FILE = re.compile(
    rf"{RECORD_FILES.pattern}|{TRAINING_PREFIX}(report\.html|model\.safetensors)|"
    rf"logs/server\.log|state-\w+/.+|{SCRIPT_PENDING_FILE}|{BOUNDARY_FILE}"
)
"""The files that a new main host gets beside the checkpoints, so that its charts, its log and its script continue."""


def list_newest_checkpoints(paths: Iterable[str]) -> list[str]:
    """Return the last checkpoint of each training among the files of a launch."""
    return list(
        {PurePosixPath(path).parent: path for path in sorted(filter(CHECKPOINT_FILE.fullmatch, paths))}.values()
    )
