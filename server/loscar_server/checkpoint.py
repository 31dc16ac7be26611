"""Reads and writes the server's checkpoint files.

A checkpoint is a safetensors file with the arrays of `loscar_proto.formats.checkpoint`, and their CRCs in its metadata.
It is written under a temporary name, synced and renamed, so a crash never damages earlier checkpoints. A truncated or
corrupt file is detected when it is read, and the previous checkpoint is used instead. Any other file that cannot be
used is an error, because continuing without it would discard training.

If the disk has no room for a server's last checkpoint, that goes to a `SpareDirectory`, where all readers look too.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from loscar_core.compression.checksum import crc32
from loscar_core.errors import ConfigError, MalformedMessageError, UnreadableFileError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.global_model_replica import Floats, as_bytes
from loscar_core.system.atomic_files import explain_write_error, open_atomic
from loscar_core.system.files import lock_exclusively, sync_directory
from loscar_core.system.memory import allocate_file_backed
from loscar_core.system.spare_directory import SpareDirectory
from loscar_proto.formats.checkpoint import NamedArrays, decode_server_state, encode_server_state
from loscar_proto.formats.model_file import encode_safetensors_header
from loscar_proto.migration.checkpoints import migrate_checkpoint

log = logging.getLogger("loscar.server")

_FILE_NAME_PATTERN = re.compile(r"state-(\d{6,})-(\d{12,})\.safetensors")
_MAX_RUN_NAME_BYTES = 1 << 12
_MIN_MAPPED_BYTES = 1 << 26
"""Arrays of at least this size (64 MiB) are memory-mapped from a file instead of being held in memory."""
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

DEFAULT_MAX_CHECKPOINTS = 10
NUM_RECENT_CHECKPOINTS = 3
"""Number of checkpoints that are kept even if the disk has little free space."""


class CheckpointStore:
    """The checkpoint directory of one run, locked against use by other servers. It is created if necessary.

    Attributes:
        spare: The directory that `rescue` writes to.

    Raises:
        ConfigError: The directory is not writable, or another server is using it.
    """

    def __init__(self, directory: Path, max_checkpoints: int = DEFAULT_MAX_CHECKPOINTS) -> None:
        self.directory = directory
        self.max_checkpoints = max_checkpoints
        self.spare = SpareDirectory(directory)
        self._last_intact: Path | None = None  # Newest checkpoint that this process has written or read.
        with explain_write_error(f"checkpoints in {directory}", ConfigError):
            directory.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o644)
        try:
            lock_exclusively(self._lock)
        except OSError:
            self.close()
            raise ConfigError(f"checkpoints in {directory}: another server uses this directory") from None

    @property
    def run_name(self) -> str | None:
        """Name of the run that last used this directory, or None if the directory is new."""
        os.lseek(self._lock, 0, os.SEEK_SET)
        return os.read(self._lock, _MAX_RUN_NAME_BYTES).decode(errors="replace") or None

    def set_run_name(self, run_name: str) -> None:
        """Record the run's name, so that `--resume` can find the run even before its first checkpoint.

        Raises:
            ResourceError: The name cannot be written. A supervisor may succeed by restarting the process.
        """
        with explain_write_error(f"checkpoints in {self.directory}"):
            if run_name != self.run_name:
                os.ftruncate(self._lock, 0)
                os.lseek(self._lock, 0, os.SEEK_SET)
                os.write(self._lock, run_name.encode())

    def close(self) -> None:
        """Release the directory for another server."""
        os.close(self._lock)

    def allocate_file_backed_array(self, size: int) -> Floats | None:
        """Allocate a file-backed array of `size` float32 values to copy the model into.

        The operating system can page the array out, so the server needs no memory for a second model. Allocation takes
        seconds on some file systems, so do not call this on the event loop.

        Returns:
            The array, or None if it would be small or the disk has too little free space.
        """
        return allocate_file_backed(size, self.directory) if 4 * size >= _MIN_MAPPED_BYTES else None

    def write(self, state: SavedState) -> Path:
        """Write a checkpoint, prune older ones, and return the new file's path.

        If the disk is full, older checkpoints are deleted first. This blocks, so do not call it on the event loop.

        Raises:
            OSError: The checkpoint cannot be written. The last intact checkpoint is preserved.
        """
        path = self.directory / _name_checkpoint(state)
        self._write_making_space(path, encode_server_state(state))
        sync_directory(self.directory)
        self._last_intact = path
        self.spare.clear()
        self._prune(path)
        return path

    def rescue(self, state: SavedState) -> Path | None:
        """Write a checkpoint to the spare directory, and return its path, or None if that fails too. This blocks."""
        arrays = encode_server_state(state)
        header = _encode_header(arrays)
        for target in self.spare.iter_targets():
            path = target / _name_checkpoint(state)
            with contextlib.suppress(OSError):
                _write_file(path, header, arrays)
                sync_directory(target)
                for earlier in set(self.spare.find("*")) - {path}:
                    earlier.unlink()
                return path
        return None

    def _write_making_space(self, path: Path, arrays: NamedArrays) -> None:
        """Write a checkpoint. While the disk is full, delete the oldest checkpoint other than the last intact one."""
        header = _encode_header(arrays)
        while True:
            try:
                _write_file(path, header, arrays)
            except OSError as error:
                paths = self.list_paths()
                own = [old_path for old_path in paths if old_path.parent == self.directory]
                if self._last_intact in paths and self._last_intact not in own:
                    own = own[1:]  # A reboot may delete the rescued checkpoint, so its predecessor stays too.
                deletable = [old_path for old_path in own if old_path != self._last_intact]
                if error.errno not in _DISK_FULL_ERRNOS or not deletable:
                    raise
                deletable[-1].unlink()
            else:
                return

    def _prune(self, newest: Path) -> None:
        """Delete checkpoints in excess of `max_checkpoints`, and further old ones until two more would fit on disk."""
        paths = [path for path in self.list_paths() if _term_and_round(path) <= _term_and_round(newest)]
        needed_bytes = 2 * newest.stat().st_size
        while len(paths) > self.max_checkpoints or (
            len(paths) > NUM_RECENT_CHECKPOINTS and shutil.disk_usage(self.directory).free < needed_bytes
        ):
            paths.pop().unlink(missing_ok=True)

    def list_paths(self) -> list[Path]:
        """Return the paths of the checkpoints, newest first."""
        return _list_checkpoints(self.directory)

    def load_newest(self) -> SavedState | None:
        """Return the state in the newest intact checkpoint, or None if there is no checkpoint.

        The state's term is raised to that of the newest file, so that this server does not reuse the term of a process
        whose checkpoint is damaged.

        Raises:
            UnreadableFileError: If the run cannot continue from the checkpoints.
        """
        newest = load_newest_checkpoint(self.directory)
        # Remove the temporary files of a process that was killed while writing.
        for temp_path in self.directory.glob("state-[0-9]*-[0-9]*.safetensors.*part"):
            with contextlib.suppress(OSError):
                temp_path.unlink()
        if newest is None:
            return None
        self._last_intact, saved, damages = newest
        for damage in damages:
            log.warning("%s: trying the one before it", damage)
        return replace(saved, term=max(saved.term, _term_and_round(self.list_paths()[0])[0]))


class NewestCheckpoint(NamedTuple):
    """The newest intact checkpoint of a directory, and a description of the damage in each later one."""

    path: Path
    state: SavedState
    damages: list[str]


def load_newest_checkpoint(directory: Path) -> NewestCheckpoint | None:
    """Read the newest intact checkpoint without changing the directory, or return None if it has no checkpoint.

    Raises:
        UnreadableFileError: If all checkpoints are damaged, or the newest other one cannot be read or used.
    """
    damages: list[str] = []
    for path in _list_checkpoints(directory):
        try:
            return NewestCheckpoint(path, read_checkpoint(path), damages)
        except ConfigError as error:
            damages.append(f"checkpoint {path} is damaged ({error})")
        except MalformedMessageError as error:
            raise UnreadableFileError(f"checkpoint {path} cannot be used: {error}") from None
        except OSError as error:
            raise UnreadableFileError(f"checkpoint {path} cannot be read: {error.strerror or error}") from None
    if damages:
        raise UnreadableFileError(f"{damages[0]}, and no earlier one is intact").with_hint(
            f"restore a checkpoint from a backup, or rename {directory}. The run with the same --run-name then "
            "continues from its workers if they are still running, and otherwise starts again"
        )
    return None


def remove_earlier_checkpoints(directory: Path) -> None:
    """Delete all checkpoints in `directory` except its newest one."""
    with contextlib.suppress(OSError):
        for path in [path for path in _list_checkpoints(directory) if path.parent == directory][1:]:
            path.unlink()


def _list_checkpoints(directory: Path) -> list[Path]:
    """Return the checkpoints, newest first. A rescued one is newer than another of the same round."""
    files = [*SpareDirectory(directory).find("*"), *directory.iterdir()]
    return sorted(
        (path for path in files if _FILE_NAME_PATTERN.fullmatch(path.name)), key=_term_and_round, reverse=True
    )


def _name_checkpoint(state: SavedState) -> str:
    return f"state-{state.term:06d}-{state.replica.position.round:012d}.safetensors"


def _encode_header(arrays: NamedArrays) -> bytes:
    specs = [(name, values.dtype.name, values.shape) for name, values in arrays.items()]
    return encode_safetensors_header(specs, {"crc": json.dumps(_checksums(arrays))})


def _write_file(path: Path, header: bytes, arrays: NamedArrays) -> None:
    with open_atomic(path) as file:
        file.write(header)
        file.writelines(as_bytes(array) for array in arrays.values())


def _term_and_round(path: Path) -> tuple[int, int]:
    """Return the term and round in a checkpoint's file name, which order checkpoints from old to new."""
    match = _FILE_NAME_PATTERN.fullmatch(path.name)
    assert match is not None
    return int(match[1]), int(match[2])


