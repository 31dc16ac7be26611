"""Saves and restores a worker's protocol state, so that a preempted worker can resume under its old identity.

A resumed worker keeps its name and worker ID, but gets a new incarnation. The process that saved the checkpoint, or
another one that was resumed from it, may have contributed since. The run's inclusion table reveals this, and
`reconcile` then discards the progress that may already have been sent. `loscar_proto.formats.checkpoint` serializes a
`SavedWorker`.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedMessageError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.model_layout import require_same_layout
from loscar_core.protocol.worker_identity import WORKER_ID_BYTES, worker_id_of
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.replica import WorkerReplica
from loscar_core.worker.state_machine import WorkerStateMachine


@dataclass(frozen=True, slots=True)
class SavedWorker:
    """The protocol state of one worker in a checkpoint.

    Attributes:
        state: State of the run, with the worker's replica.
        name: Name of the worker.
        worker_id: The ID that all processes of the worker share, 12 bytes.
        slot: The worker's index in the run.
        contribution_log: The worker's recent updates, and whether the global model includes them.
        bytes_up: Payload bytes sent so far.
        bytes_down: Payload bytes received so far.
        step_offset: The run's step count in the local model, minus the worker's own; None if it is unknown.
    """

    state: SavedState
    name: str
    worker_id: bytes
    slot: int
    contribution_log: ContributionLog
    bytes_up: int
    bytes_down: int
    step_offset: int | None


def export_worker(engine: WorkerStateMachine) -> SavedWorker:
    """Return the engine's state. It shares memory with the engine, so serialize it before using the engine again.

    Raises:
        ConfigError: If the worker has not joined a run yet.
    """
    if engine.run.config is None or not engine.run.initialized:
        raise ConfigError("a session's state can be saved only after it has joined a run")
    elapsed_s = max(0.0, engine.progress.elapsed_s)
    return SavedWorker(
        state=SavedState(
            engine.run.run_id, engine.progress.term, engine.run.config, engine.layout, engine.replica, None, elapsed_s
        ),
        name=engine.membership.name,
        worker_id=worker_id_of(engine.membership.incarnation),
        slot=engine.membership.slot,
        contribution_log=engine.contribution_log,
        bytes_up=engine.builder.bytes_up,
        bytes_down=engine.bytes_down,
        step_offset=engine.builder.run_steps.offset,
    )


def import_worker(engine: WorkerStateMachine, saved: SavedWorker) -> None:
    """Load a saved state into a new engine, which takes ownership of the state's arrays and tables.

    Raises:
        ModelMismatchError: If the state belongs to another model.
        RunMismatchError: If the state belongs to another run than the engine is set to join.
        MalformedMessageError: If the state is inconsistent.
    """
    state = saved.state
    require_same_layout(state.layout, engine.layout)
    if engine.run.run_id and engine.run.run_id != state.run_id:
        raise RunMismatchError(f"the saved state belongs to run {state.run_name}, not to the requested run")
    if len(saved.worker_id) != WORKER_ID_BYTES:
        raise MalformedMessageError(
            f"the saved worker ID must have {WORKER_ID_BYTES} bytes, got {len(saved.worker_id)}"
        )
    engine.replica = WorkerReplica.from_replica(state.replica)
    engine.contribution_log = saved.contribution_log
    engine.membership.resume(saved.name, saved.worker_id, saved.slot)
    engine.run.run_id = state.run_id
    engine.run.config = state.config
    engine.run.initialized = True
    engine.progress.term = state.term
    engine.progress.elapsed_s = state.elapsed_s
    engine.bytes_down = saved.bytes_down
    engine.builder.bytes_up = saved.bytes_up
    engine.builder.run_steps.offset = saved.step_offset
