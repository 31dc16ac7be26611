"""Checkpoints: the run's state in one file, whole or not at all.

A checkpoint is a safetensors file with the arrays of `loscar_proto.formats.checkpoint`, and a CRC of each in its metadata. It is
written beside its final name, synced to disk and renamed, so that a crash leaves the previous ones untouched. A torn or
corrupted file is noticed when it is read, and the one before it is used.

The newest checkpoints are kept, and older ones at intervals that grow with their age, so that a run can be rolled back
to before a problem that was noticed late.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import re
import shutil
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from loscar_core.compression.checksum import crc32
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.replica import Floats, as_bytes
from loscar_proto.formats.checkpoint import decode_server_state, encode_server_state
from loscar_proto.formats.model_file import encode_safetensors_header
from loscar_proto.system.atomic_files import open_atomic, write_json
from loscar_proto.system.memory import allocate_file_backed

log = logging.getLogger("loscar.server")

_NAME = re.compile(r"state-(\d{6,})-(\d{12,})\.safetensors")
_LONGEST_RUN = 1 << 12
_LARGE = 1 << 26
"""Bytes of an array that does not have to be in memory: 64 MiB."""
_BEGIN = 1 << 13
"""Where a draft's parameters begin; longer than any header."""
_FULL = (errno.ENOSPC, errno.EDQUOT)

DEFAULT_MAX_CHECKPOINTS = 10
NUM_RECENT_CHECKPOINTS = 3
"""Of the checkpoints that are kept, this many are the newest ones."""

LATEST_FILE = "latest.json"
"""Names the newest checkpoint and its generation. If the user deletes that checkpoint, the run is rolled back."""

ABANDONED_DIR = "abandoned"
"""The subdirectory with the checkpoints that the last rollback has undone."""


class PartialCheckpoint:
    """The file of a run's last state, which gets each range of the parameters once a final round has settled it. So
    little is left to write when the run is over.

    Args:
        path: of the file.
        vector: the server's parameters, d float32.
    """

    def __init__(self, path: Path, vector: Floats) -> None:
        self.path = path
        self.vector = vector
        self._written: list[slice] = []

    def write_range(self, span: slice) -> None:
        """Write a range, and wait for the disk. Raises OSError."""
        file = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o666)
        try:
            with open(file, "wb", closefd=False) as whole:
                self._put(whole, span)
            os.fsync(file)
        finally:
            os.close(file)
        self._written.append(span)

    def write_remaining(self, file: BinaryIO) -> None:
        """Write the parameters that are missing, and go to their end."""
        start = 0
        for where in sorted(self._written, key=lambda where: where.start):
            self._put(file, slice(start, where.start))
            start = where.stop
        self._put(file, slice(start, self.vector.size))
        file.seek(_BEGIN + self.vector.nbytes)

    def _put(self, file: BinaryIO, where: slice) -> None:
        file.seek(_BEGIN + self.vector.itemsize * where.start)
        file.write(as_bytes(self.vector[where]))


