"""What a machine keeps on its own disk so that a restarted script continues as if it had not stopped.

The server's checkpoint has the model. This directory has the optimizers' states, the script's snapshots, a trainer's
best result, and the steps at which the script saved its own checkpoints. The training thread owns it.
"""

from __future__ import annotations

import logging
import os
import pickle
import re
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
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
from loscar_core.errors import LoscarError, UnreadableFileError
from loscar_core.project.earlier_files import record_training_start, remove_state_directory
from loscar_core.project.file_watcher import unwatched
from loscar_core.project.script_report import (
    OBSOLETE_STATE_FILE,
    OUTPUT_DIRS_FILE,
    STATE_DIR_ENV_VAR,
)
from loscar_core.project.trainings import SCRIPT_PENDING_FILE
from loscar_core.system.atomic_files import open_atomic
from loscar_core.system.file_search import find_modification_times
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.spare_directory import SpareDirectory
from loscar_proto.formats.version import record_format
from loscar_proto.formats.worker_state import STATE_HINT, require_intact_archive
from loscar_proto.migration.directories import find_format_2_stride
from loscar_proto.rpc.address import LAUNCH_DIR

log = logging.getLogger("loscar.worker")

MIN_SAVE_INTERVAL_S = 4.0
"""The interval is below a lone worker's pause, so that a small model's optimizer is saved with each of its sweeps."""

MAX_SNAPSHOT_FRACTION, MAX_OPTIMIZER_FRACTION = 0.015, 0.005
"""The parts of the time that saving may take. Without snapshots, no steps are repeated, so a state may be older."""

USUAL_SAVE_INTERVAL_S, SAVE_INTERVAL_RUN_FRACTION = 30.0, 0.02
"""The interval grows with the run's time up to half of the server's default interval between two checkpoints."""

EXPECTED_PARAMETERS_PER_S = 12e6
"""The speed of saving until it is measured: the weights, their gradients and Adam's two moments at 200 MB/s."""

TRAINER_RESULTS = "trainer"
ALONE_FILE = "alone-since"
"""This file has the step from which the main worker has had no peers, or `inf`."""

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


def has_trained_alone() -> bool:
    """Return whether this directory has the state of a run whose main worker may have trained without peers."""
    return bool(find_modification_times(state_root(), f"state-*/{ALONE_FILE}*"))


class _SavedState(NamedTuple):
    step: int
    is_own: bool
    path: Path


def _read(path: Path) -> Any:
    """Load a file. Raises UnreadableFileError if it is damaged, and another error if it has more than data."""
    require_intact_archive(path)
    return torch.load(path, map_location="cpu", weights_only=True)


def _write(value: object, path: Path) -> None:
    with unwatched(), open_atomic(path) as file:
        torch.serialization.save(value, file)  # `torch.save` would count as a checkpoint of the script.


def _describe_shapes(optimizer: Optimizer) -> list[list[list[int]]]:
    return [[list(parameter.shape) for parameter in group["params"]] for group in optimizer.param_groups]


