"""The version of everything that LOSCAR stores. A host's agent runs this module, so it needs only Python itself."""

from __future__ import annotations

import os
from pathlib import Path

FORMAT_VERSION = 8
"""Any change to a stored structure increments this. tests/stored_runs/README.md lists the further steps."""

FORMAT_FILE = ".loscar-format"
"""The file that has a directory's version. Directories of the formats before 4 lack it."""


def describe_newer_format(version: int) -> str:
    return f"it has format {version} from a newer release of LOSCAR, and this release reads up to {FORMAT_VERSION}"


def find_format_problem(directory: Path) -> str | None:
    """Return why this release must not use a directory, or None if it may. The directory need not exist."""
    file = directory / FORMAT_FILE
    try:
        version = int(file.read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        return f"{file} cannot be read: {error.strerror}"
    except ValueError:
        return f"{file} is damaged: it must hold the number of the directory's format"
    return f"{directory} cannot be used: {describe_newer_format(version)}" if version > FORMAT_VERSION else None


def record_format(directory: Path) -> None:
    """Mark a new or migrated directory with the current version. Raises OSError."""
    file, content = directory / FORMAT_FILE, f"{FORMAT_VERSION}\n".encode()
    if not file.exists() or file.read_bytes() != content:
        replace_synced(file, content)


def replace_synced(path: Path, content: bytes) -> None:
    """Replace a small private file atomically, even in a power failure or beside another writer. Raises OSError."""
    partial = path.with_name(f".loscar-{os.urandom(8).hex()}.part")
    try:
        with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
