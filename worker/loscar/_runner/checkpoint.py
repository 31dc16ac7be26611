"""Saves a worker's state in a file: the session's state, the optimizer and the position in the data."""

from __future__ import annotations

import logging
import time
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from loscar.session import Session
from loscar.tasks.partition import BatchIterator
from loscar_core.errors import ConfigError
from loscar_proto.system.atomic_files import open_atomic

log = logging.getLogger("loscar.worker")


@dataclass
class WorkerCheckpointer:
    """Periodically writes a worker's checkpoint to `path`, atomically. Does nothing if `path` is None."""

    path: Path | None
    interval_s: float
    session: Session
    optimizer: torch.optim.Optimizer
    batches: BatchIterator
    _saved_at: float = field(default_factory=time.monotonic, init=False)

    def save_if_due(self) -> None:
        if self.path is not None and time.monotonic() - self._saved_at >= self.interval_s:
            self.save()

    def save(self) -> None:
        """Write a checkpoint now, and log an error if that fails. Call this only between two steps."""
        if self.path is None:
            return
        state = {
            "optimizer": self.optimizer.state_dict(),
            "has_mixvr_state": self.session.layout.has_mixvr_state,
            "batches": self.batches.state_dict(),
        }
        try:
            save_worker_checkpoint(self.path, state)
        except OSError as error:
            reason = error.strerror or error
            log.error("--checkpoint %s cannot be written: %s; the previous checkpoint is unchanged", self.path, reason)
        else:
            log.info("saved the worker's state in %s after %d steps", self.path, self.session.steps)
        self._saved_at = time.monotonic()


def save_worker_checkpoint(path: Path, state: dict[str, Any]) -> None:
    """Write a worker's state atomically. Raises OSError if that fails."""
    with open_atomic(path, mode=0o600) as file:  # Private, because it contains the model.
        try:
            torch.save(state, file)
        except RuntimeError as error:  # PyTorch hides the cause of a failed write, so write again to get it.
            file.write(bytes(1 << 20))
            file.flush()
            raise OSError(str(error)) from None


def load_worker_checkpoint(path: Path | None) -> dict[str, Any] | None:
    """Read a worker's checkpoint.

    Returns:
        The saved state; `{"end_marker": ...}` if the worker's run has finished; or None if there is no file.

    Raises:
        ConfigError: If the file is unreadable, damaged or not a worker checkpoint.
    """
    if path is None or not path.exists():
        return None
    try:
        with zipfile.ZipFile(path) as file:  # torch does not verify the checksums that it writes
            state: object = None if file.testzip() else torch.load(path, weights_only=True)
    except OSError as error:
        raise ConfigError(f"--checkpoint {path} cannot be read: {error.strerror or error}") from None
    except Exception:  # torch may raise any error for a foreign file
        state = None
    if isinstance(state, dict):
        is_resumable = {"session", "optimizer", "batches"} <= state.keys()
        if is_resumable or state.keys() == {"end_marker"}:
            return state
    raise ConfigError(f"--checkpoint {path} is damaged or not a worker's state; remove it to join as a new worker")
