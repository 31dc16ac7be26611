"""Tells the user of `loscar join -- COMMAND` where the run's final model is, after the command has ended."""

from __future__ import annotations

import logging
from pathlib import Path

from loscar._attach.script_report import FinalModelRecord
from loscar_core.errors import ConfigError, ResourceError
from loscar_proto.system.atomic_files import check_writable, explain_write_error

log = logging.getLogger("loscar")


def resolve_model_path(path: Path | None) -> str | None:
    """Return `--save-model` as an absolute path, because the script may change its directory, and create its parents.

    Raises:
        ConfigError: If the file cannot be written, so that this is known before training starts.
    """
    if path is None:
        return None
    with explain_write_error(f"--save-model {path}", ConfigError):
        path.parent.mkdir(parents=True, exist_ok=True)
    check_writable("--save-model", path)
    return str(path.absolute())


def log_final_model(record: FinalModelRecord | None, *, succeeded: bool) -> None:
    """Name the file with the run's final model. `succeeded` is whether the command has exited with the status 0.

    Raises:
        ResourceError: If the final model could not be written to any file.
    """
    if record is None:
        if succeeded:
            log.warning("the run's final model did not reach this machine; download it with `loscar fetch`")
        return
    if not record.path:
        raise ResourceError(f"the final model was not saved: {record.error}").with_hint(
            "download it with `loscar fetch` while the server is still running"
        )
    if record.error:
        log.error("%s", record.error)
    log.info(
        "%s final model is in %s%s",
        "the run's" if record.is_global else "this worker's",
        record.path,
        "" if record.is_complete else " (without frozen tensors or extra state: load it with strict=False)",
    )
