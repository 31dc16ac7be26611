"""Implements `loscar.attach`, which makes a training loop join a run without any change to the loop.

A global optimizer hook finds the model just before the first optimizer step and joins with it. From then on, each
optimizer step counts as a local step. A trainer gets its callback, which joins before the first pass. What happens at
each event is up to the block's current stage.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

import torch
import wrapt
from torch.optim import Optimizer
from typing_extensions import Self

from loscar._attach.loops.loop import Loop, LoopStart
from loscar._attach.main_worker import record_role
from loscar._attach.model_discovery import record_step, watch_optimizers
from loscar._attach.splitting.local_state import state_root
from loscar._attach.splitting.splitter import DRAIN_TIMEOUT_S, Splitter
from loscar._attach.stages.observing import Observing
from loscar._attach.stages.stage import Stage
from loscar._hooks.distributed import DESTROY_GROUP
from loscar._hooks.optimizer import is_fast_step
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import TRAINING
from loscar._hooks.trainers import FIT, TRAIN, warn_if_untested
from loscar._join import check_join_arguments, join
from loscar._sync.worker import RunFinishedExit, Worker
from loscar._torch.weight_files import watch_weight_files
from loscar.session import Session
from loscar_core.errors import LoscarError
from loscar_core.project.earlier_files import keep_earlier_files
from loscar_core.project.file_watcher import FileWatcher, watching
from loscar_core.project.script_report import ATTACH_ENV_VAR, Orders, no_optimizer_step_error
from loscar_core.project.used_files import UsedFiles
from loscar_core.system.log_handler import KEY_FACT
from loscar_proto.migration.directories import migrate_directory

log = logging.getLogger("loscar.worker")

TRAINERS = {
    "transformers.trainer": (TRAIN, "loscar.integrations.huggingface"),
    "lightning.pytorch.trainer.trainer": (FIT, "loscar._attach.trainers.lightning_hooks"),
    "pytorch_lightning.trainer.trainer": (FIT, "loscar._attach.trainers.lightning_hooks"),
}
"""For each module with a class `Trainer`, its training method and the module that finds or adds its callback."""

attached_blocks: list[AttachContext] = []
"""The open `attach` blocks. A trainer's callback uses the session of the innermost."""


