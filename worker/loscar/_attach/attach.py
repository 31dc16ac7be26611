"""Implements `loscar.attach`, which makes a training loop join a run without any change to the loop.

A global optimizer hook finds the model just before the first optimizer step and joins with it. From then on, each
optimizer step counts as a local step. A trainer gets its callback, which joins before the first pass.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

import torch
import wrapt
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from typing_extensions import Self

from loscar._attach.cooldown import Cooldown
from loscar._attach.found_training import FoundTraining
from loscar._attach.life_cycle import LifeCycle, Phase
from loscar._attach.loop_gate import LoopFactory, LoopGate
from loscar._attach.loops.endless_loop import EndlessLoopCheck, expects_interrupt
from loscar._attach.loops.interception import is_called_from, is_tuning
from loscar._attach.loops.loop import Loop
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_history import ScriptHistory
from loscar._attach.loops.site_loop import SiteLoop
from loscar._attach.main_worker import record_role
from loscar._attach.model_discovery import (
    live_instances,
    single_search,
    watch_optimizers,
)
from loscar._attach.optimizer_roles import OptimizerRoles, new_parameters_error
from loscar._attach.splitting.local_state import state_root
from loscar._attach.splitting.splitter import DRAIN_TIMEOUT_S, Splitter
from loscar._attach.unfreezing import FrozenWriteCheck
from loscar._join import check_join_arguments, join, override_arguments
from loscar._sync.worker import Worker
from loscar._torch.backward_pass import after_backward, is_in_backward
from loscar._torch.cuda_graphs import refuse_capture
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.module_calls import set_observing
from loscar._torch.optimizer_hooks import parameters_of
from loscar._torch.patch_table import warn_if_untested
from loscar._torch.patches import Patches
from loscar._torch.private_api import check_private_api
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar._torch.weight_files import watch_weight_files
from loscar.session import Session
from loscar_core.errors import LoscarError
from loscar_core.project.earlier_files import keep_earlier_files
from loscar_core.project.file_watcher import FileWatcher, watching
from loscar_core.project.script_report import ATTACH_ENV_VAR, no_optimizer_step_error
from loscar_core.project.used_files import UsedFiles
from loscar_core.system.log_handler import KEY_FACT
from loscar_proto.migration.directories import migrate_directory

log = logging.getLogger("loscar.worker")

TRAINERS = {
    "transformers.trainer": ("train", "loscar.integrations.huggingface"),
    "lightning.pytorch.trainer.trainer": ("fit", "loscar._attach.trainers.lightning_hooks"),
    "pytorch_lightning.trainer.trainer": ("fit", "loscar._attach.trainers.lightning_hooks"),
}
"""For each module with a class `Trainer`, its training method and the module that finds or adds its callback."""

attached_blocks: list[AttachContext] = []
"""The open `attach` blocks. A trainer's callback uses the session of the innermost."""


class RunFinishedExit(SystemExit):
    """Exits the `attach` block or the process when the run finishes. Libraries do not catch a `SystemExit`."""


class RunFinishedInterrupt(RunFinishedExit, KeyboardInterrupt):
    """Leaves the endless loop of a script that saves its results after Ctrl+C."""


