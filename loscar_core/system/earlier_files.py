"""Keeps the results that a script has written in an unfinished run, however its next start changes or deletes them.

A restarted script skips forward with the run's latest model, and saves that model under the names of earlier steps. It
may also truncate its logs in its first lines, and it does not know its best checkpoint. Its results therefore get
backups before it starts. Once it has caught up, its numbered files get their true content back, and after its end, the
backups that have proved unnecessary are deleted.

A result is a file that was written while the script was training, which excludes the data that it has prepared before.
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from uuid import uuid4

import psutil

from loscar_core.errors import ResourceError
from loscar_core.system.atomic_files import write_json
from loscar_core.system.claims import claiming
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.script_report import OUTPUT_DIRS_FILE
from loscar_core.system.used_files import BACKUP_DIR, OUTPUT, TOOL_DIRECTORIES, UsedFiles, format_names

log = logging.getLogger("loscar")

BLOCK_BYTES = 1 << 20

# The modification time of a marker is that of its event. Unlike this machine's clock, it fits the times of other files.
TRAINING_MARKER, STOP_MARKER = "training-", "stopped-"
"""Prefixes of the markers beside the optimizers' states, for the script's first step and its exit in each start."""

MANIFEST_FILE, SKIPPING_MARKER, CAUGHT_UP_MARKER = ".loscar-names.json", ".loscar-skipping", ".loscar-caught-up"
"""Files among the backups. They list the backups' names, and mark the beginning and the end of the skipping."""


def record_training_start(state_dir: Path) -> None:
    """Let the next start of the script protect the files that are written from now on, and no other run's files."""
    manifest = state_dir.parent / BACKUP_DIR / MANIFEST_FILE
    with suppress(OSError):
        starts = find_modification_times(state_dir.parent, f"state-*/{TRAINING_MARKER}*")
        (state_dir / f"{TRAINING_MARKER}{uuid4().hex[:8]}").touch()
        for marker in starts:
            if marker.parent != state_dir:
                marker.unlink(missing_ok=True)

        # The backups may belong to an abandoned run, whose files must not replace those of this one.
        if any(marker.parent == state_dir and time <= manifest.stat().st_mtime for marker, time in starts.items()):
            manifest.with_name(SKIPPING_MARKER).touch()


def _record_stop(state_root: Path) -> None:
    for state_dir in {marker.parent for marker in find_modification_times(state_root, f"state-*/{TRAINING_MARKER}*")}:
        with suppress(OSError):
            (state_dir / f"{STOP_MARKER}{uuid4().hex[:8]}").touch()


@contextmanager
def keep_earlier_files(record: UsedFiles) -> Iterator[None]:
    """Restore each of the run's results that the block replaces or deletes, or keep its backup in the state directory.

    Nothing happens unless that directory has the state of an unfinished run.

    Raises:
        ResourceError: If a file cannot be copied. The block does not run then.
    """
    with claiming(record.project, str(record.state_root)) as is_claimed, ExitStack() as stack:
        # Otherwise another command is running in this directory, and its backups cover this command too.
        if is_claimed:
            _end_start(record)  # The previous start may have been killed.
            stack.callback(_end_start, record)
            _make_backups(record)
        yield


# --- Before the script starts -------------------------------------------------------------------------------


def _make_backups(record: UsedFiles) -> None:
    project, state_root = record.project, record.state_root
    record.refresh()
    names = {record.to_name(path) for path in _find_results(project, state_root)}.difference(record.list_inputs())
    if not names:
        return

    path = state_root / BACKUP_DIR / MANIFEST_FILE
    try:
        path.parent.mkdir(exist_ok=True)
        write_json(path, sorted(names))
        for name in names:
            path, backup = project / name, record.find_backup(name)
            backup.parent.mkdir(parents=True, exist_ok=True)
            # `UsedFiles` detaches a known output from its link before the script overwrites it.
            is_linked = record.versions.get(name) == OUTPUT and _try_link(path, backup)
            with suppress(FileNotFoundError):  # Another worker in this directory may have removed the file.
                if not is_linked:
                    shutil.copy2(path, backup)
    except OSError as error:
        raise ResourceError(f"cannot keep a copy of {path}, which the restarted script may replace: {error}").with_hint(
            f"free disk space in {state_root}, or move that file to another directory"
        ) from None


def _try_link(source: Path, target: Path) -> bool:
    """Create a hard link, and return whether the file system has allowed that."""
    with suppress(OSError):
        if not source.is_symlink():
            os.link(source, target)
            return True
    return False


def _find_results(project: Path, state_root: Path) -> Iterator[Path]:
    """Yield the files that were last written during the run's training, in the project and beside the saved weights."""
    starts = find_modification_times(state_root, f"state-*/{TRAINING_MARKER}*")
    if not starts:
        return
    stops = find_modification_times(state_root, f"state-*/{STOP_MARKER}*").values()
    trainings = [(start, min((stop for stop in stops if stop >= start), default=math.inf)) for start in starts.values()]

    directories = set(_walk_project(project, state_root))
    for state_dir in {marker.parent for marker in starts}:
        with suppress(FileNotFoundError):
            directories.update(map(Path, os.fsdecode((state_dir / OUTPUT_DIRS_FILE).read_bytes()).splitlines()))
    for directory in directories:
        for path, modified_at in find_modification_times(directory, "*", ".*").items():
            is_result = any(start <= modified_at <= stop for start, stop in trainings)
            if is_result and os.path.isfile(path) and os.access(path, os.R_OK) and not path.name.startswith(".loscar-"):
                yield path