class AttachContext:
    """The context manager of `loscar.attach`, which joins a run just before the first optimizer step in its block.

    Args:
        servers: The server address, or None to use the environment variable LOSCAR_JOIN.
        exit_on_finish: Whether to exit the block at the first step after the run has finished.
        options: Further keyword arguments for `loscar.join`.
        spans_process: Whether the block surrounds a whole script, which therefore cannot use its session.

    Attributes:
        session: The session, or None before the first optimizer step.
        stage: Handles the script's events.
        patches: Closed when the block ends, before the session is.
        global_model_scope: Open while a trainer's module holds the global model.
        orders_dir: The directory whose `Orders.has_first_succeeded` acts like `exit_on_finish`, or None.
        is_joining: Whether the block is within its call of `loscar.join`.
        is_interrupted: Whether a signal has asked the script to stop, so that the end of its loop is not the run's.
        lacks_trainer_results: Whether the script goes on after a trainer that has not evaluated or saved here.
        asks_if_catching_up: Whether the script has called `is_catching_up`.
    """

    def __init__(
        self,
        servers: str | None,
        *,
        exit_on_finish: bool,
        options: dict[str, Any],
        spans_process: bool = False,
    ) -> None:
        check_join_arguments(options)
        self.session: Session | None = None
        self.stage = Stage()
        self.patches = Patches()
        self.options = dict(options)
        self.global_model_scope = ExitStack()
        self.servers = servers
        self.exit_on_finish = exit_on_finish
        self.orders_dir: Path | None = None
        self.is_joining = False
        self.is_interrupted = False
        self.lacks_trainer_results = False
        self.asks_if_catching_up = False
        self._spans_process = spans_process

    @property
    def finished(self) -> bool:
        """Whether the run has finished. The model then holds the final global model."""
        return self.session is not None and self.session.finished

    @property
    def progress(self) -> float | None:
        """The completed fraction of the run: 0 before joining, and None if the run has no fixed length."""
        return 0.0 if self.session is None else self.session.progress

    @property
    def worker(self) -> Worker | None:
        return None if self.session is None else self.session._worker

    @property
    def loop(self) -> Loop | None:
        return self.stage.loop

    @property
    def splitter(self) -> Splitter | None:
        """The object that assigns passes, or None unless the run splits the work and something is left to train."""
        return None if self.loop is None else self.loop.splitter

    @property
    def exits_on_finish(self) -> bool:
        return self.exit_on_finish or (self.orders_dir is not None and Orders.read(self.orders_dir).has_first_succeeded)

    def __reduce__(self) -> tuple[Callable[[], AttachContext], tuple[()]]:
        """Pickle only the arguments. Lightning's `ddp_spawn` sends the callbacks to its processes in this way."""
        return partial(AttachContext, self.servers, exit_on_finish=self.exit_on_finish, options=self.options), ()

    def __enter__(self) -> Self:
        TRAINING.require()
        if attached_blocks and attached_blocks[0]._spans_process and attached_blocks[0].session is None:
            attached_blocks[0].close()  # The script's own block takes its place.
        self.patches = Patches()
        if ATTACH_ENV_VAR not in os.environ:  # Otherwise all of this has begun before the script's first line.
            migrate_directory(state_root())
            record = UsedFiles(Path.cwd(), state_root(), is_shared=False)
            self.patches.enter_context(keep_earlier_files(record))
            self.patches.enter_context(watching(FileWatcher(record)))
            watch_weight_files(self.patches)
        self.patches.observe_steps(self)
        watch_optimizers(self.patches)
        if torch.distributed.is_available():
            self.patches.wrap(DESTROY_GROUP, self._on_teardown)
        self.enter(Observing(self))
        attached_blocks.append(self)
        self.patches.callback(attached_blocks.remove, self)
        watch_trainings()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return self.exit_block(error)

    def exit_block(self, error: BaseException | None) -> bool:
        """End the block as `with` does after `error`, and return whether that error only reports the run's end."""
        self.patches.close()
        run_finished = isinstance(error, RunFinishedExit)
        if error is not None and not isinstance(error, LoscarError):  # A refused script must not change the model.
            self.send_remaining_progress()

        # A trainer that is not the main worker exits after its training, which the run must not count as a failure.
        has_exited_normally = self.stage.has_ended and isinstance(error, SystemExit) and not error.code
        self._exit_session(None if run_finished or has_exited_normally else error)
        if self.session is None and error is None:
            raise no_optimizer_step_error()
        return run_finished

    def _exit_session(self, error: BaseException | None) -> None:
        """Leave the run as the end of a `with` block does: after an error at once, and otherwise after its end."""
        try:
            if error is None and self.loop is not None:
                self.end_loop()
        except BaseException as late_error:
            error = late_error
            raise
        finally:
            ending = nullcontext() if error else self.stage.ending()
            self._close_stage(error)
            self.unload_global_model(error)
            if self.worker is not None:
                with ending:
                    self.worker.exit_block(error)

    def unload_global_model(self, error: BaseException | None) -> None:
        """Close `global_model_scope` as the end of a `with` block does after `error`."""
        details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
        self.global_model_scope.__exit__(*details)

    def close(self) -> None:
        """End the block and leave the run at once, and keep the model as it is."""
        self.patches.close()
        self._close_stage()
        self.global_model_scope.close()
        if self.session is not None:
            self.session.close()

    def send_remaining_progress(self) -> None:
        """Send the training that no round has collected yet before the script ends early, if its weights are finite."""
        worker = self.worker
        if worker is None or not worker.can_drain:
            return

        with suppress(Exception, KeyboardInterrupt):  # The device may have failed, and the user may not want to wait.
            self.global_model_scope.close()
            if not all(worker.group.gather(worker.flat_model.has_finite_weights())):
                return

            if (splitter := self.splitter) is not None:
                splitter.on_interrupt()
            if worker.status.connected and not worker.drain(DRAIN_TIMEOUT_S):
                log.warning("the last steps could not be sent within %.0f s", DRAIN_TIMEOUT_S)

    def _on_teardown(self, destroy: Callable[..., None], group: object = None) -> None:
        """Finish the run, or leave it after an interrupt, while the ranks can still exchange their values."""
        worker = self.worker
        if worker is not None and worker.group.size > 1 and group in (None, torch.distributed.group.WORLD):
            if worker.group.stops_together or sys.exc_info()[1] is not None:
                self.send_remaining_progress()
            elif self.loop is not None and not worker.closed:
                self.end_loop()
            else:
                with self.stage.ending():
                    worker.finish_unless_leaving()
        destroy(group)

    def _close_stage(self, error: BaseException | None = None) -> None:
        stage = self.stage
        self.enter(Stage(has_ended=stage.has_ended))
        stage.close()
        stage.explain(error)

    # --- The script's events --------------------------------------------------------------------------------

    def enter(self, stage: Stage) -> None:
        self.stage = stage

    def before_step(self, optimizer: Optimizer) -> None:
        self.stage.before_step(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        if not is_fast_step():
            record_step(optimizer)
        self.stage.after_step(optimizer)

    def join_trainer(
        self, model: torch.nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], start: LoopStart | None
    ) -> None:
        """Join for a trainer that is about to begin. Without `start`, its loop counts as a plain one."""
        assert isinstance(self.stage, Observing)
        self.stage.join_trainer(model, optimizer, metadata, start)

    def end_loop(self) -> None:
        """Wait for the final model, because the loop has taken its last step."""
        self.stage.finish()

    def finish_training(self) -> None:
        """Wait for the final model. This must precede the loading of a best model, which would count as training."""
        self.global_model_scope.close()
        if self.worker is not None and not self.worker.closed and not self.stage.has_ended:
            self.end_loop()
            self.worker.step_counter.keeps_edits = True
        if self._spans_process:  # Otherwise the script may still use the session, whose methods need the model.
            self.stage.release_model()

    def join(self, model: torch.nn.Module, metadata: Mapping[str, Any], optimizer: Optimizer) -> Worker:
        """Call `loscar.join`. The user's metadata takes precedence over the detected `metadata`."""
        options = {**self.options, "metadata": {**metadata, **(self.options.get("metadata") or {})}}
        self.is_joining = True
        try:
            self.session = session = join(self.servers, model, optimizer=optimizer, **options).__enter__()
        finally:
            self.is_joining = False
        record_role(is_main=session.status.is_main_worker)
        log_join(session, model)
        return session._worker


