"""Checks the files in which a worker keeps its optimizers' states and its trainer's results. Needs no PyTorch."""

from __future__ import annotations

import re
import zipfile
import zlib
from collections import defaultdict
from pathlib import Path

from loscar_core.errors import UnreadableFileError
from loscar_core.system.file_search import find_modification_times

STATE_HINT = "restore the file from a backup. To continue without that state, move the file to another directory"


def require_intact_archive(path: Path) -> None:
    """Verify the checksums that `torch.save` writes and `torch.load` ignores.

    Raises:
        UnreadableFileError: If the file is damaged or cannot be read.
    """
    try:
        with zipfile.ZipFile(path) as archive:
            has_checksums = any(entry.CRC for entry in archive.infolist())  # A script can turn them off.
            if has_checksums and archive.testzip() is not None:
                raise ValueError("its checksums are wrong")
    except OSError as error:
        raise UnreadableFileError(f"{path} cannot be read: {error.strerror or error}").with_hint(STATE_HINT) from None
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
        raise UnreadableFileError(f"{path} is damaged: {error}").with_hint(STATE_HINT) from None


def require_intact_states(state_root: Path) -> None:
    """Raise UnreadableFileError if all files with the state of some optimizer or trainer are damaged."""
    times = find_modification_times(state_root, "state-*/*.pt")
    versions = defaultdict(list)
    for path in sorted(times, key=times.__getitem__, reverse=True):
        versions[path.with_name(re.sub(r"-\d+-", "-", path.name, count=1))].append(path)

    for paths in versions.values():
        errors = []
        for path in paths:
            try:
                require_intact_archive(path)
                break
            except UnreadableFileError as error:
                errors.append(error)
        # A worker that is still running deletes its outdated files.
        if len(errors) == len(paths) and paths[0].exists():
            raise errors[0]
