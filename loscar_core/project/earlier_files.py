"""Keeps the results that a script has written in an unfinished run, however its next start changes or deletes them.

A restarted script skips forward with the run's latest model, and saves that model under the names of earlier steps. It
may also truncate its logs in its first lines, and it does not know its best checkpoint. Its results therefore get
backups before it starts. Once it has caught up, its numbered files get their true content back, and after its end, the
backups that have proved unnecessary are deleted.

A result is a file that was written while the script was training, which excludes the data that it has prepared before.

A restarted command also skips through its finished trainings. Their files get their content back when it reaches its
*boundary* again, which is the first step of its latest training, or the start of any later Python process.
"""

from __future__ import annotations

import filecmp
import json
import logging
import math
import os
import re
import shutil
import threading
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import psutil

from loscar_core.errors import ResourceError
from loscar_core.project.saved_files import MAX_COPIED_BYTES, detach_saved_files, read_status
from loscar_core.project.script_report import OUTPUT_DIRS_FILE
from loscar_core.project.trainings import BOUNDARY_FILE, REPLAY_MARKER, SCRIPT_PENDING_FILE
from loscar_core.project.used_files import BACKUP_DIR, REMOVED, SEVERAL_STEPS, TOOL_DIRECTORIES, UsedFiles, format_names
from loscar_core.system.atomic_files import write_atomic, write_json
from loscar_core.system.claims import claiming
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.processes import list_related_processes, list_written_files

log = logging.getLogger("loscar")

BLOCK_BYTES = 1 << 20

# The modification time of a marker is that of its event. Unlike this machine's clock, it fits the times of other files.
TRAINING_MARKER, ALIVE_MARKER, STOP_MARKER = "training-", "alive-", "stopped-"
"""Prefixes of the markers beside the optimizers' states, for each start's first step, last heartbeat and end."""

HEARTBEAT_INTERVAL_S, MAX_HEARTBEAT_AGE_S = 1.0, 3.0
"""A script that is killed cannot record its end, so the files of a few seconds after its last heartbeat count too."""

MANIFEST_FILE, SKIPPING_MARKER, CAUGHT_UP_MARKER = ".loscar-names.json", ".loscar-skipping", ".loscar-caught-up"
"""Files among the backups. They list the backups' names, and mark the beginning and the end of the skipping."""

JOINING = "joining"
"""Stands in `BOUNDARY_FILE` for a training's first step, in place of the key of a process."""


class _Backup(NamedTuple):
    """The real path of a result, and the path of its earlier content."""

    path: Path
    copy: Path


def record_training_start(state_dir: Path) -> None:
    """Let the next start of the script protect the files that are written from now on, and no other run's files."""
    manifest = state_dir.parent / BACKUP_DIR / MANIFEST_FILE
    with suppress(OSError):
        starts = find_modification_times(state_dir.parent, f"state-*/{TRAINING_MARKER}*")
        (state_dir / f"{TRAINING_MARKER}{uuid4().hex[:8]}").touch()
        if not (state_dir.parent / BOUNDARY_FILE).exists():  # Otherwise the other runs are this command's too.
            for marker in starts:
                # The state directory may be the user's own, with a file such as state-a/training-log.
                if marker.parent != state_dir and re.fullmatch(f"{TRAINING_MARKER}[0-9a-f]{{1,8}}", marker.name):
                    marker.unlink(missing_ok=True)

        # The backups may belong to an abandoned run, whose files must not replace those of this one.
        if any(marker.parent == state_dir and time <= manifest.stat().st_mtime for marker, time in starts.items()):
            manifest.with_name(SKIPPING_MARKER).touch()


def remove_state_directory(directory: Path) -> None:
    """Delete the states of a finished run, together with their markers."""
    # A heartbeat may add a marker during the first pass. No further one follows once the training's marker is gone.
    for _ in range(2):
        shutil.rmtree(directory, ignore_errors=True)


def _touch_marker(state_root: Path, name: str) -> None:
    for marker in find_modification_times(state_root, f"state-*/{TRAINING_MARKER}*"):
        with suppress(OSError):
            marker.with_name(name).touch()


