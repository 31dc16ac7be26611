"""Lets a test inspect the protocol state machine of a session, which belongs to the I/O thread."""

from __future__ import annotations

from loscar import Session
from loscar._sync.leader import Leader
from loscar._sync.model_sync import ModelSync
from loscar_core.worker.state_machine import WorkerStateMachine


def leader_of(session: Session | None) -> Leader:
    """Return the leader of a session in a single process."""
    assert session is not None
    leader = session._worker.group.view
    assert isinstance(leader, Leader)
    return leader


def engine_of(session: Session) -> WorkerStateMachine:
    """Return the state machine for the session's first server."""
    return leader_of(session).servers.primary_connection.engine


def merge_pending(sync: ModelSync) -> None:
    """Merge all queued updates into the model, even those that are not due yet."""
    sync.continue_merge()
    while sync.mailbox.updates:
        sync._merge_in_progress = sync._merge_next_update()
        sync.continue_merge()
