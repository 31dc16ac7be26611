"""The part that the callbacks for Transformers and Lightning share. `loscar.attach` installs them by itself."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from loscar._attach.attach import AttachContext, attached_blocks, watch_trainings
from loscar._attach.loops.loop import LoopStart
from loscar._attach.loops.script_source import may_repeat_call
from loscar._attach.main_worker import is_main_worker
from loscar._attach.random_numbers import record_generators
from loscar._attach.splitting.local_state import TRAINER_RESULTS
from loscar._hooks.patches import Patches
from loscar._join import preview_join
from loscar._sync.leader import Leader
from loscar._sync.splitting.work_splitting import WorkSplitter
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.validation import log_validation_loss
from loscar.session import Session
from loscar_core.errors import ConfigError
from loscar_core.project.script_report import ATTACH_ENV_VAR, no_optimizer_step_error
from loscar_core.system.claims import try_claim
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

LOSS_NAME = re.compile(r"(e?val|valid|validation|dev)[\W_](.*[\W_])?loss|loss[\W_](e?val|valid)", re.IGNORECASE)
"""Matches the beginning of names such as eval_loss, val/loss, val_loss_epoch and loss/validation."""

_block_owners: set[TrainerIntegration] = set()
"""The callback that has opened an `attach` block itself and not closed it yet, if any."""


class Role(Enum):
    """The part that a trainer plays in its run."""

    EQUAL = auto()  # The run does not split the work, or has not answered yet. Each worker evaluates and saves.
    UNDECIDED = auto()  # The first worker to join will be the main worker.
    MAIN = auto()
    TRAINS_ONLY = auto()


class TrainerIntegration:
    """Joins a run for a trainer through the enclosing `attach` block, and opens such a block if there is none.

    Attributes:
        is_automatic: Whether `attach` has installed the callback, so that it does nothing outside of such a block.
    """

    is_automatic = False

    def __init__(self, servers: str | None, **options: Any) -> None:
        self._servers = servers
        self._options = options
        self._run = self._make_block()  # Without a session, it makes the hooks do nothing until a training joins.
        self._patches = Patches()
        self._role = Role.EQUAL
        self._accumulation_factor = 1  # The server's option of that name.
        self._is_in_run = False  # Whether the current training is the one that `_run` follows.
        # Until the join, the role is a prediction. Lazy parameters and manual optimization delay it to the first step.
        self._awaits_role = False
        self._has_new_results = False  # Whether the trainer has evaluated or saved since `_save_results`.
        self._evaluated_until = 0  # The step up to which an earlier process has evaluated and saved.
        self._results: Any = None  # Its record of that, until the trainer has received it.
        self._is_continued = False  # Whether the run has trained before this process.
        self._training = 0  # The field of that name in the server's status.
        self._expects_further_run = False  # Whether the script must go on, even if this worker only trains.
        watch_trainings()

    @property
    def session(self) -> Session | None:
        return self._run.session

    @property
    def progress(self) -> float | None:
        return self._run.progress

    @property
    def _training_session(self) -> Session | None:
        session = self.session
        return None if session is None or session.closed or self._run.stage.has_ended else session

    @property
    def _new_session(self) -> Session | None:
        """The session from the join until the trainer has taken its role, and otherwise None."""
        return self.session if self._awaits_role else None

    def _make_block(self) -> AttachContext:
        return AttachContext(self._servers, exit_on_finish=False, options=self._options)

    def _predict_role(self) -> None:
        """Ask the server for this worker's role, because a trainer opens its trackers and files before it can join."""
        self._role = Role.EQUAL
        self._accumulation_factor = 1
        if attached_blocks:
            block = attached_blocks[-1]
        elif self.is_automatic:
            return
        else:
            block = self._make_block()
        if block.session is not None:  # A block has only one run.
            return

        if ATTACH_ENV_VAR in os.environ and not is_main_worker():  # The supervisor has asked already.
            self._role = Role.TRAINS_ONLY

        options = {key: block.options.get(key) or self._options.get(key) for key in ("name", "network")}
        name, status = preview_join({"servers": block.servers, **options})
        if status is None or not status.config["split_work"]:
            return
        self._is_continued = status.round > 0 or status.phase == "recovering"
        self._accumulation_factor = int(status.config.get("accumulation_factor", 1))
        self._training = status.training
        self._expects_further_run = status.training > 0 and _has_own_directory() and may_repeat_call()
        if self._role is Role.TRAINS_ONLY:
            return
        if not status.main_worker:
            self._role = Role.UNDECIDED
        else:
            self._role = Role.MAIN if status.main_worker == name else Role.TRAINS_ONLY

    def _take_role(self, outputs: Iterable[tuple[str, str]], *, has_open_trackers: bool) -> None:
        """Adopt the role that the join has settled.

        Args:
            outputs: The directory and the pattern of the file names of each checkpoint that this process saves.
            has_open_trackers: Whether the trainer has already started a run in a tracker.

        Raises:
            ConfigError: If every worker of the run saves checkpoints, and another worker writes the same files.
        """
        assert self.session is not None
        status = self.session.status
        self._awaits_role = False
        if not status.splits_work:
            self._role = Role.EQUAL
            _claim_outputs(outputs)
        elif status.is_main_worker:
            self._role = Role.MAIN
        elif self._expects_further_run:  # The rest of the script runs here, and so needs the final model.
            self._role = Role.TRAINS_ONLY
        else:
            self._role = Role.TRAINS_ONLY
            self.session._worker.group.tell(Leader.waive_final_model)
            log.info(
                "this worker only trains, and its script exits when the training ends. The main worker evaluates, "
                "saves checkpoints, reports to trackers and runs the rest of the script"
            )
            if has_open_trackers:
                log.warning(
                    "this worker learned only when it joined that it is not the main worker, so its trackers may have "
                    "an empty run. To avoid that, start the server first, and give it --main-worker"
                )

    @contextmanager
    def _own_random_numbers(self) -> Iterator[None]:
        """Enclose code that only the main worker runs, so that all workers still shuffle their data in the same way."""
        if self._role is Role.EQUAL:
            yield
            return
        with ExitStack() as undo:
            if self._run.loop is not None:
                undo.enter_context(self._run.loop.random_numbers)
            # An evaluation may set a seed, after which the training would repeat its dropout masks.
            undo.callback(record_generators())
            yield

    def _evaluate(self, evaluate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call `evaluate`, and let the other workers train on up to the next evaluation meanwhile."""
        if self._run.splitter is not None:
            self._run.splitter.tell(WorkSplitter.pause)
        with self._own_random_numbers():
            return evaluate(*args, **kwargs)

    def _select_run(self) -> bool:
        """Choose the block for a training that begins, and return False if that training does not join."""
        self._close_own_block()  # `auto_find_batch_size` begins again within one call of `train`.
        if _block_owners and not self.is_automatic:  # A block observes the optimizers of all threads.
            raise ConfigError("another trainer of this process is training with a LoscarCallback").with_hint(
                "start each worker in a process of its own"
            )
        if not attached_blocks:
            self._run = self._make_block()
            return not self.is_automatic
        if attached_blocks[-1].session is not None:
            return False
        self._run = attached_blocks[-1]
        for name, value in self._options.items():
            self._run.options[name] = self._run.options.get(name) or value
        return True

    def _join(
        self, model: nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], start: LoopStart | None
    ) -> None:
        """Join through the selected block, and open it first if necessary."""
        if self._run not in attached_blocks:
            self._run.__enter__()
            _block_owners.add(self)
        self._run.join_trainer(model, unwrap_optimizer(optimizer), metadata, start)
        self._is_in_run = self._awaits_role = True

    def _load_results(self) -> None:
        """Read the record of an earlier process's evaluations, unless a snapshot has them or they are repeated."""
        loop, continuation, saved = self._run.loop, self._run.stage.continuation, None
        is_needed = continuation is None or not continuation.is_restart or continuation.lacks_results
        if loop is not None and loop.is_behind and is_needed:
            assert loop.local_state is not None
            load = partial(loop.local_state.load, TRAINER_RESULTS)
            saved = loop.worker.group.ask("the trainer's results", Leader.load_trainer_results, load)
        self._evaluated_until, self._results = saved or (0, None)

    def _pop_results(self) -> Any:
        """Return the loaded record once, as soon as no older snapshot can replace it, and otherwise None."""
        if (continuation := self._run.stage.continuation) is not None and continuation.is_skipping:
            return None
        results, self._results = self._results, None
        return results

    def _save_results(self, step: int, results: object) -> None:
        """Keep the trainer's record of its evaluations, which a restarted trainer does not repeat."""
        self._has_new_results = False
        splitter, worker = self._run.splitter, self._run.worker
        if self._role is not Role.MAIN or splitter is None or self._is_quiet(step):
            return
        assert worker is not None
        if worker.group.is_leader:
            splitter.local_state.save(TRAINER_RESULTS, lambda: (step, results))

    def _is_quiet(self, step: int) -> bool:
        """Return whether the trainer must not evaluate, save or log, because the model does not belong to `step`."""
        loop = self._run.loop
        return loop is not None and not loop.has_ended and (loop.is_behind or 0 < step <= self._evaluated_until)

    def _ignores_results(self, step: int) -> bool:
        return self._role is Role.TRAINS_ONLY or self._is_quiet(step)

    def _must_stop(self, step: int) -> bool:
        """Return whether the run has finished before the trainer."""
        session = self._training_session
        return session is not None and session.finished and not (self._is_quiet(step) or session._worker.is_suspended)

    def _load_global_model(self) -> bool:
        """Load the global model until its scope is closed, and return False if the local model stays instead."""
        session = self._training_session
        # With split work, the local model is the global one plus this worker's latest steps on the same data. It is
        # never older, whereas the global model stands still whenever a round waits for a slow or sleeping worker.
        if session is None or self._run.splitter is not None or session._worker.is_suspended:
            return False
        # Schedule-free optimizers derive the evaluated weights from their own copy.
        if session._worker.group.acts_alone and session._worker.flat_model.shadow_weights.tensors:
            return False
        self._run.global_model_scope.enter_context(session.global_model())
        return True

    def _report_validation(self, metrics: Mapping[str, Any]) -> None:
        # Longer names belong to parts of the loss. A missing or non-scalar value must not stop the training.
        with suppress(TypeError, ValueError, RuntimeError):
            log_validation_loss(metrics[min(filter(LOSS_NAME.match, metrics), key=len)])

    def _exit(self, error: BaseException | None) -> None:
        """Clean up after a training that may have failed, and exit the block if this callback has opened it."""
        self._patches.close()
        self._patches = Patches()
        self._is_in_run = self._awaits_role = False
        if self in _block_owners:
            _block_owners.remove(self)
            self._run.exit_block(error)
        else:
            self._run.unload_global_model(error)

    def _finish(self) -> None:
        """Wait for the final model, and then leave the model to the trainer, which may load its best one.

        Raises:
            ConfigError: If this callback has opened the block, and the trainer has ended without joining.
            SystemExit: With the status 0, on a worker that only trains, unless its script may train again.
        """
        has_missed_run = self in _block_owners and self.session is None
        self._run.finish_training()
        self._close_own_block()
        if has_missed_run:
            raise no_optimizer_step_error()

        # The rest of the script loads the best checkpoint, evaluates, saves and uploads. This worker has no
        # checkpoints, and in a shared directory it would replace the main worker's files.
        has_only_trained = self._is_in_run and not self._awaits_role and self._role is Role.TRAINS_ONLY
        if has_only_trained and not self._expects_further_run:
            log.info("the training has ended, and only the main worker runs the rest of the script", extra=KEY_FACT)
            raise SystemExit(0)
        self._run.lacks_trainer_results = has_only_trained

    def _close_own_block(self) -> None:
        if self in _block_owners:
            _block_owners.remove(self)
            self._run.close()


def _has_own_directory() -> bool:
    """Return whether the supervisor knows that the rest of this script would not replace another worker's files."""
    return bool(json.loads(os.environ.get(ATTACH_ENV_VAR, "{}")).get("has_own_directory"))


def _claim_outputs(outputs: Iterable[tuple[str, str]]) -> None:
    for directory, file_pattern in outputs:
        is_remote = "://" in str(directory)
        if not is_remote and not try_claim(Path(directory), file_pattern):
            raise ConfigError(f"another worker saves its checkpoints in {directory} too").with_hint(
                "give each worker its own output directory. For several GPUs, start one command for each GPU, or one "
                "`torchrun` for all of them (docs/gpus.md)"
            )


def is_early_stopping(callback: object) -> bool:
    return any("EarlyStop" in cls.__name__ for cls in type(callback).__mro__)