def _walk_project(project: Path, state_root: Path) -> Iterator[Path]:
    """Yield the directories of the project that may hold the script's results."""
    # An output directory is often a symbolic link to a larger disk. A link may also lead to a directory that was
    # searched already, or to one above the project.
    visited = set(project.resolve().parents)
    for name, subdirectories, files in os.walk(project, followlinks=True):
        directory = Path(name)
        is_repeated = directory.resolve() in visited
        is_internal = directory.name in TOOL_DIRECTORIES or "pyvenv.cfg" in files or directory == state_root
        # The server and the `Trainer` of Transformers remember their checkpoints, and delete old ones on purpose.
        is_managed = "trainer_state.json" in files and directory.name.startswith("checkpoint-")
        is_managed |= "latest.json" in files and any(file.startswith("state-") for file in files)
        if directory != project and (is_repeated or is_internal or is_managed):
            subdirectories.clear()
        else:
            visited.add(directory.resolve())
            yield directory


# --- After the script has skipped forward -------------------------------------------------------------------


def _list_backups(record: UsedFiles) -> dict[str, Path]:
    """Return the path of each existing backup by the name of its file."""
    with suppress(FileNotFoundError):
        names = json.loads((record.state_root / BACKUP_DIR / MANIFEST_FILE).read_bytes())
        return {name: backup for name in names if (backup := record.find_backup(name)).exists()}
    return {}


def restore_skipped_files(record: UsedFiles) -> None:
    """Give the script its true files back, at the moment when it has caught up with the run."""
    marker = record.state_root / BACKUP_DIR / SKIPPING_MARKER
    if not marker.exists():
        return
    with suppress(psutil.Error):  # The files are then restored after the script's exit.
        # The script's further writes to an open file would be lost.
        open_paths = {Path(file.path) for file in psutil.Process().open_files()}
        backups = _list_backups(record)
        closed = {name: backups[name] for name in backups if (record.project / name).resolve() not in open_paths}
        _restore_numbered_files(record, closed, math.inf)
    with suppress(OSError):
        marker.with_name(CAUGHT_UP_MARKER).touch()


def _restore_numbered_files(record: UsedFiles, backups: dict[str, Path], until: float) -> None:
    """Restore the numbered outputs that the script has last replaced or deleted before the Unix time `until`.

    A file such as `epoch-1.pt` belongs to one step, and other outputs have its name with other numbers. A file such as
    `best.pt` is not restored, because the model with which the script has skipped forward is later and may be better.
    """
    record.refresh()
    names = {*backups, *record.versions}
    series_sizes = Counter(re.sub(r"\d+", "0", name) for name in names if record.is_output(name))
    for name, backup in backups.items():
        path = record.project / name
        with suppress(OSError):
            is_numbered = record.is_output(name) and series_sizes[re.sub(r"\d+", "0", name)] > 1
            modified_at = path.stat().st_mtime if path.exists() else math.inf
            if is_numbered and modified_at <= until and not _starts_with(path, backup):
                path.parent.mkdir(parents=True, exist_ok=True)
                partial = path.with_name(f".loscar-{uuid4().hex[:8]}")
                if not (record.versions.get(name) == OUTPUT and _try_link(backup, partial)):
                    shutil.copy2(backup, partial)
                partial.replace(path)


def _end_start(record: UsedFiles) -> None:
    """After the script's exit, restore its numbered files, and keep only the backups whose content would be lost."""
    project, state_root = record.project, record.state_root
    _record_stop(state_root)
    directory = state_root / BACKUP_DIR
    backups = _list_backups(record)
    if (directory / SKIPPING_MARKER).exists():
        caught_up_at = max(find_modification_times(directory, CAUGHT_UP_MARKER).values(), default=math.inf)
        _restore_numbered_files(record, backups, caught_up_at)

    kept = state_root / f"{BACKUP_DIR}-{uuid4().hex[:8]}"
    lost = [name for name, backup in backups.items() if not _starts_with(project / name, backup)]
    for name in lost:
        os.renames(backups[name], kept / backups[name].relative_to(directory))
    shutil.rmtree(directory, ignore_errors=True)
    if lost:
        log.warning("the restarted script has replaced or deleted %s; copies are in %s", format_names(lost), kept)


def _starts_with(path: Path, backup: Path) -> bool:
    """Return whether the file `path` has the content of `backup`, to which the script may have appended."""
    with suppress(OSError), path.open("rb") as new, backup.open("rb") as old:
        blocks = iter(lambda: old.read(BLOCK_BYTES), b"")
        return path.samefile(backup) or all(new.read(len(block)) == block for block in blocks)
    return False
