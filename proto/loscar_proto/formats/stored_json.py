"""Reads the JSON files that LOSCAR keeps between commands."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

import msgspec

from loscar_core.errors import UnreadableFileError

T = TypeVar("T")


def read_stored_json(path: Path, structure: type[T]) -> T | None:
    """Return the contents of a file, or None if it does not exist.

    Raises:
        UnreadableFileError: If the file cannot be read, or does not have this structure.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=structure)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise UnreadableFileError(f"{path} cannot be read: {error.strerror}") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UnreadableFileError(f"{path} is damaged, or from a newer release: {error}") from None