@contextmanager
def _recording_lifetime(state_root: Path) -> Iterator[None]:
    """Record until when the block runs, which separates the script's results from the user's later files."""
    start_id, has_ended = uuid4().hex[:8], threading.Event()

    def send_heartbeats() -> None:
        while not has_ended.wait(HEARTBEAT_INTERVAL_S):
            _touch_marker(state_root, f"{ALIVE_MARKER}{start_id}")

    _touch_marker(state_root, f"{STOP_MARKER}before-{start_id}")  # The previous start has ended by now.
    thread = threading.Thread(target=send_heartbeats, name="loscar-file-heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        _touch_marker(state_root, f"{STOP_MARKER}{start_id}")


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
            _review_backups(record)  # The previous start may have been killed.
            stack.callback(detach_saved_files, record.state_root)
            stack.callback(_review_backups, record)
            _make_backups(record)
            stack.enter_context(_recording_lifetime(record.state_root))
        yield


# --- Before the script starts -------------------------------------------------------------------------------


def _make_backups(record: UsedFiles) -> None:
    # A file may have several names, of which the script's own is the one in the record.
    record.refresh()
    inputs = set(record.list_inputs())
    found = {record.to_name(path) for path in find_results(record.project, record.state_root)} - inputs
    names = {record.resolve(name): name for name in sorted(found, key=record.has)}
    if not names:
        return

    is_sweep = (record.state_root / BOUNDARY_FILE).exists()
    path = record.state_root / BACKUP_DIR / MANIFEST_FILE
    if any(not entry.name.startswith(".loscar-") for entry in path.parent.glob("*")):
        raise ResourceError(f"{path.parent} is needed for backups, but has other files").with_hint("rename it")
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_json(path, names)
        for real_name, name in names.items():
            path, backup = record.project / real_name, record.find_backup(real_name)
            backup.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # Another worker in this directory may have removed the file.
                # A sweep's shell may write to the same small files as its scripts, and detaches no link.
                is_copied = is_sweep and path.stat().st_size <= MAX_COPIED_BYTES
                _duplicate(path, backup, may_link=_is_watched(record, name) and not is_copied)
        if is_sweep:
            (record.state_root / BACKUP_DIR / REPLAY_MARKER).touch()
    except OSError as error:
        raise ResourceError(f"cannot keep a copy of {path}, which the restarted script may replace: {error}").with_hint(
            f"free disk space in {record.state_root}, or move that file to another directory"
        ) from None


def _is_watched(record: UsedFiles, name: str) -> bool:
    """Return whether `FileWatcher` has seen the script write a file, so that it will detach a hard link in time."""
    return record.outputs.get(name, REMOVED) != REMOVED


def _duplicate(source: Path, target: Path, *, may_link: bool) -> None:
    if may_link:
        with suppress(OSError):  # The two may be on different file systems.
            return os.link(source, target)
    shutil.copy2(source, target)


def find_training_times(state_root: Path) -> list[tuple[float, float]]:
    """Return when each start of the script has begun to train, and when it has ended, by the clock of its files."""
    starts = find_modification_times(state_root, f"state-*/{TRAINING_MARKER}*")
    beats = find_modification_times(state_root, f"state-*/{ALIVE_MARKER}*").values()
    stops = find_modification_times(state_root, f"state-*/{STOP_MARKER}*").values()
    ends = {
        start: min(
            [beat + MAX_HEARTBEAT_AGE_S for beat in beats if beat >= start] + [stop for stop in stops if stop >= start],
            default=math.inf,
        )
        for start in starts.values()
    }
    return list(ends.items())


def find_results(project: Path, state_root: Path) -> Iterator[Path]:
    """Yield the files that were last written during the run's training, in the project and beside the saved weights."""
    starts = find_modification_times(state_root, f"state-*/{TRAINING_MARKER}*")
    if not starts:
        return
    times = find_training_times(state_root)
    directories = set(_walk_project(project, state_root))
    for state_dir in {marker.parent for marker in starts}:
        with suppress(FileNotFoundError):
            directories.update(map(Path, os.fsdecode((state_dir / OUTPUT_DIRS_FILE).read_bytes()).splitlines()))
    for directory in directories:
        for path, modified_at in find_modification_times(directory, "*", ".*").items():
            is_result = any(start <= modified_at <= end for start, end in times)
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
        is_managed |= "lock" in files and any(file.startswith("state-") for file in files)
        if directory != project and (is_repeated or is_internal or is_managed):
            subdirectories.clear()
        else:
            visited.add(directory.resolve())
            yield directory


# --- After the script has skipped forward -------------------------------------------------------------------


def _list_backups(record: UsedFiles) -> dict[str, _Backup]:
    """Return the existing backups by the names of their files."""
    try:
        names = json.loads((record.state_root / BACKUP_DIR / MANIFEST_FILE).read_bytes())
    except OSError:
        return {}
    backups = {name: _Backup(record.project / real, record.find_backup(real)) for real, name in names.items()}
    return {name: backup for name, backup in backups.items() if backup.copy.exists()}


def restore_skipped_files(record: UsedFiles) -> None:
    """Give the script its true files back, at the moment when it has caught up with the run."""
    marker = record.state_root / BACKUP_DIR / SKIPPING_MARKER
    if not marker.exists():
        return
    with suppress(psutil.Error):  # The files are then restored after the script's exit.
        # The script's further writes to an open file would be lost.
        open_paths = {Path(file.path) for file in psutil.Process().open_files()}
        closed = {name: backup for name, backup in _list_backups(record).items() if backup.path not in open_paths}
        _restore_numbered_files(record, closed, math.inf)
    with suppress(OSError):
        marker.with_name(CAUGHT_UP_MARKER).touch()


def _find_numbered_files(record: UsedFiles, names: Collection[str]) -> list[str]:
    """Return the files that belong to one step, like `epoch-1.pt`, whereas `best.pt` belongs to any step.

    The script has written such a file at only one step, and another one with other numbers in its name at another step.
    """
    record.refresh()
    steps = {name: record.find_step(name) for name in (*names, *record.outputs)}
    patterns = {name: re.sub(r"\d+", "0", name) for name in steps if steps[name] not in (None, REMOVED, SEVERAL_STEPS)}
    steps_of_pattern = defaultdict(set)
    for name, pattern in patterns.items():
        steps_of_pattern[pattern].add(steps[name])
    return [name for name in names if name in patterns and len(steps_of_pattern[patterns[name]]) > 1]


def _restore_numbered_files(record: UsedFiles, backups: dict[str, _Backup], until: float) -> None:
    """Restore the numbered files that the script has last replaced or deleted before the Unix time `until`.

    Any other file keeps the model with which the script has skipped forward, because that is later and may be better.
    """
    for name in _find_numbered_files(record, backups):
        path, copy = backups[name]
        with suppress(OSError):
            modified_at = path.stat().st_mtime if path.exists() else math.inf
            if modified_at <= until and not _starts_with(path, copy):
                _put_back(backups[name], may_link=_is_watched(record, name))


def _put_back(backup: _Backup, *, may_link: bool) -> None:
    backup.path.parent.mkdir(parents=True, exist_ok=True)
    partial = backup.path.with_name(f".loscar-{uuid4().hex[:8]}")
    _duplicate(backup.copy, partial, may_link=may_link)
    partial.replace(backup.path)


def is_replaying(record: UsedFiles) -> bool:
    """Return whether the command is skipping through its finished trainings, whose backups it needs afterward."""
    return (record.state_root / BACKUP_DIR / REPLAY_MARKER).exists()


def reach_boundary(record: UsedFiles, number: int, process_key: str = JOINING) -> None:
    """Record how far the command has come, or restore its files if it has come that far again after a restart.

    Args:
        number: The training that is about to join, or else the next one.
        process_key: The key of a process that is starting before that training has joined.
    """
    boundary, latest, latest_key = record.state_root / BOUNDARY_FILE, 1, JOINING
    with suppress(OSError, ValueError):
        latest, latest_key = json.loads(boundary.read_bytes())
    if is_replaying(record):
        if number < latest or (number == latest and process_key not in (latest_key, JOINING)):
            return
        # Further writes to an open file would be lost, and a program such as `tee` may have it open.
        open_paths = list_written_files(list_related_processes())
        backups = {name: backup for name, backup in _list_backups(record).items() if backup.path not in open_paths}
        _restore_finished_files(record, backups)
    if number > latest or (number == latest and latest_key != JOINING):
        with suppress(OSError):  # A full disk must not fail the script.
            (record.state_root / SCRIPT_PENDING_FILE).touch()  # Without split work, nothing has created it yet.
            write_atomic(boundary, json.dumps([number, process_key]), is_shared=True)


def _restore_finished_files(record: UsedFiles, backups: dict[str, _Backup]) -> None:
    """Undo what the skipping has done to the files that were last written before the boundary."""
    record.refresh()
    kept, names = record.state_root / f"{BACKUP_DIR}-{uuid4().hex[:8]}", []
    for name, backup in backups.items():
        with suppress(OSError):
            old, new = backup.copy.stat(), read_status(backup.path)
            is_unchanged = new is not None and (new.st_size, new.st_mtime_ns) == (old.st_size, old.st_mtime_ns)
            if is_unchanged or old.st_mtime_ns > (record.state_root / BOUNDARY_FILE).stat().st_mtime_ns:
                continue
            # Unless the script has written the file, its new content may be the user's as well as a shell's.
            if new and record.find_step(name) is None and not filecmp.cmp(backup.path, backup.copy, shallow=False):
                target = kept / backup.copy.relative_to(record.state_root / BACKUP_DIR)
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(backup.path, target)
                names.append(name)
            _put_back(backup, may_link=_is_watched(record, name) and old.st_size > MAX_COPIED_BYTES)
    (record.state_root / BACKUP_DIR / REPLAY_MARKER).unlink(missing_ok=True)
    if names:
        log.warning("restored %s of the finished trainings; the replaced versions are in %s", format_names(names), kept)


def _omit_later_files(state_root: Path, backups: dict[str, _Backup]) -> dict[str, _Backup]:
    """Return the backups without those whose files the user has written since the script was killed."""
    signs = find_modification_times(state_root, f"state-*/{ALIVE_MARKER}*", f"state-*/{STOP_MARKER}*")
    ended_at = max(signs.values(), default=math.inf) + MAX_HEARTBEAT_AGE_S
    return {
        name: backup
        for name, backup in backups.items()
        if not os.path.exists(backup.path) or backup.path.stat().st_mtime <= ended_at
    }


def _review_backups(record: UsedFiles) -> None:
    """After the script's exit, restore its numbered files, and keep only the backups whose content would be lost."""
    directory = record.state_root / BACKUP_DIR
    if not os.access(directory / MANIFEST_FILE, os.R_OK):  # A directory of this name may be the user's own.
        return
    backups = _list_backups(record)
    if is_replaying(record):
        _restore_finished_files(record, _omit_later_files(record.state_root, backups))
    if (directory / SKIPPING_MARKER).exists():
        caught_up_at = max(find_modification_times(directory, CAUGHT_UP_MARKER).values(), default=math.inf)
        _restore_numbered_files(record, _omit_later_files(record.state_root, backups), caught_up_at)

    kept = record.state_root / f"{BACKUP_DIR}-{uuid4().hex[:8]}"
    lost = {name: copy for name, (path, copy) in sorted(backups.items()) if not _starts_with(path, copy)}
    for copy in lost.values():
        os.renames(copy, kept / copy.relative_to(directory))
    shutil.rmtree(directory, ignore_errors=True)
    if lost:
        log.warning("the restarted script has replaced or deleted %s; copies are in %s", format_names([*lost]), kept)


def _starts_with(path: Path, backup: Path) -> bool:
    """Return whether the file `path` has the content of `backup`, to which the script may have appended."""
    with suppress(OSError), path.open("rb") as new, backup.open("rb") as old:
        blocks = iter(lambda: old.read(BLOCK_BYTES), b"")
        return path.samefile(backup) or all(new.read(len(block)) == block for block in blocks)
    return False