class CheckpointStore:
    """The checkpoints of one run in one folder.

    Args:
        directory: made when missing.
        max_checkpoints: how many are kept at most.

    Raises:
        ConfigError: the folder cannot be written, or another server uses it.
    """

    def __init__(self, directory: Path, max_checkpoints: int = DEFAULT_MAX_CHECKPOINTS) -> None:
        if max_checkpoints < 1:
            raise ConfigError(f"keep {max_checkpoints} checkpoints: at least 1 is needed")
        self.directory = directory
        self.max_checkpoints = max_checkpoints
        self._intact: Path | None = None  # the newest one that this process has written or read
        self._draft: PartialCheckpoint | None = None
        try:
            directory.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o644)
        except OSError as error:
            raise ConfigError(f"checkpoints in {directory}: {error.strerror or error}") from None
        self._take_lock()
        for part in directory.glob("state-*.part"):  # left by a process that was killed while writing
            with contextlib.suppress(OSError):
                part.unlink()

    def _take_lock(self) -> None:
        try:
            import fcntl
        except ImportError:  # no file locks on this platform
            return
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            raise ConfigError(f"checkpoints in {self.directory}: another server uses this folder") from None

    @property
    def run_name(self) -> str | None:
        """The run whose server had this folder last, as for `--run-name`; None if it had none."""
        return os.pread(self._lock, _LONGEST_RUN, 0).decode(errors="replace") or None

    def set_run_name(self, run_name: str) -> None:
        """Note whose folder this is, so that the run can be gone on with before there is a checkpoint.

        Raises:
            OSError: the disk is full or gone.
        """
        if run_name != self.run_name:
            os.ftruncate(self._lock, 0)
            os.pwrite(self._lock, run_name.encode(), 0)

    def close(self) -> None:
        """Release the folder for another server."""
        self._drop_draft()
        os.close(self._lock)

    def allocate_copy(self, size: int) -> Floats | None:
        """An array for a copy of so many values, if they are many and the disk has room for them beside the next
        checkpoint; else None.

        It lies in a file without a name. The system can write it there when memory is short, so the server needs no
        memory for a second model. Some file systems take seconds for that: do not call it on the event loop.
        """
        return allocate_file_backed(size, self.directory) if 4 * size >= _LARGE else None

    def write_final_range(self, vector: Floats, span: slice) -> None:
        """Write a range of the parameters that will not change any more, for the checkpoint of the run's end.

        Blocks, as `write`. Without room for it, that checkpoint is written as any other.

        Args:
            vector: all of them, which `write` gets in the end.
        """
        if self._draft is None or self._draft.vector is not vector:
            self._drop_draft()
            self._draft = PartialCheckpoint(self.directory / "state-end.part", vector)
        try:
            self._draft.write_range(span)
        except OSError:
            self._drop_draft()

    def _drop_draft(self) -> None:
        if self._draft is not None:
            self._draft.path.unlink(missing_ok=True)
            self._draft = None

    def write(self, state: SavedState) -> Path:
        """Write one checkpoint and thin out the older ones, or drop them before if the disk has no room for one more.

        Blocks while it writes: do not call it on the event loop.

        Raises:
            OSError: the disk is full or gone; the newest intact checkpoint is untouched.
        """
        path = self._write_file(state)
        self._thin_out(path)
        return path

    def _write_file(self, state: SavedState) -> Path:
        arrays = encode_server_state(state)
        path = self.directory / f"state-{state.term:06d}-{state.replica.position.round:012d}.safetensors"
        draft = self._draft
        if draft is not None and draft.vector is not state.replica.vector:  # the end is not here yet
            draft = None
        header = _header(arrays, state.finish_reason, 0 if draft is None else _BEGIN)
        while True:
            try:
                with open_atomic(
                    path, temp_path=None if draft is None else draft.path, keep_existing=draft is not None
                ) as file:
                    file.write(header)
                    if draft is not None:
                        draft.write_remaining(file)
                    file.writelines(
                        as_bytes(each) for name, each in arrays.items() if draft is None or name != "vector"
                    )
                self._draft = self._draft if draft is None else None
                break
            except OSError as error:
                if draft is not None:
                    self._draft = draft = None  # the file is gone: write all of it
                    continue
                spare = [p for p in self.list_paths() if p != self._intact]
                if error.errno not in _FULL or not spare:
                    raise
                spare[-1].unlink()
        self._sync_folder()
        self._intact = path
        with contextlib.suppress(OSError):  # An outdated record only names an older checkpoint.
            write_json(self.directory / LATEST_FILE, {"name": path.name, "generation": state.config.generation})
        return path

    def _thin_out(self, newest: Path) -> None:
        """Delete checkpoints until at most `keep` are left, and the older ones leave space for two more."""
        paths = [path for path in self.list_paths() if _age(path) <= _age(newest)]
        needed_bytes = 2 * newest.stat().st_size
        while len(paths) > self.max_checkpoints or (
            len(paths) > NUM_RECENT_CHECKPOINTS and shutil.disk_usage(self.directory).free < needed_bytes
        ):
            index = find_most_redundant([_age(path)[1] for path in paths])
            paths.pop(index).unlink(missing_ok=True)

    def _sync_folder(self) -> None:
        folder = os.open(self.directory, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def list_paths(self) -> list[Path]:
        """Whole checkpoints, newest first."""
        return sorted((p for p in self.directory.iterdir() if _NAME.fullmatch(p.name)), key=_age, reverse=True)

    def load_newest(self) -> SavedState | None:
        """The newest intact checkpoint; damaged ones are logged and skipped.

        Its term is raised to that of the newest file, so that the next server process does not reuse the term of one
        whose checkpoint is damaged (R4).
        """
        paths = self.list_paths()
        for path in paths:
            try:
                saved = read_checkpoint(path)
            except (LoscarError, OSError) as error:
                log.warning("checkpoint %s is damaged (%s): trying the one before it", path, error)
                continue
            self._intact = path
            return replace(saved, term=max(saved.term, _age(paths[0])[0]))
        return None

    def load_selected(self, choice: str) -> SavedState:
        """Read the checkpoint that `--resume` names.

        Args:
            choice: A file, by its path or its name in the folder; or a round, for the last checkpoint up to it.

        Raises:
            ConfigError: There is no such checkpoint, or it is damaged.
        """
        paths = self.list_paths()
        if choice.isdecimal():
            candidates = [path for path in paths if _age(path)[1] <= int(choice)]
        else:
            candidates = [path for path in (self.directory / choice, Path(choice)) if path.is_file()]
        if not candidates:
            listed = ", ".join(f"{_age(path)[1]} ({time.ctime(path.stat().st_mtime)})" for path in paths)
            raise ConfigError(f"--resume {choice}: there is no such checkpoint in {self.directory}").with_hint(
                f"give a file, or one of the rounds {listed}" if paths else "give the path of a checkpoint"
            )
        try:
            saved = read_checkpoint(candidates[0])
        except (LoscarError, OSError) as error:
            raise ConfigError(f"--resume {choice}: {candidates[0]} cannot be used: {error}") from None
        self._intact = candidates[0]
        return saved

    def _latest(self) -> tuple[Path | None, int]:
        """Return the checkpoint that was written last and its generation, or None and 0 without a valid record."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            record = json.loads((self.directory / LATEST_FILE).read_bytes())
            if _NAME.fullmatch(record["name"]):
                return self.directory / record["name"], int(record["generation"])
        return None, 0

    @property
    def was_newest_deleted(self) -> bool:
        """Whether the user has deleted the checkpoint that was written last, and none is newer."""
        latest, _ = self._latest()
        return latest is not None and all(_age(path) < _age(latest) for path in self.list_paths())

    def restart_from(self, saved: SavedState) -> SavedState:
        """Make a state the newest checkpoint, in a new generation that replaces whatever workers hold.

        Checkpoints of later rounds move to the subdirectory `ABANDONED_DIR`, in place of those of an earlier rollback.

        Raises:
            OSError: The checkpoint cannot be written; the run is then as it was.
        """
        paths, (latest, latest_generation) = self.list_paths(), self._latest()
        # The time makes the generation new even if the whole folder was restored from a backup.
        generation = max(saved.config.generation + 1, latest_generation + 1, time.time_ns() // 10**6)
        term = 1 + max([saved.term, *(_age(path)[0] for path in (*paths, latest) if path is not None)])
        state = replace(saved.with_generation(generation), term=term)
        newest = self._write_file(state)
        if undone := [path for path in paths if _age(path)[1] > saved.replica.position.round and path.exists()]:
            shutil.rmtree(self.directory / ABANDONED_DIR, ignore_errors=True)
            (self.directory / ABANDONED_DIR).mkdir()
            for path in undone:
                path.rename(self.directory / ABANDONED_DIR / path.name)
        self._thin_out(newest)
        return state


def find_most_redundant(rounds: list[int]) -> int:
    """Return the index of the checkpoint whose removal leaves the smallest gap relative to its age.

    The newest `NUM_RECENT_CHECKPOINTS` and, if possible, the oldest are never chosen.

    Args:
        rounds: The checkpoints' rounds, newest first.
    """
    ages = [1 + max(0, rounds[0] - round_) for round_ in rounds]
    inner = range(NUM_RECENT_CHECKPOINTS, len(rounds) - 1)
    return min(inner, key=lambda index: ages[index + 1] / ages[index - 1], default=len(rounds) - 1)


def _age(path: Path) -> tuple[int, int]:
    """The sort key of a checkpoint: the term of the process that wrote it, then the round."""
    match = _NAME.fullmatch(path.name)
    assert match is not None
    return int(match[1]), int(match[2])


def _checksums(arrays: dict[str, NDArray[Any]]) -> dict[str, int]:
    return {name: crc32(as_bytes(values)) for name, values in arrays.items()}


def _header(arrays: dict[str, NDArray[Any]], over: str, least: int = 0) -> bytes:
    described = [(name, values.dtype.name, values.shape) for name, values in arrays.items()]
    return encode_safetensors_header(described, {"crc": json.dumps(_checksums(arrays)), "over": over}, least)


def _mapped(path: Path) -> dict[str, NDArray[Any]]:
    """The large float32 vectors of a whole safetensors file, read-only, as they lie there."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        entries = json.loads(file.read(length))
        return {
            name: np.asarray(np.memmap(file, np.float32, "r", 8 + length + start, tuple(entry["shape"])))
            for name, entry in entries.items()
            if name != "__metadata__" and entry["dtype"] == "F32"
            for start, stop in [entry["data_offsets"]]
            if stop - start >= _LARGE
        }


def read_checkpoint(path: Path) -> SavedState:
    """Read and verify one checkpoint.

    Large arrays stay in the file, read-only: mostly the workers have a later state, which needs the memory.

    Raises:
        ConfigError: it is torn or corrupted.
        MalformedMessageError: it is whole but makes no sense, or was written by another version.
    """
    try:
        with safe_open(path, framework="numpy") as file:
            metadata = file.metadata() or {}
            checksums = json.loads(metadata["crc"])
            arrays = _mapped(path)
            # Copied: the library's arrays may be read-only.
            arrays |= {name: file.get_tensor(name).copy() for name in file.keys() - arrays.keys()}
    except KeyError as error:
        raise ConfigError(f"not a checkpoint of loscar: it has no {error}") from None
    except (SafetensorError, ValueError) as error:
        raise ConfigError(f"not a whole checkpoint: {error}") from None
    if "state" in arrays and checksums != _checksums(arrays):
        raise ConfigError("its checksums are wrong")
    return replace(decode_server_state(arrays), finish_reason=metadata.get("over", ""))
