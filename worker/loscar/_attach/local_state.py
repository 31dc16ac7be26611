"""What a machine keeps on its own disk so that a restarted script continues as if it had not stopped.

The server's checkpoint has the model. This directory has the optimizers' states, a trainer's best result, and the steps
at which the script saved its own checkpoints. It is removed when the run finishes. The training thread owns it.
"""

from __future__ import annotations

import logging
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch.optim import Optimizer

from loscar._attach.batch_fingerprint import digest_weights
from loscar._attach.model_discovery import has_stepped
from loscar._attach.script_report import STATE_DIR_ENV_VAR
from loscar._torch.private_api import pytree
from loscar.session import Session
from loscar_proto.rpc.address import LAUNCH_DIR
from loscar_proto.system.atomic_files import open_atomic

log = logging.getLogger("loscar.worker")

MIN_SAVE_INTERVAL_S, MAX_SAVING_FRACTION = 5.0, 0.005
EXPECTED_PARAMETERS_PER_S = 25e6
"""The speed of saving until it is measured: Adam's two moments at 200 MB/s."""

SCHEDULED_OPTIONS = "lr", "betas", "momentum", "weight_decay"
"""Options that the script controls. Optimizers such as Prodigy keep their own state in the others."""


def state_root() -> Path:
    return Path(os.environ.get(STATE_DIR_ENV_VAR) or LAUNCH_DIR).absolute()


def find_saved_position(optimizer: Optimizer) -> str | None:
    """Return what `LocalState.record_position` has recorded for the current weights, if the script has loaded them."""
    if not any(state_root().glob("state-*/weights-*")):
        return None
    files = state_root().glob(f"state-*/weights-{digest_weights(optimizer)}")
    return next((file.read_text(encoding="ascii") for file in files), None)


class LocalState:
    """The files of one worker in one run. A failure to read or write them only causes a warning.

    Attributes:
        created_at: The `time.time()` at which the run first had a worker in this directory, or None if that is now.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._directory = state_root() / f"state-{session.status.end_marker}"
        self._indices: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._num_optimizers = 0
        self._has_warned = False
        self._schedule_save(session.layout.num_parameters / EXPECTED_PARAMETERS_PER_S)
        marker = self._directory / ".gitignore"
        self.created_at = marker.stat().st_mtime if marker.exists() else None
        if self.created_at is None:
            with suppress(OSError):
                self._directory.mkdir(parents=True, exist_ok=True)
                marker.write_text("*\n", encoding="ascii")

    def _path(self, kind: str) -> Path:
        return self._directory / f"{kind}-{quote(self._session.name, safe='')}.pt"

    def save(self, kind: str, value: object) -> None:
        try:
            value = pytree.tree_map_only(np.generic, np.generic.item, value)  # `weights_only` rejects NumPy's numbers.
            with open_atomic(self._path(kind)) as file:
                torch.serialization.save(value, file)  # `torch.save` would count as a checkpoint of the script.
        except Exception as error:
            if not self._has_warned:
                log.warning("cannot save %s (%s); set %s to change its directory", kind, error, STATE_DIR_ENV_VAR)
            self._has_warned = True

    def load(self, kind: str, *, from_any_worker: bool = False) -> Any:
        """Return the saved value, or None. A worker may have another name than before its restart."""
        others = self._directory.glob(f"{kind}-*.pt") if from_any_worker else ()
        for path in filter(Path.exists, [self._path(kind), *others]):
            try:
                return torch.load(path, map_location="cpu", weights_only=True)
            except Exception as error:
                log.warning("cannot load %s (%s), so that state starts afresh", path, type(error).__name__)
        return None

    def record_position(self, optimizer: Optimizer, position: str) -> None:
        with suppress(OSError):
            (self._directory / f"weights-{digest_weights(optimizer)}").write_text(position, encoding="ascii")

    def register(self, optimizer: Optimizer) -> str:
        """Return a name for `optimizer` that it has after a restart too, if all steps pass it to this method."""
        if optimizer not in self._indices:
            self._indices[optimizer] = self._num_optimizers = self._num_optimizers + 1
        return f"{type(optimizer).__name__}{self._indices[optimizer]}"

    def _schedule_save(self, duration_s: float) -> None:
        interval_s = max(MIN_SAVE_INTERVAL_S, duration_s / MAX_SAVING_FRACTION, self._session.status.elapsed_s / 50)
        self.save_due_s = time.perf_counter() + interval_s

    def save_optimizers(self, step: int) -> None:
        started_s = time.perf_counter()
        for optimizer in filter(has_stepped, self._indices):
            self.save(self.register(optimizer), (step, optimizer.state_dict()))
        self._schedule_save(time.perf_counter() - started_s)

    def restore_optimizer(self, optimizer: Optimizer, step: int) -> None:
        """Load the saved state before the first update, unless the script has loaded one or it is far too old."""
        saved = None if has_stepped(optimizer) else self.load(self.register(optimizer), from_any_worker=True)
        if saved is None or 2 * saved[0] < step:
            return
        saved_step, state = saved
        groups = optimizer.param_groups
        for group, saved_group in zip(groups, state["param_groups"], strict=False):
            saved_group |= {name: group[name] for name in SCHEDULED_OPTIONS if name in group}
        optimizer.load_state_dict(state)
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = groups  # The script or a wrapper may hold these dictionaries.
        model = self._session.internals.flat_model
        model.shadow_weights.match_memory_order(optimizer)
        if saved_step != step:  # The optimizer's own copy of the weights would take the model back.
            model.shadow_weights.find_shadow_weights(model.storages, wait=True)
            model.shadow_weights.reset_to_model(model.storages)
        log.info("continuing at step %d with the optimizer's state of step %d", step, saved_step)

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        with suppress(OSError):
            self._directory.parent.rmdir()
