"""Checks the files of an unfinished run, so that a command which cannot continue it changes nothing."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from loscar_cli.options import explicit_options, read_run_config
from loscar_cli.run_dir.reader import read_statuses, read_summary
from loscar_cli.run_dir.training_records import require_trainings
from loscar_core.project.trainings import SCRIPT_PENDING_FILE, find_latest_training
from loscar_core.protocol.config import RunConfig
from loscar_proto.formats.worker_state import require_intact_states
from loscar_server.checkpoint import load_newest_checkpoint
from loscar_server.resume import require_same_options


def require_usable_files(run_dir: Path) -> None:
    """Raise UnreadableFileError if a file that a run needs is damaged, or from a newer release."""
    latest = find_latest_training(run_dir)
    require_trainings(run_dir)
    read_statuses(latest)
    read_summary(latest)
    for directory in filter(Path.is_dir, [latest / "checkpoints", *latest.glob("checkpoints-[0-9]*")]):
        load_newest_checkpoint(directory)
    require_intact_states(run_dir)


def read_saved_config(directory: Path | None) -> RunConfig | None:
    """Return the configuration in a directory's newest checkpoint, if it has any. Raises UnreadableFileError."""
    newest = load_newest_checkpoint(directory) if directory is not None and directory.is_dir() else None
    return None if newest is None else newest.state.config


def read_saved_step(directory: Path) -> int | None:
    """Return the run's step in a directory's newest checkpoint, if it has any. Raises UnreadableFileError."""
    newest = load_newest_checkpoint(directory)
    return None if newest is None else newest.state.replica.steps


def lacks_only_results(run_dir: Path) -> bool:
    """Return whether a split run and its script have ended, but the server could not write the model or the summary."""
    directory = find_latest_training(run_dir) / "checkpoints"
    if (run_dir / SCRIPT_PENDING_FILE).exists() or not directory.is_dir():
        return False
    newest = load_newest_checkpoint(directory)
    return newest is not None and newest.state.config.split_work and bool(newest.state.finish_reason)


def require_applicable_options(args: Namespace, saved: RunConfig | None) -> None:
    """Raise ConfigError if an option differs from a run's saved configuration, of which only the limits may change."""
    if saved is not None:
        config = read_run_config(args)
        require_same_options(config, explicit_options(RunConfig, args), saved.with_server_overrides(config))
