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
from contextlib import AbstractContextManager, ExitStack, suppress
from enum import Enum, auto
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

import torch
import wrapt
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from typing_extensions import Self

from loscar._attach.loop_gate import LoopFactory, LoopGate
from loscar._attach.loops.interception import is_tuning
from loscar._attach.loops.loop import Loop
from loscar._attach.main_worker import record_role
from loscar._attach.model_discovery import (
    find_model,
    has_stepped,
    is_in_open_session,
    live_instances,
    single_search,
    trainable_parameters,
    watch_optimizers,
)
from loscar._attach.schedule_check import ScheduleCutOffCheck
from loscar._attach.splitting.batch_fingerprint import BatchFingerprinter
from loscar._attach.splitting.local_state import POSITION_KEY, find_saved_position, state_root
from loscar._attach.splitting.work_splitting import DRAIN_TIMEOUT_S
from loscar._attach.unfreezing import find_followed
from loscar._join import check_join_arguments, join, override_arguments
from loscar._torch.backward_pass import after_backward, is_in_backward
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.module_calls import set_observing
from loscar._torch.optimizer_hooks import parameters_of
from loscar._torch.patch_table import warn_if_untested
from loscar._torch.patches import Patches
from loscar._torch.private_api import check_private_api
from loscar._torch.shadow_weights import find_exact_copies, unwrap_optimizer
from loscar.session import Session
from loscar_core.errors import ConfigError, LoscarError, ModelChangedError
from loscar_core.system.earlier_files import keep_earlier_files
from loscar_core.system.script_report import ATTACH_ENV_VAR, no_optimizer_step_error

log = logging.getLogger("loscar.worker")

TRAINERS = {
    "transformers.trainer": ("train", "loscar.integrations.huggingface"),
    "lightning.pytorch.trainer.trainer": ("fit", "loscar._attach.trainers.lightning_hooks"),
    "pytorch_lightning.trainer.trainer": ("fit", "loscar._attach.trainers.lightning_hooks"),
}
"""For each module with a class `Trainer`, its training method and the module whose `install` adds the callback."""

attached_blocks: list[AttachContext] = []
"""The open `attach` blocks. A trainer's callback uses the session of the innermost."""

_optimizer_groups: WeakKeyDictionary[Optimizer, object] = WeakKeyDictionary()
"""Optimizers whose models have joined from this process. Optimizers that joined together map to the same object."""


class RunFinishedExit(SystemExit):
    """Exits the `attach` block or the process when the run finishes. Libraries do not catch a `SystemExit`."""


