"""Saves and restores a worker's state, so that a pre-empted worker goes on under its old identity.

It keeps name and secret, but gets a new incarnation. The inclusion table of the run's present state decides which of
its contributions are in. The process that saved the state may have contributed more afterwards, and so may others that
were resumed from the same state. The table reveals that, and `settlement` drops progress that may have been sent.
`loscar_proto.formats.checkpoint` turns a saved worker into bytes.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedMessageError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.identity import INCARNATION_BYTES, make_incarnation
from loscar_core.protocol.layout import require_same_layout
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.contribution_log import ContributionLog
from loscar_core.worker.machine import WorkerEngine


@dataclass(frozen=True, slots=True)
class SavedWorker:
    """One worker's state.

    Attributes:
        state: the run's state, with the worker's anchor.
        name, secret, slot: the worker's identity.
        contribution_log: its contributions.
        term_start_s: run time when this worker saw the term's first round.
        bytes_up, bytes_down: payload so far.
    """

    state: SavedState
    name: str
    secret: bytes
    slot: int
    contribution_log: ContributionLog
    term_start_s: float
    bytes_up: int
    bytes_down: int


def export_worker(engine: WorkerEngine) -> SavedWorker:
    """The engine's state. It shares arrays and tables with the engine, so encode it before the engine goes on.

    Raises:
        ConfigError: the worker has not joined yet.
    """
    if engine.config is None or not engine.initialized:
        raise ConfigError("a session's state can be saved once it has joined")
    elapsed_s = max(0.0, engine.elapsed_s)
    return SavedWorker(
        SavedState(engine.run_id, engine.term, engine.config, engine.layout, engine.anchor, None, elapsed_s),
        engine.name,
        engine.secret,
        engine.slot,
        engine.contribution_log,
        engine.term_start_s,
        engine.bytes_up,
        engine.bytes_down,
    )


def import_worker(engine: WorkerEngine, saved: SavedWorker) -> None:
    """Load a saved state into a new engine, which has a new incarnation, and keeps the state's arrays and tables.

    Raises:
        ModelMismatchError, RunMismatchError: the state is of another model, or of another run than the engine has to join.
        MalformedMessageError: the state is inconsistent.
    """
    state, ledger = saved.state, saved.contribution_log
    require_same_layout(state.layout, engine.layout)
    if engine.run_id and engine.run_id != state.run_id:
        raise RunMismatchError(f"the saved state is of run {state.run_name}, not of the one that is asked for")
    if len(saved.secret) != INCARNATION_BYTES:
        raise MalformedMessageError(f"a worker's secret of {len(saved.secret)} bytes")
    if any(early.values.size not in (0, state.replica.vector.size) for early in ledger.unconfirmed_sums.values()):
        raise MalformedMessageError("sums of contributions that are of another size than the model")
    engine.name, engine.secret, engine.slot = saved.name, saved.secret, saved.slot
    engine.incarnation = make_incarnation(saved.secret, engine.incarnation[-4:])
    engine.predecessor_may_be_active = engine.initialized = True
    engine.run_id, engine.term, engine.config = state.run_id, state.term, state.config
    engine.elapsed_s, engine.term_start_s = state.elapsed_s, saved.term_start_s
    engine.anchor, engine.contribution_log = Anchor.from_replica(state.replica), ledger
    engine.bytes_up, engine.bytes_down = saved.bytes_up, saved.bytes_down
