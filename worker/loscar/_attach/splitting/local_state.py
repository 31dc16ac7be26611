"""What a machine keeps on its own disk so that a restarted script continues as if it had not stopped.

The server's checkpoint has the model. This directory has the optimizers' states, a trainer's best result, and the steps
at which the script saved its own checkpoints. The training thread owns it.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch
from torch.optim import Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._hooks.tensors import pytree
from loscar._sync.leader import Leader
from loscar._sync.splitting.batch_fingerprint import digest_weights
from loscar._sync.splitting.split_optimizers import SavePlan
from loscar._sync.worker import Worker
from loscar._torch.indexing import find_stride
from loscar._torch.shadow_weights import is_schedule_free
from loscar_core.errors import UnreadableFileError
from loscar_core.project.earlier_files import record_training_start
from loscar_core.project.script_report import (
    OBSOLETE_STATE_FILE,
    OUTPUT_DIRS_FILE,
    SCRIPT_PENDING_FILE,
    STATE_DIR_ENV_VAR,
)
from loscar_core.system.atomic_files import open_atomic
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.log_handler import KEY_FACT
from loscar_proto.formats.version import record_format
from loscar_proto.formats.worker_state import STATE_HINT, require_intact_archive
from loscar_proto.migration.directories import find_format_2_stride
from loscar_proto.rpc.address import LAUNCH_DIR

log = logging.getLogger("loscar.worker")

MIN_SAVE_INTERVAL_S, MAX_SAVING_FRACTION = 4.0, 0.005
"""The interval is below a lone worker's pause, so that a small model's optimizer is saved with each of its sweeps."""

EXPECTED_PARAMETERS_PER_S = 25e6
"""The speed of saving until it is measured: Adam's two moments at 200 MB/s."""

POSITION_KEY = "loscar_position"
"""Key in the first parameter group of an optimizer's state dict, which holds the run's `start_id` and the step."""

SCHEDULED_OPTIONS = "lr", "betas", "momentum", "weight_decay"
"""Options that the script controls. Optimizers such as Prodigy keep their own state in the others."""


def state_root() -> Path:
    return Path(os.environ.get(STATE_DIR_ENV_VAR) or LAUNCH_DIR).absolute()


def find_saved_position(optimizer: Optimizer) -> str | None:
    """Return what `LocalState.record_position` has recorded for the current weights, if the script has loaded them."""
    times = find_modification_times(state_root(), "state-*/weights-*")
    if not times:  # The digest reads all weights.
        return None
    names = {f"weights-{digest_weights(optimizer, rule)}" for rule in (find_stride, find_format_2_stride)}
    paths = (path for path in times if path.name in names)
    for path in sorted(paths, key=times.__getitem__, reverse=True):  # An earlier run may have had the same weights.
        with suppress(FileNotFoundError):
            return path.read_text(encoding="ascii")
    return None


class _SavedState(NamedTuple):
    step: int
    is_own: bool
    path: Path


def _read(path: Path) -> Any:
    """Load a file. Raises UnreadableFileError if it is damaged, and another error if it has more than data."""
    require_intact_archive(path)
    return torch.load(path, map_location="cpu", weights_only=True)


def _describe_shapes(optimizer: Optimizer) -> list[list[list[int]]]:
    return [[list(parameter.shape) for parameter in group["params"]] for group in optimizer.param_groups]


def _load_state(optimizer: Optimizer, shapes: object, state: dict[str, Any], *, restores_rates: bool) -> None:
    """Load a state, but keep the options that the script controls. After an error, the optimizer is as before."""
    if shapes != _describe_shapes(optimizer):  # PyTorch would notice this only in the next step, if at all.
        raise ValueError("it belongs to other parameters or groups")
    groups, old_state = optimizer.param_groups, optimizer.state
    for group, saved_group in zip(groups, state["param_groups"], strict=True):
        saved_group.pop(POSITION_KEY, None)  # The script has not resumed from this state.
        lowest_rate = {"lr": min(group["lr"], saved_group["lr"])} if restores_rates else {}
        saved_group |= {name: group[name] for name in SCHEDULED_OPTIONS if name in group} | lowest_rate
    try:
        optimizer.load_state_dict(state)
    except Exception:
        optimizer.state = old_state
        raise
    else:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
    finally:
        optimizer.param_groups = groups  # The script or a wrapper may hold these dictionaries.


