"""Writes the run's final model to a file, in the process of `loscar join -- COMMAND` that talks to the server.

The values come from the worker's replica, so the script may do anything to its module after the run.
"""

from __future__ import annotations

import tempfile
from contextlib import nullcontext, suppress
from pathlib import Path

from loscar._sync.server_group import ServerGroup
from loscar._torch.flat_model import FlatModel
from loscar_core.project.file_watcher import unwatched
from loscar_core.project.script_report import FinalModelRecord, Report
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.system.new_files import reserving_new_file
from loscar_proto.formats.model_file import save_model

DEFAULT_FILE_NAME = "loscar-model.safetensors"


class FinalModelWriter:
    """Writes the final model of one session.

    Args:
        path: The file to write or replace. If None, a new file is created in `directory`.
        directory: The working directory of `loscar join`.
        report, report_dir: The report that gets the result, and its directory.
    """

    def __init__(self, path: Path | None, directory: Path, report: Report, report_dir: Path) -> None:
        self._path = path
        self._directory = directory
        self._report = report
        self._report_dir = report_dir
        self._written: tuple[int, int] | None = None  # The file's inode and modification time after the last write.

    def write(self, servers: ServerGroup) -> None:
        """Write the model, unless an earlier call has done so and the script has left that file alone."""
        if servers.has_missed_final_model:
            return
        if self._written is not None and self._written == self._file_version():
            return
        final = servers.final_model()
        error = ""
        try:
            with unwatched():
                self._path = _save(servers.flat_model, final, self._path, self._directory)
        except OSError as first_error:
            error = f"{self._path or self._directory} cannot be written: {first_error.strerror or first_error}"
            self._path = None
            with (
                suppress(OSError),
                unwatched(),
            ):  # A temporary directory is a poor place for a model, but better than none.
                self._path = _save(servers.flat_model, final, None, Path(tempfile.gettempdir()))
        self._written = self._file_version()
        self._report.final_model = FinalModelRecord(
            path=str(self._path or ""),
            error=error,
            is_global=final is not None,
            is_complete=not servers.flat_model.layout.has_unsaved_state,
        )
        self._report.write(self._report_dir)

    def _file_version(self) -> tuple[int, int] | None:
        """Return a value that changes if the script replaces the file, or None if the file does not exist."""
        if self._path is None or not self._path.exists():
            return None
        status = self._path.stat()
        return status.st_ino, status.st_mtime_ns


def _save(model: FlatModel, final: tuple[Floats, Floats] | None, path: Path | None, directory: Path) -> Path:
    """Save `final`, or else the local model, to `path` or else a new file in `directory`. Return the file."""
    vector, buffers = final or (model.read_parameters(), model.read_buffers())
    with nullcontext(path) if path else reserving_new_file(directory / DEFAULT_FILE_NAME) as target:
        save_model(target, model.layout, vector, buffers, is_shared=True)
    return target
