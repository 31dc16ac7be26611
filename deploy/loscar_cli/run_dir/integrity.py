"""Checks the files of an unfinished run, so that a command which cannot continue it changes nothing."""

from __future__ import annotations

from pathlib import Path

from loscar_cli.run_dir.reader import load_options, read_statuses, read_summary
from loscar_proto.formats.worker_state import require_intact_states
from loscar_proto.migration.directories import migrate_directory
from loscar_server.checkpoint import load_newest_checkpoint


def open_unfinished_run(run_dir: Path) -> None:
    """Migrate a run's directory if the run can continue from it.

    Raises:
        UnreadableFileError: If a file that the run needs is damaged, or from a newer release.
        ConfigError: If the directory cannot be migrated.
    """
    if (run_dir / "config.toml").exists():
        load_options(run_dir)
    read_statuses(run_dir)
    read_summary(run_dir)
    for directory in filter(Path.is_dir, [run_dir / "checkpoints", *run_dir.glob("checkpoints-[1-9]")]):
        load_newest_checkpoint(directory)
    require_intact_states(run_dir)
    migrate_directory(run_dir)