class Phase(Enum):
    """How far the script of an `attach` block has come."""

    WAITING = auto()  # For the first optimizer step, or for a trainer.
    JOINING = auto()  # The current call of `loscar.join` is the block's and not the script's.
    TRAINING = auto()
    ENDED = auto()
    ONE_STEP_LATE = auto()  # A single step after the end may be the unused last one of the loop.
    ALONE = auto()  # The script trains on outside of the run, and has been warned.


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
        self.phase = Phase.WAITING
        self.exit_on_finish = exit_on_finish
        self.is_superfluous: Callable[[], bool] = lambda: False  # If true, it acts like `exit_on_finish`.
        self._spans_process = spans_process
        self._schedule = ScheduleCutOffCheck()
        self._last_step_of: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()  # Values of `session.steps`.
        self._unrelated: WeakSet[Optimizer] = WeakSet()  # Optimizers that train no averaged parameter.
        self._frozen: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()  # At the join, by ID.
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
    def loop(self) -> Loop | None:
        return None if self.gate is None else self.gate.loop

    @property
    def has_training_ended(self) -> bool:
        """Whether the script has reached the end of the training with which it joined."""
        has_loop_ended = self.loop is not None and self.loop.has_ended
        return has_loop_ended or self.phase in (Phase.ENDED, Phase.ONE_STEP_LATE, Phase.ALONE)

    def __reduce__(self) -> tuple[Callable[[], AttachContext], tuple[()]]:
        """Pickle only the arguments. Lightning's `ddp_spawn` sends the callbacks to its processes in this way."""
        return partial(AttachContext, self.servers, exit_on_finish=self.exit_on_finish, options=self.options), ()

    def __enter__(self) -> Self:
        check_private_api()
        if attached_blocks and attached_blocks[0]._spans_process and attached_blocks[0].session is None:
            attached_blocks[0].close()  # The script's own block takes its place.
        self._patches = Patches()
        if ATTACH_ENV_VAR not in os.environ:  # Otherwise the supervisor has copied the files before the script started.
            self._patches.enter_context(keep_earlier_files(Path.cwd(), state_root()))
        self._patches.before_step(self._before_step)
        watch_optimizers(self._patches)
        set_observing(self._record_call, observing=True)
        self._patches.callback(set_observing, self._record_call, observing=False)
        self.gate = LoopGate()
        self._first_loss_inputs = self.gate.early_leaves
        attached_blocks.append(self)
        self._patches.callback(attached_blocks.remove, self)
        watch_trainings()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self._patches.close()
        run_finished = exc_type is RunFinishedExit
        if error is not None and not isinstance(error, LoscarError):  # A refused script must not change the model.
            self.send_remaining_progress()
        self._exit_session(None if run_finished else error)
        if self.session is None and error is None:
            raise no_optimizer_step_error()
        return run_finished

    def _exit_session(self, error: BaseException | None) -> None:
        """Leave the run as the end of a `with` block does: after an error at once, and otherwise after its end."""
        try:
            if error is None and self.loop is not None:
                self.loop.on_script_end()
        except BaseException as late_error:
            error = late_error
            raise
        finally:
            details = (None, None, None) if error is None else (type(error), error, error.__traceback__)
            self._close_gate(error)
            self.global_model_scope.__exit__(*details)
            if self.session is not None:
                self.session.__exit__(*details)

    def close(self) -> None:
        """End the block and leave the run at once, and keep the model as it is."""
        self._patches.close()
        self._close_gate()
        self.global_model_scope.close()
        if self.session is not None:
            self.session.close()

    def send_remaining_progress(self) -> None:
        """Send the training that no round has collected yet before the script ends early, if its weights are finite."""
        session = self.session
        if session is None or session.finished or session.closed or session.internals.ranks is not None:
            return
        with suppress(Exception, KeyboardInterrupt):  # The device may have failed, and the user may not want to wait.
            self.global_model_scope.close()
            storages = session.internals.flat_model.storages
            if not all(values.sum(dtype=torch.float32).isfinite() for values in storages):
                return
            if self.loop is not None:
                self.loop.on_interrupt()
            if session.status.connected and not session.drain(DRAIN_TIMEOUT_S):
                log.warning("the last steps could not be sent within %.0f s", DRAIN_TIMEOUT_S)

    def _close_gate(self, error: BaseException | None = None) -> None:
        if self.gate is not None:
            self.gate.close(error)
            self.gate = None

    def join_trainer(
        self, model: torch.nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], make_loop: LoopFactory | None
    ) -> None:
        """Join now, unless only the first optimizer step can show the model or the kind of its loop."""
        self._called_ids.add(id(model))
        trains_model = not set(map(id, model.parameters())).isdisjoint(map(id, parameters_of(optimizer)))
        if make_loop is not None and trains_model and not any(map(is_lazy, model.parameters())):
            self._find_model_and_join(optimizer, metadata, make_loop)

    def finish_training(self) -> None:
        """Wait for the final model. This must precede the loading of a best model, which would count as training."""
        self.global_model_scope.close()
        if self.session is not None and not self.session.closed and not self.has_training_ended:
            if self.finished:
                self._schedule.warn_if_cut_off()
            self.phase = Phase.ENDED
            (self.loop or self.session).finish()
            self.session.internals.step_counter.keeps_edits = True
        self._release_model()

    def _release_model(self) -> None:
        """Let a script free its trained model, unless it may still use the session, whose methods need that."""
        session = self.session
        if not self._spans_process or session is None or session.closed or session.internals.ranks is not None:
            return
        assert session.internals.servers is not None
        if session.finished and session.internals.servers.final_model() is not None:
            self._close_gate()
            self.phase = Phase.ENDED
            session.internals.release_model()

    def _on_late_step(self, optimizer: Optimizer, session: Session) -> None:
        """Leave the finished run, whose model a further training must be free to change."""
        session.close()
        if self.phase is not Phase.ONE_STEP_LATE:
            self.phase = Phase.ONE_STEP_LATE
            return
        self.phase = Phase.ALONE
        log.warning(
            "the script trains again after the end of the run, and each machine does that alone, so the run's model "
            "lacks these steps. Launch one run for each model. If plain loops train one model in stages, give --steps "
            "for all stages together"
        )

    def _refuse_new_parameters(self, optimizer: Optimizer, session: Session) -> None:
        """Raise ModelChangedError if the script has unfrozen or added parameters that the run does not average."""
        if self.loop is not None and not self.loop.is_within_run and session.status.is_main_worker:
            return  # The run was stopped earlier, so all remaining steps are skipped.
        trained = set(map(id, trainable_parameters(optimizer)))
        unsynced = trained.difference(map(id, session.internals.flat_model.parameters))
        if not (0 < len(unsynced) < len(trained) or any(key in self._frozen for key in unsynced)):
            return

        # The corrected script has other parameters, so it cannot resume this run. Finishing the run saves its model.
        session.internals.flat_model.stop_checks()
        (self.loop or session).finish()
        raise ModelChangedError(
            "the script now trains parameters that were frozen or missing when it joined, which the run cannot average"
        ).with_hint(
            "give these layers to the optimizer from the start, unfrozen and with a learning rate of 0. Or load the "
            "run's final model, which has all steps so far, and launch the next stage as a new run "
            "(docs/guides/split-work.md#unfreezing-layers)"
        )

    def _record_call(self, module: torch.nn.Module, _: object) -> AbstractContextManager[None] | None:
        self._called_ids.add(id(module))
        return None if self.gate is None else self.gate.isolate_early_call(module)

    def _before_step(self, optimizer: Optimizer) -> None:
        optimizer = unwrap_optimizer(optimizer)
        if self.session is None:
            if is_tuning():
                self._close_gate()  # The passes so far are not part of the training.
                self.gate = LoopGate()
            elif is_in_backward():
                after_backward(partial(self._join_after_step, optimizer))
            else:
                self._find_model_and_join(optimizer)
            return
        if not self.has_training_ended:
            self._before_training_step(optimizer, self.session)
        elif self.phase is not Phase.ALONE and optimizer not in self._last_step_of:  # It may complete the last step.
            self._on_late_step(optimizer, self.session)

    def _before_training_step(self, optimizer: Optimizer, session: Session) -> None:
        self._refuse_new_parameters(optimizer, session)
        step_counter = session.internals.step_counter
        if optimizer in self._unrelated:
            # An evaluation that fits a model of its own ends before the next step, whereas a part of the training
            # takes turns with the model's optimizer.
            takes_turns = session.steps != self._last_step_of[optimizer]
            if takes_turns and trainable_parameters(optimizer):
                raise _partial_average_error(optimizer)
        elif optimizer is not step_counter.optimizer:
            self._on_other_optimizer(optimizer, session)
        if optimizer is step_counter.optimizer:
            if session.internals.servers is not None and self.loop is None:  # Split work keeps the whole schedule.
                self._schedule.before_step(optimizer, has_run_finished=session.finished)
            self._start_gate_if_needed(session, optimizer)
        if session.finished and optimizer not in self._unrelated and (self.exit_on_finish or self.is_superfluous()):
            raise RunFinishedExit

    def _join_after_step(self, optimizer: Optimizer) -> None:
        """Join at the end of the first backward pass in which optimizers have stepped, and count it as one step."""
        if self.session is None:
            self._find_model_and_join(optimizer).internals.step_counter.on_optimizer_step(optimizer)

    def _start_gate_if_needed(
        self, session: Session, optimizer: Optimizer, make_loop: LoopFactory | None = None
    ) -> None:
        """Begin to skip passes if the run splits the script's work or has finished."""
        if self.gate is None:
            if session.finished:
                self.gate = LoopGate()
                self.gate.start(session, optimizer)
        elif self.gate.loop is not None:
            return
        elif session.status.splits_work:
            self.gate.history.on_training_end = self._release_model
            self.gate.start(session, optimizer, make_loop)
        else:
            self._close_gate()  # Training runs without any patches until the run has finished.

    def _on_other_optimizer(self, optimizer: Optimizer, session: Session) -> None:
        """Handle a step of an optimizer other than the one whose steps count as the worker's training steps.

        An optimizer that shares parameters with the counted optimizer replaces it immediately. Any other optimizer is
        assumed to alternate with it, as in a GAN, and replaces it only after two steps in a row.
        """
        counted = session.internals.step_counter.optimizer
        assert counted is not None
        previous_step = self._last_step_of.get(optimizer)
        self._last_step_of[optimizer] = session.steps
        if previous_step is None:
            trained_ids = set(map(id, trainable_parameters(optimizer)))
            synced_ids = set(map(id, session.internals.flat_model.parameters))
            if not trained_ids <= synced_ids:
                if any(key in self._first_loss_inputs for key in trained_ids - synced_ids):
                    raise _partial_average_error(optimizer)
                log.warning(
                    "%s trains parameters that the run does not average, because no optimizer had them when the model "
                    "joined",
                    type(optimizer).__name__,
                )
            if trained_ids.isdisjoint(synced_ids):
                self._unrelated.add(optimizer)
            if trained_ids.isdisjoint(map(id, trainable_parameters(counted))):
                return
        elif previous_step != session.steps:
            return
        self._last_step_of.pop(optimizer)
        session.register_optimizer(optimizer)

    def _find_model_and_join(
        self, optimizer: Optimizer, metadata: Mapping[str, Any] | None = None, make_loop: LoopFactory | None = None
    ) -> Session:
        set_observing(self._record_call, observing=False)
        gc.collect()  # Otherwise discarded models, as from a learning rate search, would join too.
        tokenization = sys.modules.get("transformers.tokenization_utils_base")
        tokenizer_classes = [] if tokenization is None else [tokenization.PreTrainedTokenizerBase]
        with single_search(torch.nn.Module, Optimizer, LRScheduler, Session, *tokenizer_classes):
            detected = dataset_metadata(self.gate and self.gate.history.latest_dataset)
            detected |= tokenizer_metadata(tokenizer for cls in tokenizer_classes for tokenizer in live_instances(cls))
            return self._join_with_live_objects(optimizer, {**detected, **(metadata or {})}, make_loop)

    def _join_with_live_objects(
        self, optimizer: Optimizer, metadata: Mapping[str, Any], make_loop: LoopFactory | None
    ) -> Session:
        """Find the model that `optimizer` and the script's other optimizers train, and join the run with it."""
        others = _group_with_live_optimizers(optimizer)
        if any(is_in_open_session(other, optimizer) for other in live_instances(Session)):
            raise ConfigError("this model has joined a run already through an explicit call").with_hint(
                "use only one of loscar.join, loscar.attach and LoscarCallback"
            )
        if make_loop is None and (position := find_saved_position(optimizer)):
            optimizer.param_groups[0].setdefault(POSITION_KEY, position)
        # A GAN's critic may be frozen while the generator takes the first step.
        frozen = [p for other in others if not trainable_parameters(other) for p in parameters_of(other)]
        modules = live_instances(torch.nn.Module)
        self._frozen.update((id(p), p) for m in modules for p in m.parameters(recurse=False) if not p.requires_grad)
        for p in frozen:
            p.requires_grad_(True)
        try:
            model = find_model([optimizer, *others], self._called_ids)
            if followed := find_followed(model, [optimizer, *others], override_arguments(self.options)):
                frozen += [p.requires_grad_(True) for p in followed]
                model = find_model([optimizer, *others], self._called_ids)
            is_resumed = has_stepped(optimizer) or POSITION_KEY in optimizer.param_groups[0]
            tensors = [*(p for p in model.parameters() if p.requires_grad), *model.buffers()] if is_resumed else []
            own_checkpoint = [(tensor, tensor.detach().to("cpu", copy=True)) for tensor in tensors]
            new_optimizers = [] if is_resumed else [optimizer, *others]
            copies = [pair for owner in new_optimizers for pair in find_exact_copies(owner).items()]
            session = self._join(model, metadata, optimizer=optimizer)
            session.__enter__()
        finally:
            for p in frozen:
                p.requires_grad_(False)
        log.info("%s joined run %s with %s", session.name, session.status.run_name, type(model).__name__)
        session.internals.step_counter.began_within_step = make_loop is None
        servers = session.internals.servers
        # In a run that splits the work, the batches must be equal, and a worker may finish before the last step.
        if servers is not None and not servers.status.splits_work:
            BatchFingerprinter(servers, self._patches)
        self._start_gate_if_needed(session, optimizer, make_loop)
        splitter = self.loop.splitter if self.loop else None
        if own_checkpoint and splitter is not None and splitter.try_advance_run():
            log.info("continuing from the script's own checkpoint, because the server has no later one")
            for tensor, values in own_checkpoint:  # Joining has replaced them by the older global model.
                tensor.data.copy_(values)
            flat_model = session.internals.flat_model
            flat_model.shadow_weights.reset_to_model(flat_model.storages)
        for copy, parameter in copies:  # A copy from an optimizer's constructor would take the model back.
            copy.data.copy_(parameter.data)
        return session

    def _join(self, model: torch.nn.Module, metadata: Mapping[str, Any], optimizer: Optimizer) -> Session:
        """Call `loscar.join`. The user's metadata takes precedence over the detected `metadata`."""
        options = {**self.options, "metadata": {**metadata, **(self.options.get("metadata") or {})}}
        self.phase = Phase.JOINING
        try:
            self.session = join(self.servers, model, optimizer=optimizer, **options)
        finally:
            self.phase = Phase.WAITING if self.session is None else Phase.TRAINING
        record_role(is_main=self.session.status.is_main_worker)
        return self.session