def _describe_state(optimizer: Optimizer) -> tuple[object, dict[str, Any]]:
    return _describe_shapes(optimizer), optimizer.state_dict()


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
        directory: The directory with these files.
        rank_suffix: The end of the names of this process's own files, which is empty unless it is a rank.
        save_due_s: The `time.perf_counter()` at which the next save is due.
        restores_rates: The optimizers whose learning rates a script cannot reproduce while it skips forward.
    """

    def __init__(self, worker: Worker) -> None:
        self.restores_rates: WeakSet[Optimizer] = WeakSet()
        self._worker = worker
        self._group = group = worker.group
        # Each rank has its own file, whose shards fit only the same number of ranks.
        self.rank_suffix = f"-rank{group.rank}of{group.size}" if group.size > 1 else ""
        self._snapshot_name = f"script{self.rank_suffix}"
        self.directory = state_root() / f"state-{worker.status.start_id}"
        self._spare = SpareDirectory(self.directory)
        self._indices: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._updated: WeakSet[Optimizer] = WeakSet()
        self._num_optimizers = 0
        self._has_warned = False
        self.schedule_save(worker.flat_model.layout.num_parameters / EXPECTED_PARAMETERS_PER_S, is_snapshot=True)
        marker = self.directory / ".gitignore"
        self.created_at = group.ask("a search for earlier states", Leader.read_modification_time, marker)
        if not marker.exists():
            with suppress(OSError):
                self.directory.mkdir(parents=True, exist_ok=True)
                marker.write_text("*\n", encoding="ascii")
        with suppress(OSError):
            record_format(self.directory)
        self._spare.reserve()
        record_training_start(self.directory)

    def _path(self, kind: str) -> Path:
        return self.directory / f"{kind}-{quote(self._worker.status.name, safe='')}.pt"

    def save(self, kind: str, make_value: Callable[[], object]) -> None:
        try:
            # `weights_only` rejects NumPy's numbers.
            value = pytree.tree_map_only(np.generic, np.generic.item, make_value())
            self._write(value, self._path(kind), is_rescued=kind != TRAINER_RESULTS)
        except Exception as error:
            if not self._has_warned:
                advice = "" if isinstance(error, LoscarError) else f"; set {STATE_DIR_ENV_VAR} to change its directory"
                log.warning("cannot save %s (%s)%s", kind, str(error), advice)
            self._has_warned = True

    def _write(self, value: object, path: Path, *, is_rescued: bool) -> None:
        """Save a value. If it `is_rescued`, it goes to the spare directory when the disk is full."""
        try:
            _write(value, path)
        except (OSError, RuntimeError):  # PyTorch reports a failed write as the latter.
            for directory in self._spare.iter_targets() if is_rescued else ():
                with suppress(OSError, RuntimeError):
                    return _write(value, directory / path.name)
            raise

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
            with (self.directory / OUTPUT_DIRS_FILE).open("ab") as listing:
                listing.write(os.fsencode(directory) + b"\n")

    def record_position(self, optimizer: Optimizer, position: str) -> None:
        with suppress(OSError):
            (self.directory / f"weights-{digest_weights(optimizer)}").write_text(position, encoding="ascii")

    def register(self, optimizer: Optimizer) -> str:
        """Return a name for `optimizer` that it has after a restart too, if all steps pass it to this method."""
        if optimizer not in self._indices:
            self._indices[optimizer] = self._num_optimizers = self._num_optimizers + 1
        return f"optimizer-{type(optimizer).__name__}{self._indices[optimizer]}{self.rank_suffix}"

    def list_optimizers(self) -> list[tuple[Optimizer, str]]:
        return [(optimizer, self.register(optimizer)) for optimizer in list(self._indices)]

    def list_saved_optimizers(self) -> list[str]:
        return sorted(map(self.register, self._updated))

    def list_optimizer_states(self) -> list[object]:
        return [optimizer.state for optimizer in self._indices]

    def adopt(self, optimizer: Optimizer) -> None:
        """Save the state of `optimizer` from now on."""
        self._updated.add(optimizer)

    def schedule_save(self, duration_s: float, *, is_snapshot: bool) -> None:
        """Set `save_due_s`, after a save that has taken `duration_s`."""
        usual_s = min(USUAL_SAVE_INTERVAL_S, SAVE_INTERVAL_RUN_FRACTION * self._worker.status.elapsed_s)
        fraction = MAX_SNAPSHOT_FRACTION if is_snapshot else MAX_OPTIMIZER_FRACTION
        self.save_due_s = time.perf_counter() + max(MIN_SAVE_INTERVAL_S, usual_s, duration_s / fraction)

    def _find_states(self, name: str) -> list[_SavedState]:
        """Return the saved states whose names match a pattern, oldest first. A worker may have had another name."""
        pattern = re.compile(rf"(?P<kind>{name}-(?P<step>\d+))-")
        return sorted(
            _SavedState(int(match["step"]), is_own=path.name == self._path(match["kind"]).name, path=path)
            for path in (*find_modification_times(self.directory, "*.pt"), *self._spare.find("*.pt"))
            if (match := pattern.match(path.name))
        )

    def _replace_states(self, name: str, plan: SavePlan, make_value: Callable[[], object]) -> None:
        """Save a state, and delete the earlier ones that no restart can need.

        After a power failure, the run returns to the server's checkpoint. The next one may still precede the saved
        step, so the last state up to each of the plan's two steps remains.
        """
        step, checkpoint_step = plan
        older = {state for state in self._find_states(re.escape(name)) if state.is_own and state.step != step}
        limits = checkpoint_step, step
        needed = {max((state for state in older if state.step <= limit), default=None) for limit in limits}
        for state in older - needed:
            with suppress(OSError):
                state.path.unlink()
        self.save(f"{name}-{step}", make_value)

    def save_optimizers(self, plan: SavePlan) -> None:
        for optimizer in self._updated:
            self._replace_states(self.register(optimizer), plan, partial(_describe_state, optimizer))

    def save_snapshot(self, plan: SavePlan, take_snapshot: Callable[[], object]) -> None:
        self._replace_states(self._snapshot_name, plan, take_snapshot)

    def list_snapshots(self) -> list[int]:
        return [state.step for state in self._find_states(self._snapshot_name)]

    def load_snapshot(self, first_step: int, last_step: int) -> Any:
        """Return the last snapshot after `first_step` and up to `last_step` that all ranks have, or None.

        Raises:
            UnreadableFileError: If there is none, and the reason is a damaged file.
        """
        snapshot = self._load_own_snapshot(first_step, last_step)
        steps = self._group.gather(first_step if snapshot is None else snapshot["step"])
        return snapshot if min(steps) == max(steps) else self.load_snapshot(first_step, min(steps))

    def _load_own_snapshot(self, first_step: int, last_step: int) -> Any:
        """Return this process's last snapshot that has its optimizers' states."""
        damage = None
        for state in reversed([s for s in self._find_states(self._snapshot_name) if first_step < s.step <= last_step]):
            try:
                snapshot = _read(state.path)
                paths = [
                    next((s.path for s in self._find_states(re.escape(name)) if s.step == state.step), None)
                    for name in snapshot["optimizers"]
                ]
                for path in filter(None, paths):
                    require_intact_archive(path)
                if all(paths):
                    return snapshot
            except UnreadableFileError as error:
                log.warning("%s; trying the state before it", error)
                damage = damage or error
            except (pickle.UnpicklingError, TypeError, KeyError):
                error_text = f"{state.path} is damaged, or from a newer release: it has another structure"
                damage = damage or UnreadableFileError(error_text).with_hint(STATE_HINT)
        if damage is not None:
            raise damage
        return None

    def remove_later_states(self, step: int) -> None:
        """Delete this worker's states after `step`, to which its script has returned."""
        for state in self._find_states(rf"(script|optimizer-\w+){self.rank_suffix}"):
            if state.is_own and state.step > step:
                with suppress(OSError):
                    state.path.unlink()

    def restore_optimizer(self, optimizer: Optimizer, step: int, first_step: int) -> int:
        """Load the last state up to `step` before the first update, if it follows the script's own `first_step`.

        Returns:
            The step of the optimizer's state.

        Raises:
            UnreadableFileError: If all such states are damaged.
        """
        states = [state for state in self._find_states(re.escape(self.register(optimizer))) if state.step > first_step]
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
        return state_step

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
        """Delete the files of a finished run, or leave that to the supervisor if the script may still fail."""
        if (self.directory.parent / SCRIPT_PENDING_FILE).exists():
            with suppress(OSError):
                (self.directory / OBSOLETE_STATE_FILE).touch()
            return
        self._spare.clear()
        remove_state_directory(self.directory)
        with suppress(OSError):
            self.directory.parent.rmdir()
