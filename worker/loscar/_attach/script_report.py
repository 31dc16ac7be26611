"""The files through which the processes of `loscar worker -- COMMAND` tell it what they have saved. Needs no torch."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from loscar_proto.system.atomic_files import write_json


@dataclass(frozen=True)
class FinalModelRecord:
    """The result of writing the run's final model.

    Attributes:
        path: The file that holds the model, or an empty string if no file could be written.
        error: Why the intended file could not be written, or an empty string.
        parameters: Names of the trained parameters in the file.
        is_global: Whether this is the global model. With `--final-round none`, it is the worker's local model.
        is_complete: Whether the file has the entire `state_dict`. Large frozen tensors are left out.
    """

    path: str
    error: str
    parameters: list[str]
    is_global: bool
    is_complete: bool


class ScriptReport:
    """A directory that the script's processes write to, and that `loscar worker` reads after they have ended."""

    def __init__(self, directory: Path) -> None:
        self._final_model = directory / "final-model.json"
        self._written_files = directory / "written-files"

    def set_final_model(self, record: FinalModelRecord) -> None:
        with suppress(OSError):  # A full disk must not fail the script.
            write_json(self._final_model, asdict(record))

    def read_final_model(self) -> FinalModelRecord | None:
        """Return the record of the final model, or None if no process has received that model."""
        if not self._final_model.exists():
            return None
        return FinalModelRecord(**json.loads(self._final_model.read_bytes()))

    def add_written_file(self, path: str) -> None:
        """Record that the script writes the file with this absolute path. Several processes may call this at once."""
        if not path.startswith(str(self._written_files.parent)):
            with suppress(OSError), self._written_files.open("ab") as file:
                file.write(os.fsencode(path) + b"\0")

    def read_written_files(self) -> list[Path]:
        """Return the recorded files that still exist, ordered by the time of their last change."""
        if not self._written_files.exists():
            return []
        changed_ns = {}
        for name in self._written_files.read_bytes().split(b"\0")[:-1]:
            path = Path(os.fsdecode(name))
            with suppress(OSError):
                changed_ns[path] = path.stat().st_mtime_ns
        return sorted(changed_ns, key=changed_ns.__getitem__)
