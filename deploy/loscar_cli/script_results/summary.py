"""Tells the user of `loscar worker -- COMMAND` where the run's final model is, after the command has ended."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from loscar._attach.script_report import FinalModelRecord, ScriptReport
from loscar_cli.script_results.checkpoint_reader import read_tensors
from loscar_cli.script_results.saved_file_check import find_differing_file
from loscar_core.errors import ConfigError, ResourceError
from loscar_proto.formats.model_file import read_end_marker

log = logging.getLogger("loscar")


def resolve_model_path(path: Path | None) -> str | None:
    """Return `--save-model` as an absolute path, because the script may change its directory, and create its parents.

    Raises:
        ConfigError: If the file cannot be written, so that this is known before training starts.
    """
    if path is None:
        return None
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--save-model {path} cannot be written: {error.strerror}") from None
    if path.is_dir():
        raise ConfigError(f"--save-model {path} cannot be written: it is a directory")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ConfigError(f"--save-model {path} cannot be written: Permission denied")
    return str(path.absolute())


def log_final_model(report: ScriptReport, *, succeeded: bool) -> None:
    """Warn if the script saved other weights than the run's final model, and then name the file with that model.

    Args:
        report: The records of the script's processes.
        succeeded: Whether the command has exited with the status 0.

    Raises:
        ResourceError: If the final model could not be written to any file.
    """
    record = report.read_final_model()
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
    if record.is_global:
        _warn_about_other_weights(record, report.read_written_files())
    log.info(
        "%s final model is in %s%s",
        "the run's" if record.is_global else "this worker's",
        record.path,
        "" if record.is_complete else " (without frozen tensors: load it with strict=False)",
    )


def _warn_about_other_weights(record: FinalModelRecord, written_files: list[Path]) -> None:
    tensors = read_tensors(Path(record.path))
    parameters = {name: tensors[name] for name in record.parameters if name in tensors}
    # Only LOSCAR writes an end marker, so such a file is this worker's or that of another worker on this host.
    script_files = [path for path in written_files if path.is_file() and not read_end_marker(path)]
    differing = find_differing_file(parameters, script_files)
    if differing is not None:
        log.warning(
            "the script did not save the run's final model: the weights in %s differ from it by %.2g%%. They may be "
            "this worker's local model, a moving average (EMA) or an earlier checkpoint",
            differing.path,
            100 * differing.distance,
        )
