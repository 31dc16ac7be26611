"""Migrates a project's directory on a host. The host's agent runs this module, so it needs only Python itself."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from loscar_proto.formats.version import record_format, replace_synced


def migrate_workspace(root: Path) -> None:
    """Bring a workspace of a known format up to date. The commands of its jobs migrate the runs in it.

    Raises:
        OSError: If a file cannot be written.
    """
    # Format 2 records only the directory of the latest run, and treats all originals as copies.
    last_run, last_launch = root / "last-run.json", root / "last-launch.json"
    if last_run.exists() and not last_launch.exists():
        if (root / "originals.json").exists():
            replace_synced(root / "copies.json", (root / "originals.json").read_bytes())
        with suppress(ValueError):  # Without this record, the next launch only copies more files.
            launch = {"run_dir": json.loads(last_run.read_bytes()), "launched_ns": last_run.stat().st_mtime_ns}
            replace_synced(last_launch, json.dumps(launch).encode())
    record_format(root)


def migrate_manifest(root: Path) -> None:
    """Merge the files that have the manifest's parts up to format 6. Raises OSError.

    This happens only when a launch needs the manifest, because a command or a job of an earlier release may still be
    using these files.
    """
    files = [file for name in ("originals", "copies", "baseline") if (file := root / f"{name}.json").exists()]
    parts = {file.stem: _read(file) for file in files}
    if "copies" in parts:
        parts["copies"] = {path: [stamp] for path, stamp in parts["copies"].items()}
    if parts:
        present = {name: part for name, part in _read(root / "manifest.json").items() if part is not None}
        replace_synced(root / "manifest.json", json.dumps(parts | present).encode())
    for file in files:
        file.unlink(missing_ok=True)


def _read(file: Path) -> Any:
    try:
        return json.loads(file.read_bytes() or "{}") if file.exists() else {}
    except ValueError as error:
        raise OSError(f"{file} is damaged: {error}") from None
