"""Lets the main worker's script continue after a restart as if it had never stopped.

A *snapshot* holds the script's state at the end of an optimizer's step. A restarted script runs from its first line and
skips its steps, which rebuilds its call stack, its iterators and its open files. At the same step, it gets the saved
state back. After a crash, the run may be further on than that snapshot. A worker that has trained alone then *repeats*
the steps in between with its own weights, and takes no part in the run meanwhile.

Each rank has its own snapshots, and all of them save and restore at the same steps. The training thread owns these
objects.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
import zlib
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any, TypedDict

import torch
from torch import Tensor

from loscar._attach.loops.loop import Loop
from loscar._attach.loops.read_names import is_script_scope
from loscar._attach.loops.script_source import script_frames
from loscar._attach.random_numbers import read_generators, to_data, write_generators
from loscar._attach.restarts.arrays import encode_array, is_array
from loscar._attach.restarts.numbers import NumberLog
from loscar._attach.restarts.script_files import LateRows, ScriptFiles
from loscar._attach.restarts.variables import SavedVariables, ScriptVariables, cannot_continue_error
from loscar._attach.splitting.local_state import ALONE_FILE, TRAINER_RESULTS
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.conversions import watch_conversions
from loscar._hooks.patches import Patches
from loscar._hooks.script_clock import script_clock
from loscar._sync.leader import Leader
from loscar._torch.sharding import local_values
from loscar_core.errors import ResourceError
from loscar_core.project.file_watcher import FileWatcher
from loscar_core.project.saved_files import SavedFiles
from loscar_core.split_work.micro_batches import NUM_FIRST_STEPS, behind_run_error
from loscar_core.system.atomic_files import write_atomic
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

PROGRESS_INTERVAL_S = 10.0

PAUSE_MARGIN_S, PAUSE_MARGIN_FACTOR = 1.0, 1.5
"""A pause waits for the next step for these seconds and this multiple of the longest time between two steps."""


class Snapshot(TypedDict):
    """The state of a script after `step` steps. Its optimizers' states are in files of their own.

    Attributes:
        first_step: The step at which the script's process has started.
        first_generators: A checksum of the generators at that step. An unseeded script cannot repeat its data order.
        function: The name of the script's function that has taken the step.
        optimizers: The names of the optimizers that have a state.
        num_stepped: Number of optimizers that have taken this step.
        batch: A checksum of the indices of the latest batch, or 0.
        weights: The tensors that the run averages, if the worker has trained alone.
        gradients: The parameters' gradients, which the script may still read.
        generators: The states of the script's generators, of those for its passes, and of both at the latest epochs.
        num_number_bytes: The length of the `NumberLog`.
    """

    step: int
    first_step: int
    first_generators: int
    function: str
    optimizers: list[str]
    num_stepped: int
    batch: int
    weights: list[Tensor] | None
    gradients: list[Tensor | None]
    generators: tuple[Any, Any, dict[str, Any]]
    variables: SavedVariables
    files: SavedFiles
    num_number_bytes: int


class Continuation:
    """Saves the snapshots of a script, and continues from the last usable one. Create it before the first step.

    Attributes:
        has_own_weights: Whether the model is that of the script's step, so that a repeated step has to update it.
        is_restart: Whether the script gets an earlier process's state, from a snapshot or by repeating its steps.
        lacks_results: Whether a trainer has evaluated after its snapshot, in steps that it cannot repeat.

    Raises:
        UnreadableFileError: If all snapshots from which the script could continue are damaged.
    """

    def __init__(self, loop: Loop, splitter: Splitter, watcher: FileWatcher, patches: Patches) -> None:
        self.has_own_weights = False
        self._loop = loop
        self._splitter = splitter
        self._model = loop.worker.flat_model
        self._group = loop.worker.group
        self._state = state = splitter.local_state
        self._first_step = splitter.settings.first_step
        self._first_generators = zlib.crc32(torch.get_rng_state().numpy().data)
        self._owner = os.getpid(), threading.get_ident()
        self._is_script: dict[object, bool] = {}  # By the name of a module.
        self._alone_path = state.directory / f"{ALONE_FILE}{state.rank_suffix}"
        self._numbers_path = state.directory / f"numbers{state.rank_suffix}.jsonl"
        alone_since = math.inf
        with suppress(OSError, ValueError):
            alone_since = float(self._alone_path.read_bytes())
        self._alone_since = max(self._group.gather(alone_since))
        self._num_stepped = 0  # The optimizers that have taken the current step, if a snapshot is possible now.
        self._is_unchecked = False  # Whether the script has returned to its start, and the server may refuse it.
        self._stepped_s = self._reported_s = time.perf_counter()
        self._longest_step_s = 0.0
        self._late_rows: LateRows | None = None
        self._contents: dict[int, list[str] | None] = {}  # The saved files of each snapshot, if they are known.

        run_step = self._read_run_step()
        self._pending: Snapshot | None = state.load_snapshot(self._first_step, run_step)
        self.is_restart = self._pending is not None or self._may_repeat(self._first_step)
        self.lacks_results = False
        self._variables = ScriptVariables(self._find_roots, self._list_weights, self._list_excluded)
        self._files = ScriptFiles(watcher, state.directory, state.rank_suffix)
        patches.callback(self._close)
        replayed_bytes = 0 if self._pending is None else self._pending["num_number_bytes"]
        self._numbers = NumberLog(self._numbers_path, loop.position, replayed_bytes)
        self._group.tell(Leader.schedule_snapshot, state.save_due_s)
        watch_conversions(self._is_script_frame, self._numbers.on_conversion, patches)

        if self._pending is not None:
            # The snapshot's own step is computed, so that the loop takes the same path and its variables are true.
            step = self._pending["step"]
            splitter.repeated_steps = range(step - 1, run_step if self._may_repeat(step) else step)
            if not self._may_repeat(step):
                load = partial(state.load, TRAINER_RESULTS)
                results = self._group.ask("the trainer's results", Leader.load_trainer_results, load)
                self.lacks_results = results is not None and results[0] >= step
            loop.evaluations.is_active = all(self._group.gather(self._numbers_path.exists()))
            loop.epoch_starts.expected = self._pending["generators"][2]
            log.info("the script skips forward to step %d, where it gets its state back", step, extra=KEY_FACT)
            return

        # Without a snapshot, the script's own start takes its place.
        if self._may_repeat(self._first_step):
            self._is_unchecked = True
            if run_step > self._first_step:
                self._repeat_from(self._first_step)
                splitter.begin_repetition(self._first_step)
            if not self._first_step:
                self._restore_files(SavedFiles(contents={}, num_written=0))
        self._numbers.start_recording(0)

    @property
    def is_skipping(self) -> bool:
        """Whether the script is on its way to a snapshot, which will replace all that it does until then."""
        return self._pending is not None

    @property
    def patience_s(self) -> float:
        """The time within which the next snapshot should be possible, or 0 if a pause need not wait for one."""
        if self.is_skipping or not self._is_training:
            return 0.0
        return PAUSE_MARGIN_S + PAUSE_MARGIN_FACTOR * self._longest_step_s

    @property
    def _is_training(self) -> bool:
        """Whether the script's state belongs to the run's training, which goes on."""
        is_behind = self._splitter.is_behind(self._loop.position.num_updates)
        return (self._splitter.is_active and not is_behind) or self._loop.worker.is_suspended

    def _read_run_step(self) -> int:
        return self._group.ask("the run's step", Leader.count_trained_steps)

    def _wait_until_checked(self) -> None:
        if self._splitter.is_active:
            self._group.ask("the check of the script", Leader.wait_until_checked)

    def _may_repeat(self, step: int) -> bool:
        return self._alone_since <= step and not self._splitter.has_peers

    def _list_weights(self) -> list[Tensor]:
        return [*self._model.parameters, *self._model.buffers.list_tensors()]

    def _find_roots(self) -> dict[str, Any]:
        optimizers = {name.replace("-", "_"): optimizer for optimizer, name in self._state.list_optimizers()}
        return {"model": self._model.module, **optimizers, **self._loop.view_state()}

    def _list_excluded(self) -> list[object]:
        return [*self._state.list_optimizer_states(), *self._loop.list_machinery()]

    def _is_script_frame(self, frame: FrameType) -> bool:
        """Return whether the script's own code is running, outside of its model and its loaders, which are skipped."""
        name = frame.f_globals.get("__name__")
        if (is_script := self._is_script.get(name)) is None:
            is_script = self._is_script[name] = is_script_scope(frame.f_globals)
        return is_script and not script_clock.is_nested and (os.getpid(), threading.get_ident()) == self._owner

    # --- The script's events --------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Record that the step of some optimizer begins, which may not belong to the run."""
        self._num_stepped = 0

    def before_update(self) -> None:
        """Raise ConfigError if the script has passed the step of its snapshot without taking it."""
        if self._pending is not None and self._loop.position.num_updates > self._pending["step"]:
            raise cannot_continue_error(f"the script has taken another path to step {self._pending['step']}")

    def after_update(self, num_stepped: int, *, is_complete: bool) -> None:
        """Restore or save the script's state if that is due, after `num_stepped` optimizers have taken the step.

        Args:
            is_complete: Whether no further optimizer is expected to take this step.
        """
        step, now_s = self._loop.position.num_updates, time.perf_counter()
        if self._pending is not None:
            if (step, num_stepped) == (self._pending["step"], self._pending["num_stepped"]):
                self._restore(self._pending)
                self._stepped_s = time.perf_counter()
            elif now_s > self._reported_s + PROGRESS_INTERVAL_S:
                self._reported_s = now_s
                log.info("skipping forward: step %d of %d", step, self._pending["step"], extra=KEY_FACT)
            return

        self._longest_step_s = max(self._longest_step_s, now_s - self._stepped_s)
        self._stepped_s = now_s
        if not self._is_training:
            return
        if self._is_unchecked:
            # The server may yet refuse a script that is back at its start, which must then have destroyed nothing.
            if step < min(self._first_step + NUM_FIRST_STEPS + 1, self._splitter.repeated_steps.stop):
                return
            self._wait_until_checked()
            self._is_unchecked = False
            self._state.remove_later_states(self._first_step)
            self._files.drop_backups(repeats_later_steps=True)
        if not self._loop.worker.is_suspended and self._splitter.has_peers != (self._alone_since == math.inf):
            self._record_company(math.inf if self._splitter.has_peers else step * (step > self._first_step + 1))
        self._num_stepped = num_stepped * is_complete
        if self.can_save and self._group.view.is_snapshot_due:
            self.save()

    def check_end(self) -> None:
        """Raise ConfigError if the loop has ended before the step of its snapshot."""
        if self._pending is not None:
            raise behind_run_error(f"has ended at step {self._loop.position.num_updates}")

    def on_late_step(self) -> None:
        """Keep the steps that a script skips after its run was stopped out of its tables."""
        if not self.is_skipping:
            self._late_rows = self._late_rows or self._files.watch_late_rows()
            self._late_rows.remove()

    def on_failure(self) -> str | None:
        """Stop replaying numbers if these may have made the script fail, and return a note about that, or None."""
        if self._pending is None or not (self._numbers.has_replayed or self._loop.evaluations.has_repeated):
            return None
        with suppress(OSError):
            self._numbers_path.unlink()
        return (
            "This error occurred while the script skipped forward, and saw the numbers of its earlier start beside the "
            "tensors of other evaluations. Repeat the command, and it will evaluate the run's model (docs/runs.md)."
        )

    def _close(self) -> None:
        """Undo what an incomplete skipping has done to the script's files."""
        self._numbers.close()
        self._files.close()
        if self._pending is not None:
            with suppress(OSError):
                self._files.restore(self._pending["files"], only_logs=self.lacks_results, only_touched=True)
                self._files.drop_backups(repeats_later_steps=False)

    def _record_company(self, alone_since: float) -> None:
        self._alone_since = alone_since
        with suppress(OSError):
            write_atomic(self._alone_path, str(alone_since))

    # --- Saving ---------------------------------------------------------------------------------------------

    @property
    def can_save(self) -> bool:
        """Whether the optimizer's step that is just ending has completed one of the script's steps."""
        return self._num_stepped > 0

    def save(self) -> None:
        """Save a snapshot. Call this only at the end of an optimizer's step, and if `can_save`."""
        step, started_s = self._loop.position.num_updates, time.perf_counter()
        plan = self._group.ask(f"a snapshot of step {step}", Leader.plan_snapshot, step)
        self._state.save_optimizers(plan)
        self._state.save_snapshot(plan, self._take_snapshot)

        # A snapshot of an earlier process may need any content.
        self._contents = {step: self._contents.get(step) for step in self._state.list_snapshots()}
        if None not in self._contents.values():
            self._files.keep_only({content for contents in self._contents.values() for content in contents or ()})
        duration_s = max(self._group.gather(time.perf_counter() - started_s))
        self._state.schedule_save(duration_s, is_snapshot=True)
        self._group.tell(Leader.schedule_snapshot, self._state.save_due_s)
        self._splitter.tell(lambda work: work.timer.record_saving(duration_s))
        self._stepped_s = time.perf_counter()

    def _take_snapshot(self) -> Snapshot:
        loop, step = self._loop, self._loop.position.num_updates
        files = self._files.save()
        self._contents[step] = list(files["contents"].values())
        outputs = self._files.list_places(files) - {"."}
        gradients: list[Any] = [parameter.grad for parameter in self._model.parameters]
        return Snapshot(
            step=step,
            first_step=self._first_step,
            first_generators=self._first_generators,
            function=_name_function(),
            optimizers=self._state.list_saved_optimizers(),
            num_stepped=self._num_stepped,
            batch=loop.digest_latest_batch(),
            weights=[local_values(t).detach() for t in self._list_weights()] if self._alone_since <= step else None,
            gradients=[encode_array(grad) if is_array(grad) and loop.position.weight else None for grad in gradients],
            generators=to_data((read_generators(), loop.random_numbers.read_state(), loop.epoch_starts.states)),
            variables=self._variables.save(lambda text: "\0" not in text and self._files.to_name(text) in outputs),
            files=files,
            num_number_bytes=self._numbers.flush(),
        )

    # --- Restoring ------------------------------------------------------------------------------------------

    def _restore(self, snapshot: Snapshot) -> None:
        loop, splitter, step = self._loop, self._splitter, snapshot["step"]
        if snapshot["function"] != _name_function():
            raise cannot_continue_error(f"the script has taken another path to step {step}")
        has_same_start = snapshot["first_step"] == self._first_step
        is_repeatable = has_same_start and snapshot["first_generators"] == self._first_generators
        if is_repeatable and snapshot["batch"] != loop.digest_latest_batch():
            raise cannot_continue_error(f"its loader has drawn other samples for step {step} than before")

        self._wait_until_checked()

        # With other workers, the run's model has training that the snapshot lacks.
        splitter.repeated_steps = range(step - 1, step)
        if snapshot["weights"] is not None and self._may_repeat(step):
            for tensor, values in zip(self._list_weights(), snapshot["weights"], strict=True):
                local_values(tensor).data.copy_(values)
            self._repeat_from(step)
        elif step >= self._read_run_step():
            splitter.exact_step = step
        self._state.remove_later_states(step)
        if splitter.exact_step is not None:
            self._restore_optimizers(snapshot)
        for parameter, gradient in zip(self._model.parameters, snapshot["gradients"], strict=True):
            if gradient is not None and parameter.grad is not None:
                local_values(parameter.grad).copy_(gradient)

        self._variables.restore(snapshot["variables"], self._model.parameters[0].device, has_same_start=has_same_start)
        if not self.has_own_weights:  # An optimizer's own copy of the weights would take the model back.
            self._model.reset_shadow_weights()
        script_generators, own_generators, _ = snapshot["generators"]
        write_generators(script_generators)
        loop.random_numbers.write_state(own_generators)
        loop.epoch_starts.expected = {}
        self._restore_files(snapshot["files"])
        self._files.drop_backups(repeats_later_steps=self.has_own_weights)
        self._contents[step] = list(snapshot["files"]["contents"].values())
        self._numbers.start_recording(snapshot["num_number_bytes"])
        self._pending = None
        loop.after_restore()

    def _restore_optimizers(self, snapshot: Snapshot) -> None:
        optimizers = {name: optimizer for optimizer, name in self._state.list_optimizers()}
        for name in snapshot["optimizers"]:
            # The script may have dropped the optimizer of an earlier stage, which the garbage collector had not freed.
            if (optimizer := optimizers.get(name)) is not None:
                if self._state.restore_optimizer(optimizer, snapshot["step"], self._first_step) != snapshot["step"]:
                    raise cannot_continue_error(f"the state of its {type(optimizer).__name__} cannot be restored")
                self._splitter.restore_optimizer(optimizer)

    def _restore_files(self, files: SavedFiles) -> None:
        self._group.gather(None)  # Ranks may write to the same files.
        try:
            self._files.restore(files, only_logs=self.lacks_results)
        except OSError as error:
            hint = "if that cannot be corrected, start a new run from this run's model with --init-from (docs/runs.md)"
            raise ResourceError(f"cannot give the script its earlier files back: {error}").with_hint(hint) from None
        self._group.gather(None)

    def _repeat_from(self, step: int) -> None:
        """Let the script train from `step` to the run's step again. The model must have the weights of `step`."""
        run_step = max(step, self._read_run_step())
        self.has_own_weights = True
        self._splitter.exact_step = step
        self._splitter.repeated_steps = range(step, run_step)
        if run_step > step:
            log.info(
                "the script's last saved state is from step %d, so it repeats the steps up to %d",
                step,
                run_step,
                extra=KEY_FACT,
            )


def _name_function() -> str:
    return next((frame.f_code.co_name for frame in script_frames() if is_script_scope(frame.f_globals)), "")
