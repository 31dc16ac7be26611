"""Chooses the state from which a server starts: a new run, or the newest checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Collection
from pathlib import Path

from loscar_core.errors import ConfigError, RunMismatchError
from loscar_core.methods import METHODS
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig, run_id_from_name
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.server.status import config_to_dict
from loscar_server.checkpoint import CheckpointStore
from loscar_server.config import ServerOptions
from loscar_server.initial_model import open_initial_model

log = logging.getLogger("loscar.server")


def load_start_state(store: CheckpointStore | None, options: ServerOptions) -> tuple[str, SavedState | None]:
    """Load the newest checkpoint if the options ask to resume.

    Returns:
        The run's name, which is empty if it has only an ID, and the checkpoint to resume from, or None.

    Raises:
        ConfigError: The directory has checkpoints but `--resume` is missing, `--init-from` names a checkpoint of
            the run that would be resumed, that run's method is unknown, or an option differs from its configuration.
        UnreadableFileError: The run cannot continue from its checkpoints.
        RunMismatchError: The checkpoint belongs to another run.
    """
    run_name = options.run_name
    if store is None:
        return run_name or "", None
    if not options.resume:
        if store.list_paths():
            raise ConfigError(
                f"{store.directory} holds checkpoints of a run: continue it with --resume, or choose another directory"
            )
        return run_name or "", None

    saved = store.load_newest()
    if saved is None:
        log.info("no checkpoint to resume from in %s", store.directory)
        return run_name or store.run_name or "", None  # The run's workers may still hold its state.

    if run_name is not None and saved.run_id != run_id_from_name(run_name):
        raise RunMismatchError(f"the checkpoint belongs to run {saved.run_name}, not {run_name}").with_hint(
            "a new run needs its own directory; to continue the existing run, give its --run-name"
        )
    if options.init_from is not None and _is_checkpoint_of(options.init_from, saved):
        raise ConfigError(
            f"--init-from starts a new run, but {store.directory} holds the run of that checkpoint"
        ).with_hint("choose another --checkpoint-dir for the new run, or omit --init-from to continue the old one")
    method = TrainingPolicy.for_run(saved.config).method
    if not (saved.finish_reason or ":" in method or method in METHODS):
        raise ConfigError(f"the run in {store.directory} uses the method {method}, which this release lacks").with_hint(
            f"start a new run from its model with --init-from {store.list_paths()[0]}"
        )
    options.config.check_can_resume(saved.config)
    continued = saved.config if saved.finish_reason else saved.config.with_server_overrides(options.config)
    require_same_options(options.config, options.explicit_options, continued)
    if saved.finish_reason:
        log.log(
            logging.INFO if options.limits.main_worker else logging.WARNING,  # That worker returns for the model.
            "the run finished at round %d after %.0f s and %d steps (%s), so this server only serves its model. "
            "To train it further, start a new run with --init-from %s",
            saved.replica.position.round,
            saved.elapsed_s,
            saved.replica.steps,
            saved.finish_reason,
            store.list_paths()[0],
        )
    log.info("resuming run %s from its checkpoint at round %d", saved.run_name, saved.replica.position.round)
    return run_name or saved.config.name, saved


def require_same_options(config: RunConfig, names: Collection[str], run_config: RunConfig) -> None:
    """Raise ConfigError if one of the options `names` would have no effect on the run that is continued."""
    given, actual = config_to_dict(config), config_to_dict(run_config)
    del given["split_work"]  # The first worker may have ruled it out, which has a warning of its own.
    conflicts = ", ".join(
        f"--{name.replace('_', '-')} {value} (the run has {actual[name]})"
        for name, value in given.items()
        if name in names and value is not False and value != actual[name]  # An omitted flag asks for nothing.
    )
    if conflicts:
        raise ConfigError(f"a run keeps its configuration, so it cannot continue with {conflicts}").with_hint(
            "give the run's values, or start a new run from its newest checkpoint with --init-from"
        )


def _is_checkpoint_of(path: Path, saved: SavedState) -> bool:
    # The file of a run's initial model may be gone by the time that run is resumed.
    return path.is_file() and open_initial_model(path).start_id == saved.config.start_id
