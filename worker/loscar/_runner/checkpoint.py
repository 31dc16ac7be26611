"""Saves a worker's state in a file: the session's state, the optimizer and the position in the data."""

from __future__ import annotations

import logging
import time
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

import torch

from loscar._sync.observer import Observer
from loscar.session import Session
from loscar.tasks.partition import BatchIterator
from loscar_core.errors import ConfigError
from loscar_proto.system.atomic_files import open_atomic

log = logging.getLogger("loscar.worker")


class StatefulObserver(Observer, Protocol):
    """An observer whose books belong to the worker's state."""

    def export_state(self, session_state: Mapping[str, Any]) -> dict[str, Any]:
        """The books as of a session's `state_dict` that was just made."""


class WorkerCheckpointer:
    """Writes a worker's state at intervals, each time completely or not at all."""

    def __init__(
        self,
        path: Path | None,
        interval_s: float,
        session: Session,
        optimizer: torch.optim.Optimizer,
        batches: BatchIterator,
        audit_log: StatefulObserver | None = None,
    ) -> None:
        self._path = path
        self._every_s = interval_s
        self._session = session
        self._optimizer = optimizer
        self._batches = batches
        self._books = audit_log
        self._saved_at = time.monotonic()

    def save_if_due(self) -> None:
        if self._path is not None and time.monotonic() - self._saved_at >= self._every_s:
            self.save()

    def save(self) -> None:
        """Save now; call it only between two steps."""
        if self._path is None:
            return
        state = {
            "session": self._session.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "batches": self._batches.state_dict(),
        }
        if self._books is not None:
            state["books"] = self._books.export_state(state["session"])
        try:
            save_worker_checkpoint(self._path, state)
        except OSError as error:
            reason = error.strerror or error
            log.error("--checkpoint %s cannot be written: %s; what was saved before is untouched", self._path, reason)
        else:
            log.info("saved the worker's state in %s after %d steps", self._path, self._session.steps)
        self._saved_at = time.monotonic()


def save_worker_checkpoint(path: Path, state: dict[str, Any]) -> None:
    """Write a worker's state; whole or not at all. Raises OSError."""
    with open_atomic(path, mode=0o600) as file:  # for this user only: it has the secret that proves the worker's name
        try:
            torch.save(state, file)
        except RuntimeError as error:  # torch's own writer does not say why it cannot write: trying once more does
            file.write(bytes(1 << 20))
            file.flush()
            raise OSError(str(error)) from None


def load_worker_checkpoint(path: Path | None) -> dict[str, Any] | None:
    """A worker's state, or {"over": RUN} if that run has ended for it. Raises ConfigError for another file."""
    if path is None or not path.exists():
        return None
    try:
        with zipfile.ZipFile(path) as file:  # torch does not verify the checksums that it writes
            state: object = None if file.testzip() else torch.load(path, weights_only=True)
    except OSError as error:
        raise ConfigError(f"--checkpoint {path} cannot be read: {error.strerror or error}") from None
    except Exception:  # torch may raise any error for a foreign file
        state = None
    if isinstance(state, dict) and ({"session", "optimizer", "batches"} <= state.keys() or state.keys() == {"over"}):
        return state
    raise ConfigError(f"--checkpoint {path} is not a worker's state, or damaged: without it, a new worker joins")