class AttachContext:
    """The context manager of `loscar.attach`, which joins a run just before the first optimizer step in its block.

    Args:
        servers: The server address, or None to use the environment variable LOSCAR_JOIN.
        exit_on_finish: Whether to exit the block at the first step after the run has finished.
        options: Further keyword arguments for `loscar.join`.
        spans_process: Whether the block surrounds a whole script, which therefore cannot use its session.

    Attributes:
        session: The session, or None before the first optimizer step.
    """

    _roles: OptimizerRoles  # These two exist from the join on.
    _endless_loop: EndlessLoopCheck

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
        self.options = dict(options)
        self._called_ids: set[int] = set()  # Of the outermost modules that the training has called before joining.
        self.global_model_scope = ExitStack()  # Open while a trainer's module holds the global model.
        self.servers = servers
        self.gate: LoopGate | None = None
        self.life = LifeCycle()
        self.exit_on_finish = exit_on_finish
        self.is_superfluous: Callable[[], bool] = lambda: False  # If true, it acts like `exit_on_finish`.
        self._spans_process = spans_process
        self._has_trainer = False
        self._site_loop: SiteLoop | None = None
        self._patches = Patches()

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
        return None if self.gate is None else self.gate.loop

    @property
    def splitter(self) -> Splitter | None:
        """The object that assigns passes, or None unless the run splits the work and something is left to train."""
        return None if self.loop is None else self.loop.splitter

    @property
    def history(self) -> ScriptHistory | None:
        follower = self.gate or self._site_loop
        return None if follower is None else follower.history

    @property
    def is_updating(self) -> bool:
        """Whether only some of the parameters may have received the current step."""
        return self.gate is not None and self.gate.is_updating

    def __reduce__(self) -> tuple[Callable[[], AttachContext], tuple[()]]:
        """Pickle only the arguments. Lightning's `ddp_spawn` sends the callbacks to its processes in this way."""
        return partial(AttachContext, self.servers, exit_on_finish=self.exit_on_finish, options=self.options), ()

    def __enter__(self) -> Self:
        check_private_api()
        if attached_blocks and attached_blocks[0]._spans_process and attached_blocks[0].session is None:
            attached_blocks[0].close()  # The script's own block takes its place.
        self._patches = Patches()
        if ATTACH_ENV_VAR not in os.environ:  # Otherwise all of this has begun before the script's first line.
            migrate_directory(state_root())
            record = UsedFiles(Path.cwd(), state_root(), is_shared=False)
            self._patches.enter_context(keep_earlier_files(record))
            self._patches.enter_context(watching(FileWatcher(record)))
            watch_weight_files(self._patches)
        self._patches.before_step(self._before_step, is_guard=True)
        watch_optimizers(self._patches)
        if torch.distributed.is_available():
            self._patches.replace(torch.distributed, "destroy_process_group", self._on_teardown)
        set_observing(self._record_call, observing=True)
        self._patches.callback(set_observing, self._record_call, observing=False)
        self.gate = LoopGate(self.life)
        attached_blocks.append(self)
        self._patches.callback(attached_blocks.remove, self)
        watch_trainings()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        return self.exit_block(error)

    def exit_block(self, error: BaseException | None) -> bool:
        """End the block as `with` does after `error`, and return whether that error only reports the run's end."""
        self._patches.close()
        run_finished = isinstance(error, RunFinishedExit)
        if error is not None and not isinstance(error, LoscarError):  # A refused script must not change the model.
            self.send_remaining_progress()

        # A trainer that is not the main worker exits after its training, which the run must not count as a failure.
        has_exited_normally = self.life.has_ended and isinstance(error, SystemExit) and not error.code
        self._exit_session(None if run_finished or has_exited_normally else error)
        if self.session is None and error is None:
            raise no_optimizer_step_error()
        return run_finished

    def _exit_session(self, error: BaseException | None) -> None:
        """Leave the run as the end of a `with` block does: after an error at once, and otherwise after its end."""
        try:
            if error is None and self.loop is not None:
                self.loop.finish()
        except BaseException as late_error:
            error = late_error
            raise
        finally:
            self._close_gate(error)
            self.unload_global_model(error)
            if self.worker is not None:
                with nullcontext() if error else self._updating_last_saves():
                    self.worker.exit_block(error)

    def _updating_last_saves(self) -> AbstractContextManager[None]:
        """Return a context whose final model replaces the local one in the files saved after a site's last step."""
        return nullcontext() if self._site_loop is None else self._site_loop.ending()

    def unload_global_model(self, error: BaseException | None) -> None:
        """Close `global_model_scope` as the end of a `with` block does after `error`."""
        details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
        self.global_model_scope.__exit__(*details)

    def close(self) -> None:
        """End the block and leave the run at once, and keep the model as it is."""
        self._patches.close()
        self._close_gate()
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
            storages = worker.flat_model.storages
            if not all(worker.group.gather(all(values.sum(dtype=torch.float32).isfinite() for values in storages))):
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
                self.loop.finish()
            else:
                with self._updating_last_saves():
                    worker.finish_unless_leaving()
        destroy(group)

    def _close_gate(self, error: BaseException | None = None) -> None:
        if self.gate is not None:
            self.gate.close(error)
            self.gate = None

    def join_trainer(
        self, model: torch.nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], make_loop: LoopFactory | None
    ) -> None:
        """Join now, unless only the first optimizer step can show the model or the kind of its loop."""
        self._has_trainer = True
        self._called_ids.add(id(model))
        trains_model = not set(map(id, model.parameters())).isdisjoint(map(id, parameters_of(optimizer)))
        if make_loop is not None and trains_model and not any(map(is_lazy, model.parameters())):
            self._find_model_and_join(optimizer, metadata, make_loop)

    def finish_training(self) -> None:
        """Wait for the final model. This must precede the loading of a best model, which would count as training."""
        self.global_model_scope.close()
        if self.worker is not None and not self.worker.closed and not self.life.has_ended:
            (self.loop or self.worker).finish()
            self.life.enter(Phase.ENDED)
            self.worker.step_counter.keeps_edits = True
        self._release_model()

    def _release_model(self) -> None:
        """Let a script free its trained model, unless it may still use the session, whose methods need that."""
        worker = self.worker
        if self._spans_process and worker is not None and worker.can_release_model:
            self._close_gate()
            worker.release_model()

    def _on_late_step(self, optimizer: Optimizer, worker: Worker) -> None:
        """Leave the finished run, whose model a further training must be free to change."""
        worker.close()
        if self.life.phase is not Phase.ONE_STEP_LATE:
            self.life.enter(Phase.ONE_STEP_LATE)
            return
        if worker.status.splits_work and self._roles.trains_unfrozen_parameters(optimizer):
            raise new_parameters_error()

        self.life.enter(Phase.ALONE)
        log.warning(
            "the script trains again after the end of the run, and this machine does that alone, so the run's model "
            "lacks these steps. Launch one run for each model. If plain loops train one model in stages, give --steps "
            "for all stages together"
        )

    def _record_call(self, module: torch.nn.Module, _: object) -> AbstractContextManager[None] | None:
        self._called_ids.add(id(module))
        assert self.gate is not None  # Calls are observed only until the join.
        return self.gate.isolate_early_call(module)

    def _before_step(self, optimizer: Optimizer) -> None:
        optimizer = unwrap_optimizer(optimizer)
        if not self.life.has_ended:
            refuse_capture()
        if self.worker is None:
            if is_tuning():
                self._close_gate()  # The passes so far are not part of the training.
                self.gate = LoopGate(self.life)
            elif is_called_from("torch.distributed.checkpoint.state_dict"):  # It steps to create an optimizer's state.
                return
            elif is_in_backward():
                after_backward(partial(self._join_after_step, optimizer))
            else:
                self._find_model_and_join(optimizer)
            return
        if not self.life.has_ended:
            self._before_training_step(optimizer, self.worker)
        elif self.life.phase is not Phase.ALONE and not self._roles.is_further_optimizer(optimizer):
            # A further optimizer may only be completing the last step, whereas this one begins another.
            self._on_late_step(optimizer, self.worker)

    def _refuse_new_parameters(self, optimizer: Optimizer | None, worker: Worker) -> None:
        """Finish the run and raise ModelChangedError if `optimizer` trains parameters that the run does not average."""
        if optimizer is None or self.life.has_ended or not self._roles.trains_new_parameters(optimizer):
            return

        # If the run was stopped earlier, the main worker skips all remaining steps, whatever they would train.
        was_stopped = self.loop is not None and not self.loop.is_within_run and worker.status.is_main_worker
        if not was_stopped:
            # A corrected script has other parameters and cannot resume this run. Finishing the run saves its model.
            worker.flat_model.stop_checks()
            (self.loop or worker).finish()
            raise new_parameters_error()

    def _before_training_step(self, optimizer: Optimizer, worker: Worker) -> None:
        if self._site_loop is not None:
            self._site_loop.prepare_step(optimizer)
        self._refuse_new_parameters(optimizer, worker)
        loop = self.loop
        self._roles.before_step(optimizer, worker.steps if loop is None else loop.position.step)
        # The run has not split the work, but now all remaining passes are skipped.
        needs_gate = self.gate is None and worker.finished and worker.can_replay
        if needs_gate and optimizer is worker.step_counter.optimizer:
            if self._site_loop is not None:
                self._site_loop.close()
            self.gate = LoopGate(self.life)
            self.gate.start(worker, optimizer)

        if worker.finished and optimizer not in self._roles.unrelated:
            if self.exit_on_finish or self.is_superfluous():
                raise RunFinishedExit
            self._leave_endless_loop(worker)

    def _leave_endless_loop(self, worker: Worker) -> None:
        """Interrupt a script that would skip its steps forever, as its user would have had to."""
        if self._endless_loop.is_endless(worker.group.gather):
            log.info("the run has finished, and the script's loop has no end, so it is interrupted", extra=KEY_FACT)
            raise RunFinishedInterrupt if expects_interrupt() else RunFinishedExit

    def _join_after_step(self, optimizer: Optimizer) -> None:
        """Join at the end of the first backward pass in which optimizers have stepped, and count it as one step."""
        if self.session is None:
            self._find_model_and_join(optimizer).step_counter.on_optimizer_step(optimizer)

    def _find_model_and_join(
        self, optimizer: Optimizer, metadata: Mapping[str, Any] | None = None, make_loop: LoopFactory | None = None
    ) -> Worker:
        """Find the model that `optimizer` and the script's other optimizers train, and join the run with it."""
        gate = self.gate
        assert gate is not None
        set_observing(self._record_call, observing=False)
        gc.collect()  # Otherwise discarded models, as from a learning rate search, would join too.
        tokenization = sys.modules.get("transformers.tokenization_utils_base")
        tokenizer_classes = [] if tokenization is None else [tokenization.PreTrainedTokenizerBase]
        with single_search(torch.nn.Module, Optimizer, LRScheduler, Worker, *tokenizer_classes):
            # Find the training.
            training = FoundTraining(optimizer, is_plain_loop=make_loop is None)
            detected = dataset_metadata(gate.history.latest_dataset)
            detected |= tokenizer_metadata(tokenizer for cls in tokenizer_classes for tokenizer in live_instances(cls))

            # Join the run.
            with training.prepare_model(self._called_ids, override_arguments(self.options)) as model:
                worker = self._join(model, {**detected, **(metadata or {})}, optimizer)
            worker.step_counter.began_within_step = make_loop is None
            self._roles = OptimizerRoles(worker, training.frozen, gate.early_leaves)
            self._roles.warn_about_untrained_inputs(training.optimizers)
            self._endless_loop = EndlessLoopCheck(TrainingLoops(gate.history.setup_stacks, gate.history.started_at))
            FrozenWriteCheck(worker, self._patches)
            if worker.status.splits_work:
                gate.history.on_training_end = self._release_model
                gate.before_question = lambda: self._refuse_new_parameters(worker.step_counter.optimizer, worker)
                gate.start(worker, optimizer, make_loop)
            else:
                self._close_gate()
                Cooldown(worker, self._patches)
                if not self._has_trainer:
                    self._site_loop = SiteLoop(worker, gate.history, self.finish_training, self._patches)

        # Joining has replaced the weights by the global model.
        splitter = self.splitter
        if training.has_own_checkpoint and splitter is not None and splitter.try_advance_run():
            log.info("continuing from the script's own checkpoint, because the server has no later one", extra=KEY_FACT)
            training.restore_checkpoint(worker)
        training.update_optimizer_copies()
        return worker

    def _join(self, model: torch.nn.Module, metadata: Mapping[str, Any], optimizer: Optimizer) -> Worker:
        """Call `loscar.join`. The user's metadata takes precedence over the detected `metadata`."""
        options = {**self.options, "metadata": {**metadata, **(self.options.get("metadata") or {})}}
        self.life.enter(Phase.JOINING)
        try:
            self.session = session = join(self.servers, model, optimizer=optimizer, **options).__enter__()
        finally:
            self.life.enter(Phase.WAITING if self.session is None else Phase.JOINED)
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

    Patches().replace(module.Trainer, method, train)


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
