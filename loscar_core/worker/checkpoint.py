"""Saves and restores a worker's state, so that a pre-empted worker goes on under its old identity.

It keeps name and secret, but gets a new incarnation. The inclusion table of the run's present state decides which of
its contributions are in. The process that saved the state may have contributed more afterwards, and so may others that
were resumed from the same state. The table reveals that, and `settlement` drops progress that may have been sent.
`loscar_proto.formats.checkpoint` turns a saved worker into bytes.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import ConfigError, MalformedError, WrongRunError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.history import INCARNATION_BYTES, incarnation_of
from loscar_core.protocol.layout import require_same
from loscar_core.worker.anchor import Anchor
from loscar_core.worker.contribution_log import Ledger
from loscar_core.worker.machine import WorkerEngine


@dataclass(frozen=True, slots=True)
class SavedWorker:
    """One worker's state.

    Attributes:
        state: the run's state, with the worker's anchor.
        name, secret, slot: the worker's identity.
        ledger: its contributions.
        term_began_s: run time when this worker saw the term's first round.
        bytes_up, bytes_down: payload so far.
    """

    state: SavedState
    name: str
    secret: bytes
    slot: int
    ledger: Ledger
    term_began_s: float
    bytes_up: int
    bytes_down: int


def export_worker(engine: WorkerEngine) -> SavedWorker:
    """The engine's state. It shares arrays and tables with the engine, so encode it before the engine goes on.

    Raises:
        ConfigError: the worker has not joined yet.
    """
    if engine.config is None or not engine.initialised:
        raise ConfigError("a session's state can be saved once it has joined")
    elapsed_s = max(0.0, engine.elapsed_s)
    return SavedWorker(
        SavedState(engine.run_id, engine.term, engine.config, engine.layout, engine.anchor, None, elapsed_s),
        engine.name,
        engine.secret,
        engine.slot,
        engine.ledger,
        engine.term_began_s,
        engine.bytes_up,
        engine.bytes_down,
    )


def import_worker(engine: WorkerEngine, saved: SavedWorker) -> None:
    """Load a saved state into a new engine, which has a new incarnation, and keeps the state's arrays and tables.

    Raises:
        WrongModelError, WrongRunError: the state is of another model, or of another run than the engine has to join.
        MalformedError: the state is inconsistent.
    """
    state, ledger = saved.state, saved.ledger
    require_same(state.layout, engine.layout)
    if engine.run_id and engine.run_id != state.run_id:
        raise WrongRunError(f"the saved state is of run {state.run_name}, not of the one that is asked for")
    if len(saved.secret) != INCARNATION_BYTES:
        raise MalformedError(f"a worker's secret of {len(saved.secret)} bytes")
    if any(early.values.size not in (0, state.replica.vector.size) for early in ledger.early.values()):
        raise MalformedError("sums of contributions that are of another size than the model")
    engine.name, engine.secret, engine.slot = saved.name, saved.secret, saved.slot
    engine.incarnation = incarnation_of(saved.secret, engine.incarnation[-4:])
    engine.former_at_work = engine.initialised = True
    engine.run_id, engine.term, engine.config = state.run_id, state.term, state.config
    engine.elapsed_s, engine.term_began_s = state.elapsed_s, saved.term_began_s
    engine.anchor, engine.ledger = Anchor.of(state.replica), ledger
    engine.bytes_up, engine.bytes_down = saved.bytes_up, saved.bytes_down