def _checksums(arrays: NamedArrays) -> dict[str, int]:
    return {name: crc32(as_bytes(values)) for name, values in arrays.items()}


def map_safetensors(path: Path) -> tuple[dict[str, str], dict[str, Any], NDArray[np.uint8]]:
    """Return the metadata of a safetensors file, the header's entry for each tensor, and the memory-mapped data.

    Raises:
        SafetensorError: The header is invalid or does not match the file's size.
    """
    with path.open("rb"), safe_open(path, framework="numpy"):  # The first names the cause of an OSError.
        data = np.asarray(np.memmap(path, np.uint8, "r"))
    header_end = 8 + int.from_bytes(data[:8].tobytes(), "little")
    entries = json.loads(data[8:header_end].tobytes())
    return entries.pop("__metadata__", None) or {}, entries, data[header_end:]


def read_checkpoint(path: Path) -> SavedState:
    """Read a checkpoint and verify its checksums.

    Large arrays are memory-mapped read-only, because the workers usually have a later state that replaces them.

    Raises:
        ConfigError: The file is truncated or corrupt.
        MalformedMessageError: The file is intact, but its content is invalid or from a newer release.
        OSError: The file cannot be read.
    """
    try:
        metadata, entries, data = map_safetensors(path)
        checksums = msgspec.json.decode(metadata["crc"], type=dict[str, int])
        arrays: dict[str, NDArray[Any]] = {}
        for name, entry in entries.items():
            values = data[slice(*entry["data_offsets"])]
            values = values if values.size >= _MIN_MAPPED_BYTES else values.copy()
            arrays[name] = values.view(np.float32) if entry["dtype"] == "F32" else values
    except KeyError as error:
        raise ConfigError(f"not a LOSCAR checkpoint: it has no {error}") from None
    except (SafetensorError, msgspec.DecodeError, ValueError, IsADirectoryError) as error:
        raise ConfigError(f"incomplete or corrupt checkpoint: {error}") from None
    if not _checksums(arrays).items() <= checksums.items():
        raise ConfigError("its checksums are wrong")
    return decode_server_state(migrate_checkpoint(metadata, arrays))