def _partial_average_error(optimizer: Optimizer) -> LoscarError:
    return ConfigError(
        "the run would average only some of the trained parameters, because the script has created a further "
        f"optimizer ({type(optimizer).__name__}) after its first step"
    ).with_hint(
        "create all optimizers before the first step, also with --no-split-work. With Pyro, replace `SVI` by a "
        "PyTorch optimizer (docs/guides/libraries.md#pyro)"
    )


@cache
def watch_trainings() -> None:
    """Pass each later training to the trainer's `LoscarCallback`, because no hook of a trainer is early enough."""
    for name in TRAINERS:
        wrapt.register_post_import_hook(_patch_trainer, name)


def _patch_trainer(module: ModuleType) -> None:
    method, integration = TRAINERS[module.__name__]

    def train(original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        callback = import_module(integration).install(trainer, module)
        if callback is None:
            return original(trainer, *args, **kwargs)
        warn_if_untested(module.__name__.partition(".")[0])
        return callback.run_training(original, trainer, *args, **kwargs)

    Patches().replace(module.Trainer, method, train)


def _group_with_live_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Find the other optimizers that belong to the same training as `optimizer`, record the group, and return them."""
    group = _optimizer_groups.get(optimizer)
    is_fresh = group is None and not has_stepped(optimizer)
    others = []
    for other in live_instances(Optimizer):
        if other is optimizer or _optimizer_groups.get(other) is not group:
            continue
        if is_fresh and has_stepped(other):  # Probably left over from an earlier notebook cell.
            continue
        others.append(other)
    _optimizer_groups.update(dict.fromkeys([optimizer, *others], group or object()))
    return others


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
    server assigns to it (docs/guides/split-work.md).

    After the run has finished, the model keeps the final global values. The loop takes its remaining steps without
    computing them, so it soon reaches its own evaluation and saving code. If the loop ends
    first, the block waits for the end of the run on exit, as `with loscar.join(...)` does.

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
