"""Checks the files of an unfinished run, so that a command which cannot continue it changes nothing."""

from __future__ import annotations

from pathlib import Path

from loscar_cli.run_dir.reader import read_statuses, read_summary
from loscar_proto.formats.worker_state import require_intact_states
from loscar_server.checkpoint import load_newest_checkpoint


def require_usable_files(run_dir: Path) -> None:
    """Raise UnreadableFileError if a file that a run needs is damaged, or from a newer release."""
    read_statuses(run_dir)
    read_summary(run_dir)
    for directory in filter(Path.is_dir, [run_dir / "checkpoints", *run_dir.glob("checkpoints-[0-9]*")]):
        load_newest_checkpoint(directory)
    require_intact_states(run_dir)
