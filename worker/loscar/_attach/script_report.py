"""The file through which a process of `loscar join -- COMMAND` reports where the final model is. Needs no torch."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from loscar_proto.system.atomic_files import write_json

_FILE_NAME = "final-model.json"


@dataclass(frozen=True)
class FinalModelRecord:
    """The result of writing the run's final model.

    Attributes:
        path: The file that holds the model, or an empty string if no file could be written.
        error: Why the intended file could not be written, or an empty string.
        is_global: Whether this is the global model. With `--final-round none`, it is the worker's local model.
        is_complete: Whether the file has the entire `state_dict`. Large frozen tensors and extra state are left out.
    """

    path: str
    error: str
    is_global: bool
    is_complete: bool

    def write(self, directory: Path) -> None:
        with suppress(OSError):  # A full disk must not fail the script.
            write_json(directory / _FILE_NAME, asdict(self))

    @classmethod
    def read(cls, directory: Path) -> FinalModelRecord | None:
        """Return the record in `directory`, or None if no process has received the final model."""
        file = directory / _FILE_NAME
        return cls(**json.loads(file.read_bytes())) if file.exists() else None