def log_join(session: Session, model: torch.nn.Module) -> None:
    log.info("%s joined run %s with %s", session.name, session.status.run_name, type(model).__name__, extra=KEY_FACT)


@cache
def watch_trainings() -> None:
    """Pass each later training to the trainer's `LoscarCallback`, because no hook of a trainer is early enough."""
    for name in TRAINERS:
        wrapt.register_post_import_hook(_patch_trainer, name)


def _patch_trainer(module: ModuleType) -> None:
    method, integration_name = TRAINERS[module.__name__]

    def train(original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        integration = import_module(integration_name)
        callback = integration.find_callback(trainer)
        if callback is None:
            if not attached_blocks:
                return original(trainer, *args, **kwargs)
            callback = integration.add_callback(trainer, module)
        warn_if_untested(module.__name__.partition(".")[0])
        return callback.run_training(original, trainer, *args, **kwargs)

    Patches().wrap(method, train, module.Trainer)


def attach(
    servers: str | None = None,
    *,
    exit_on_finish: bool = False,
    **options: Any,
) -> AttachContext:
    """Return a context manager in which the first model that a PyTorch optimizer trains joins a run.

    Use this for a library whose training loop you cannot change. The model joins just before the first optimizer step,
    together with the models of all other optimizers that exist by then. Each optimizer step counts as a local step.
    The trainers of Transformers and Lightning get a `LoscarCallback`, unless they have one.

    If the server was started with `--steps` or `--split-work`, this worker computes only the micro-batches that the
    server assigns to it (docs/scripts.md).

    After the run has finished, the model keeps the final global values. The loop takes its remaining steps without
    computing them, so it soon reaches its own evaluation and saving code. A loop without an end is interrupted. If the
    loop ends first, the next use of the model waits for the final one, and so does the end of the block.

    Args:
        servers: The server address, in any form that `loscar.join` accepts. None uses the environment variable
            LOSCAR_JOIN.
        exit_on_finish: Whether to exit the block as soon as the run has finished, which also works for loops without a
            `DataLoader`. This skips whatever the library does after its loop, such as saving.
        **options: Further keyword arguments for `loscar.join`.

    Returns:
        A context manager with the attributes `session` (None before the first step), `finished` and `progress`. It can
            be passed to `loscar.lr_scheduler` in place of a session.

    Raises:
        ConfigError: If an option has a wrong type. At the first step, if the optimizer trains a copy of the weights.
            On exit, if no optimizer has taken a step.
        LoscarError: At any step, for the same reasons as in `loscar.join` and `Session.step`.
        ResourceError: On entry, if the files from the script's earlier start in this run cannot be copied.
        SystemExit: With the status 0, when a trainer ends that has split the work and is not the main worker.

    Example:
        >>> with loscar.attach(address) as run:
        ...     for inputs, targets in loader:  # Or any library's fit().
        ...         optimizer.zero_grad()
        ...         loss_fn(model(inputs), targets).backward()
        ...         optimizer.step()
        >>> run.finished
        True
    """
    return AttachContext(servers, exit_on_finish=exit_on_finish, options=options)


__all__ = ["AttachContext", "attach"]