class LocalState:
    """The files of one worker in one run. A failure to write them only causes a warning.

    Attributes:
        created_at: The `time.time()` at which the run first had a worker in this directory, or None if that is now.
        restores_rates: The optimizers whose learning rates a script cannot reproduce while it skips forward.
    """

    def __init__(self, worker: Worker) -> None:
        self.restores_rates: WeakSet[Optimizer] = WeakSet()
        self._worker = worker
        self._group = group = worker.group
        # Each rank has its own file, whose shards fit only the same number of ranks.
        self._rank_suffix = f"-rank{group.rank}of{group.size}" if group.size > 1 else ""
        self._directory = state_root() / f"state-{worker.status.start_id}"
        self._indices: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._updated: WeakSet[Optimizer] = WeakSet()
        self._num_optimizers = 0
        self._has_warned = False
        self._schedule_save(worker.flat_model.layout.num_parameters / EXPECTED_PARAMETERS_PER_S)
        marker = self._directory / ".gitignore"
        self.created_at = group.ask("a search for earlier states", Leader.read_modification_time, marker)
        if not marker.exists():
            with suppress(OSError):
                self._directory.mkdir(parents=True, exist_ok=True)
                marker.write_text("*\n", encoding="ascii")
        with suppress(OSError):
            record_format(self._directory)
        record_training_start(self._directory)

    def _path(self, kind: str) -> Path:
        return self._directory / f"{kind}-{quote(self._worker.status.name, safe='')}.pt"

    def save(self, kind: str, value: object) -> None:
        try:
            value = pytree.tree_map_only(np.generic, np.generic.item, value)  # `weights_only` rejects NumPy's numbers.
            with open_atomic(self._path(kind)) as file:
                torch.serialization.save(value, file)  # `torch.save` would count as a checkpoint of the script.
        except Exception as error:
            if not self._has_warned:
                log.warning("cannot save %s (%s); set %s to change its directory", kind, error, STATE_DIR_ENV_VAR)
            self._has_warned = True

    def load(self, kind: str) -> Any:
        """Return the saved value, or None. Raises UnreadableFileError."""
        path = self._path(kind)
        try:
            return _read(path) if path.exists() else None
        except UnreadableFileError:
            raise
        except Exception as error:
            log.warning("cannot load %s (%s), so that state starts afresh", path, type(error).__name__)
            return None

    def record_output(self, file: Any) -> None:
        """Let the next start protect the directory of a path or an open file, which may be outside of the project."""
        with suppress(OSError, TypeError, AttributeError):  # A buffer in memory has no name.
            directory = Path(file if isinstance(file, str | os.PathLike) else file.name).resolve().parent
            with (self._directory / OUTPUT_DIRS_FILE).open("ab") as listing:
                listing.write(os.fsencode(directory) + b"\n")

    def record_position(self, optimizer: Optimizer, position: str) -> None:
        with suppress(OSError):
            (self._directory / f"weights-{digest_weights(optimizer)}").write_text(position, encoding="ascii")

    def register(self, optimizer: Optimizer) -> str:
        """Return a name for `optimizer` that it has after a restart too, if all steps pass it to this method."""
        if optimizer not in self._indices:
            self._indices[optimizer] = self._num_optimizers = self._num_optimizers + 1
        return f"optimizer-{type(optimizer).__name__}{self._indices[optimizer]}{self._rank_suffix}"

    def _schedule_save(self, duration_s: float) -> None:
        interval_s = max(MIN_SAVE_INTERVAL_S, duration_s / MAX_SAVING_FRACTION, self._worker.status.elapsed_s / 50)
        self.save_due_s = time.perf_counter() + interval_s

    def _find_states(self, optimizer: Optimizer) -> list[_SavedState]:
        """Return the saved states of `optimizer`, oldest first. A worker may have had another name before."""
        pattern = re.compile(rf"(?P<kind>{re.escape(self.register(optimizer))}-(?P<step>\d+))-")
        return sorted(
            _SavedState(int(match["step"]), is_own=path == self._path(match["kind"]), path=path)
            for path in find_modification_times(self._directory, "*.pt")
            if (match := pattern.match(path.name))
        )

    def save_optimizers(self, plan: SavePlan) -> float:
        """Save the states, delete the earlier ones that no restart can need, and return the seconds that this took.

        After a power failure, the run returns to the server's checkpoint. The next one may still precede the saved
        step, so the last state up to each of the plan's two steps remains.
        """
        step, checkpoint_step = plan
        started_s = time.perf_counter()
        for optimizer in self._updated:
            older = {state for state in self._find_states(optimizer) if state.is_own and state.step != step}
            limits = checkpoint_step, step
            needed = {max((state for state in older if state.step <= limit), default=None) for limit in limits}
            for state in older - needed:
                with suppress(OSError):
                    state.path.unlink()
            self.save(f"{self.register(optimizer)}-{step}", (_describe_shapes(optimizer), optimizer.state_dict()))
        duration_s = time.perf_counter() - started_s
        self._schedule_save(duration_s)
        return duration_s

    def restore_optimizer(self, optimizer: Optimizer, step: int, first_step: int) -> None:
        """Load the last state up to `step` before the first update, if it follows the script's own `first_step`.

        Raises:
            UnreadableFileError: If all such states are damaged.
        """
        states = [state for state in self._find_states(optimizer) if state.step > first_step]
        outcome = "keeps the state that it has" if has_stepped(optimizer) else "starts afresh"
        common_steps = set.intersection(*self._group.gather({state.step for state in states}))
        usable = [state for state in states if step / 2 <= state.step <= step and state.step in common_steps]
        # A further optimizer may belong to a later stage of the training, and have had no state yet.
        is_restarted = self.created_at is not None and self._worker.status.is_main_worker
        had_state = any(state.is_own for state in states) or (is_restarted and self._indices[optimizer] == 1)

        # Some optimizers cannot load their own intact state, so refusing would end each of their runs at a pause.
        state_step = first_step
        if usable:
            try:
                saved_step, (shapes, saved) = self._read_last_intact(usable)
                _load_state(optimizer, shapes, saved, restores_rates=optimizer in self.restores_rates)
                state_step = saved_step
                log.info(
                    "continuing at step %d with the optimizer's state of step %d", step, state_step, extra=KEY_FACT
                )
            except UnreadableFileError:
                raise
            except Exception as error:
                reason = error if isinstance(error, ValueError) else type(error).__name__
                log.warning("cannot load %s (%s), so the optimizer %s", usable[-1].path, reason, outcome)
        elif step > first_step and had_state:
            log.warning("no saved state is from step %d or shortly before, so the optimizer %s", step, outcome)

        self._updated.add(optimizer)
        model = self._worker.flat_model
        model.shadow_weights.match_memory_order(optimizer)
        if state_step != step and has_stepped(optimizer):  # Its own copy of the weights would take the model back.
            model.shadow_weights.find_shadow_weights(model.storages, wait=True)
            model.shadow_weights.reset_to_model(model.storages)
        if usable and is_schedule_free(optimizer):
            optimizer.train()  # type: ignore[attr-defined]  # The script may have been stopped in an evaluation.

    def _read_last_intact(self, states: list[_SavedState]) -> tuple[int, Any]:
        """Return the step and the contents of the last of `states` whose files are intact on all ranks."""
        try:
            return states[-1].step, self._read_on_all_ranks(states[-1].path)
        except UnreadableFileError as error:
            if not (earlier := [state for state in states if state.step < states[-1].step]):
                raise
            log.warning("%s; trying the state before it", error)
            return self._read_last_intact(earlier)

    def _read_on_all_ranks(self, path: Path) -> Any:
        """Load a file, or raise an error on all ranks if any cannot. Replicas with unequal states would diverge."""
        saved, failure = None, None
        try:
            saved = _read(path)
            if not (isinstance(saved, tuple) and len(saved) == 2):
                raise UnreadableFileError(f"{path} is damaged, or from a newer release: it has another structure")
        except Exception as error:
            failure = error
        failures = self._group.gather((failure is not None, isinstance(failure, UnreadableFileError) and str(failure)))
        if damage := next((damage for _, damage in failures if damage), None):
            raise UnreadableFileError(damage).with_hint(STATE_HINT)
        if any(has_failed for has_failed, _ in failures):
            raise failure or ValueError("another rank cannot load its file")
        return saved

    def remove(self) -> None:
        """Delete the files of a finished run, or only the large ones if the script may still fail and start again."""
        if (self._directory.parent / SCRIPT_PENDING_FILE).exists():
            with suppress(OSError):
                for path in self._directory.glob("optimizer-*"):
                    path.unlink(missing_ok=True)
                (self._directory / OBSOLETE_STATE_FILE).touch()
            return
        shutil.rmtree(self._directory, ignore_errors=True)
        with suppress(OSError):
            self._directory.parent.rmdir()
