"""Chooses the state from which a server starts: a new run, the newest checkpoint, or a rollback."""

from __future__ import annotations

import logging

from loscar_core.errors import ConfigError, ResourceError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import run_id_from_name
from loscar_server.checkpoint import CheckpointStore
from loscar_server.config import ServerOptions

log = logging.getLogger("loscar.server")


def load_start_state(store: CheckpointStore | None, options: ServerOptions) -> tuple[str, SavedState | None]:
    """Load the checkpoint that `--resume` selects, and roll back or extend the run if requested.

    Returns:
        The run's name, which is empty if it has only an ID, and the checkpoint to resume from, or None.

    Raises:
        ConfigError: The directory has checkpoints but `--resume` is missing, no usable checkpoint was found, or the
            options conflict with the run's.
        RunMismatchError: The checkpoint belongs to another run.
        ResourceError: The checkpoint for a rollback or extension cannot be written.
    """
    run_name = options.run_name
    if store is None:
        return run_name or "", None
    num_checkpoints = len(store.list_paths())
    if not options.resume:
        if num_checkpoints:
            raise ConfigError(
                f"{store.directory} holds checkpoints of a run: continue it with --resume, or choose another directory"
            )
        return run_name or "", None

    saved: SavedState | None
    if isinstance(options.resume, str):
        saved = store.load_selected(options.resume)
        if run_name is None:
            run_name = store.run_name  # A checkpoint of another run must not replace this directory's run.
    else:
        saved = store.load_newest()
    if saved is None:
        if num_checkpoints and run_name is None:
            # A new run would have another ID, so it could not recover the state that the old run's workers hold.
            raise ConfigError(
                f"none of the {num_checkpoints} checkpoints in {store.directory} is intact: give --run-name to recover "
                "the run from its workers, or choose another directory to start a new run"
            )
        log.info("no checkpoint to resume from in %s", store.directory)
        return run_name or store.run_name or "", None  # The run's workers may still hold its state.

    if run_name is not None and saved.run_id != run_id_from_name(run_name):
        raise RunMismatchError(f"the checkpoint belongs to run {saved.run_name}, not {run_name}").with_hint(
            "a new run needs its own directory; to continue the existing run, give its --run-name"
        )
    options.config.check_can_resume(saved.config)  # Before a rollback or an extension changes the directory.
    restarted = _restart_if_requested(store, saved, options)
    if restarted is not None:
        saved = restarted
    elif saved.finish_reason:
        log.log(
            logging.INFO if options.limits.main_worker else logging.WARNING,  # That worker returns for the model.
            "the run finished at round %d after %.0f s and %d steps (%s), so this server only serves its model. "
            "To continue it, raise %s; to start a new run from it, use --init-from",
            saved.replica.position.round,
            saved.elapsed_s,
            saved.replica.steps,
            saved.finish_reason,
            "--steps" if saved.config.split_work else "--rounds, --duration or --max-steps",
        )
    log.info("resuming run %s from its checkpoint at round %d", saved.run_name, saved.replica.position.round)
    return run_name or saved.config.name, saved


def _restart_if_requested(store: CheckpointStore, saved: SavedState, options: ServerOptions) -> SavedState | None:
    """If the user asked to roll back the run or to train a finished run further, restart it from `saved`.

    Returns:
        The state that was written as the newest checkpoint and overrides the workers' models, or None without such a
            request.
    """
    round_ = saved.replica.position.round
    if isinstance(options.resume, str):
        log.warning(
            "rolling the run back to round %d; after a later restart, use --resume without a checkpoint", round_
        )
    elif store.was_newest_deleted:
        log.warning("rolling the run back to round %d, since the newer checkpoints were deleted", round_)
    elif saved.is_continued_by_higher_limit(options.config):
        log.warning("extending the finished run from round %d", round_)
    else:
        return None
    try:
        return store.roll_back_to(saved)
    except OSError as error:
        raise ResourceError(f"checkpoints in {store.directory}: {error.strerror or error}") from None
