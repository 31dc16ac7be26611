"""Patches data loaders, backward passes and optimizer steps, so that a `Loop` can decide which of them are computed."""

from __future__ import annotations

import dis
import logging
import re
import sys
import threading
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import cached_property
from typing import Any
from weakref import WeakSet, WeakValueDictionary, ref

import torch
from torch.amp import GradScaler
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakTensorKeyDictionary

from loscar._attach.life_cycle import LifeCycle, Phase
from loscar._attach.loading.batch_loading import BatchLoading
from loscar._attach.loops.asking_loop import AskingLoop
from loscar._attach.loops.interception import call_site, module_depth
from loscar._attach.loops.loop import BackwardCall, Loop, LoopAdapter, scale_losses
from loscar._attach.loops.script_history import ScriptHistory
from loscar._attach.loops.script_source import current_stack, is_library_code
from loscar._attach.model_discovery import live_instances, trainable_parameters
from loscar._attach.random_numbers import OwnRandomNumbers, unless_checkpointed
from loscar._attach.replay.replayed_loop import ReplayedLoop
from loscar._sync.splitting.work_splitting import ASK_REMEDY, cannot_split_error
from loscar._sync.worker import Worker
from loscar._torch.backward_pass import iter_graph
from loscar._torch.patches import Patches
from loscar._torch.private_api import disable_dynamo, find_update_rule
from loscar._torch.script_clock import script_clock
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.project.script_report import no_optimizer_step_error
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

STEP_IN_BACKWARD = "its optimizer steps inside the backward pass", "step after the backward pass"
LOOP_WITH_RANKS = (
    "its ranks can skip a step together only in the Trainer of Transformers, or in a loop that calls should_compute",
    f"{ASK_REMEDY}. To let each machine train all of its batches instead, call `loscar.join` in the script",
)
"""The reasons and the remedies of refusals."""

MIN_PASSES_WITHOUT_OPTIMIZER = 4
"""From this number of backward passes on, each power of two checks whether the script updates its weights by hand."""

MACHINE_ERRORS = LoscarError, OSError, MemoryError, ImportError, torch.cuda.OutOfMemoryError
MACHINE_ERROR_TEXT = re.compile(r"out of memory|allocate memory|CUDA error|DataLoader worker")
"""Errors that skipping does not cause. PyTorch reports some of them as a plain RuntimeError."""

LoopFactory = Callable[[Worker, Optimizer, Patches, ScriptHistory], LoopAdapter]

_open_gates: list[LoopGate] = []

_joined_runs: MutableMapping[torch.Tensor, str] = WeakTensorKeyDictionary()
"""The `start_id` of the run in which a model has last trained, by the model's first parameter."""


def repeated_training_error(kind: str) -> LoscarError:
    """Return the error for a notebook cell that runs again with the "model" or the "trainer" of its first attempt.

    Its loop would begin anew, but its optimizer, its schedule and its random numbers have advanced.
    """
    return ConfigError(f"this {kind} has already trained in the run, so its training cannot start again").with_hint(
        "first run the code again that sets the seed and creates the model, the optimizer and the trainer. The run "
        "then continues at the step at which it was interrupted"
    )


class _SkippedStepError(Exception):
    """Leaves an optimizer's `step` after its closure, before the parameters change."""


def _has_own_cause(error: Exception) -> bool:
    """Return whether an error is about the machine, or the script has raised it on purpose."""
    if isinstance(error, MACHINE_ERRORS) or MACHINE_ERROR_TEXT.search(str(error)):
        return True
    entry = error.__traceback__
    if entry is None or isinstance(error, AssertionError):  # An assertion may be about what a pass leaves behind.
        return False
    while entry.tb_next is not None:
        entry = entry.tb_next
    code = entry.tb_frame.f_code
    return not is_library_code(code) and dis.opname[code.co_code[entry.tb_lasti]] == "RAISE_VARARGS"


def _iter_leaves(losses: object) -> Iterator[torch.Tensor]:
    return (node.variable for node in iter_graph(losses) if hasattr(node, "variable"))


def _iter_parameters(losses: object) -> Iterator[torch.Tensor]:
    """Yield the parameters that a backward pass from `losses` would reach."""
    return (leaf for leaf in _iter_leaves(losses) if isinstance(leaf, torch.nn.Parameter))


def _check_start(worker: Worker, *, is_in_backward: bool) -> None:
    """Say why a script will skip all of its passes, or raise ConfigError if it cannot share them."""
    if worker.status.splits_work and worker.finished:
        log.info("the run has finished, so the script skips its training and gets the final model", extra=KEY_FACT)
    elif worker.finished:
        log.info(
            "the run has finished, so the script's remaining training steps are skipped; "
            "`loscar join --exit-on-finish` would end the script now, without its own evaluation and saving",
            extra=KEY_FACT,
        )
    elif _joined_runs.get(worker.flat_model.parameters[0]) == worker.status.start_id:
        raise repeated_training_error("model")
    elif is_in_backward:
        raise cannot_split_error(*STEP_IN_BACKWARD)


class LoopGate:
    """Passes a script's backward calls and optimizer steps to the `LoopAdapter` that suits it.

    Until `start`, it only records them. A script may take steps before it joins, because a gradient scaler omits the
    optimizer's step after an overflow.

    Attributes:
        adapter: The adapter, or None before `start`.
        loop: The loop of that adapter.
        before_question: Called by `should_compute`. Such a loop may skip its optimizer steps, and their checks.
        early_leaves: The tensors to which the backward calls before `start` have given a gradient, by ID.
    """

    def __init__(self, life: LifeCycle) -> None:
        self.adapter: LoopAdapter | None = None
        self.loop: Loop | None = None
        self.before_question: Callable[[], None] = lambda: None
        self.early_leaves: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
        self.history = ScriptHistory([current_stack()], life)
        self._patches = Patches()
        self._patched_cell_ids: set[int] = set()  # The patches keep these cells alive.
        self._step_depth = sys.maxsize  # The `module_depth` of the optimizer's steps.
        self._is_in_backward = False
        self._is_in_step = False
        self._is_graph_retained = False
        self._num_step_calls = 0
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        self._finished: list[ref[Optimizer]] = []  # The optimizers that have completed the latest update.
        self._passes_at_update = -1
        self._patches.replace(torch.autograd, "backward", self._on_backward)
        self._patches.replace(GradScaler, "step", self._on_scaler_step)
        self._patches.replace(GradScaler, "unscale_", self._on_unscale)
        self._patches.callback(register_module_parameter_registration_hook(self._on_new_parameter).remove)
        self._probe: tuple[torch.Tensor, torch.Tensor] | None = None  # A parameter and its earlier norm.
        self._has_new_parameters = False  # Since `start`.
        self._early_pass = self._patches.enter_context(ExitStack())  # From `should_compute` to the backward call.
        all_threads = Patches()  # A script may load its batches in the background.
        BatchLoading(all_threads, self.history, self._prepare_loading)
        self._patches.callback(all_threads.close)
        _open_gates.append(self)

    def _on_new_parameter(self, *_: object) -> None:
        history = self.history
        self._has_new_parameters |= self.loop is not None
        if len(history.setup_stacks) == 1 and self.loop is None and not history.backward_sites:
            history.setup_stacks.append(current_stack())

    @cached_property
    def _early_random_numbers(self) -> OwnRandomNumbers:
        """The generators for the passes before joining.

        Every machine computes these passes, but dropout draws from another generator on a GPU than on a CPU, and its
        number of draws depends on the micro-batch size.
        """
        return OwnRandomNumbers(0, torch.device("cuda"))

    def isolate_early_call(self, module: torch.nn.Module) -> AbstractContextManager[None] | None:
        """Return the generators for a call of `module` before joining, or None if the call is no training pass."""
        if self._is_in_backward or not any(parameter.requires_grad for parameter in module.parameters()):
            return None
        return unless_checkpointed(self._early_random_numbers, call_site())

    def start(self, worker: Worker, optimizer: Optimizer, make_loop: LoopFactory | None = None) -> None:
        """Begin to skip work. Call this before a step of `optimizer` or a trainer's first pass, in the training thread.

        Raises:
            ConfigError: If the run splits the script's work, and this script does not allow that.
        """
        self._early_pass.close()
        self._patches.thread_id = threading.get_ident()
        splits_work = worker.status.splits_work
        first_parameter = worker.flat_model.parameters[0]
        _check_start(worker, is_in_backward=self._is_in_backward)

        # Choose the adapter by what the script has done in its first step.
        history = self.history
        self._step_depth = module_depth(call_site())
        history.backward_sites[:] = [site for site in history.backward_sites if module_depth(site) <= self._step_depth]
        make_loop = make_loop or (AskingLoop if history.num_questions and splits_work else ReplayedLoop)
        if worker.group.needs_whole_steps and not getattr(make_loop, "func", make_loop).supports_ranks:  # type: ignore[union-attr]
            if splits_work:
                raise cannot_split_error(*LOOP_WITH_RANKS)
            for ddp in live_instances(DistributedDataParallel):
                ddp.broadcast_buffers = False  # Ranks whose batches differ in shape do not replay the same calls.
        self.adapter = make_loop(worker, optimizer, self._patches, history)
        self.loop = self.adapter.loop
        _joined_runs[first_parameter] = worker.status.start_id
        self._patch_step(optimizer)
        self._patches.before_step(self._patch_step)
        self._patches.after_step(self._after_step, is_guard=True)

    def close(self, error: BaseException | None = None) -> None:
        """Undo all patches. If the script has failed with `error` because of a skipped pass, add a note to it."""
        _open_gates.remove(self)
        self._patches.close()
        if self.loop is not None:
            self.loop.close()
        self.explain(error)

    def explain(self, error: BaseException | None) -> None:
        """Add a note to an exception that a skipped pass may have caused."""
        if self.adapter is None or not self.adapter.may_fail_from_skipping or not isinstance(error, Exception):
            return
        if not _has_own_cause(error) and self.adapter.skip_note not in getattr(error, "__notes__", ()):
            with suppress(AttributeError):
                error.__notes__ = [*getattr(error, "__notes__", ()), self.adapter.skip_note]  # type: ignore[attr-defined]

    def should_compute(self, batch: object) -> bool:
        self.history.num_questions += 1
        self.before_question()
        self._early_pass.close()
        if self.loop is None:
            self.history.has_unseen_batches = batch is None and not self.history.has_loaded_batches
            self._early_pass.enter_context(self._early_random_numbers)
            return True
        if not self.loop.has_ended:
            return not isinstance(self.adapter, AskingLoop) or self.adapter.should_compute(batch)
        if not self.loop.worker.group.acts_alone and self.history.life.phase is Phase.ENDED:
            log.warning("the run has ended, and this machine trains on alone; if it has ended too early, give --steps")
        return True

    def _prepare_loading(self) -> Loop | None:
        """Restore the script's generators for a sampler, and return the loop if it runs in the calling thread."""
        if self._patches.thread_id != threading.get_ident():
            return None
        if isinstance(self.adapter, AskingLoop) and torch.is_grad_enabled():
            self.adapter.use_script_random_numbers()  # The loop may have abandoned its pass, as after a NaN.
        return self.loop

    # --- Backward passes ------------------------------------------------------------------------------------

    @disable_dynamo
    def _on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        site = call_site()
        # Reentrant checkpointing calls backward inside the backward pass, and gradient caching inside the forward pass.
        if self._is_in_backward or module_depth(site) > self._step_depth or self._trains_other_model(tensors):
            backward(tensors, *args, **kwargs)
            return

        def run(factor: float) -> None:
            self._is_in_backward = True
            try:
                with script_clock.running:
                    backward(scale_losses(tensors, factor), *args, **kwargs)
            finally:
                self._is_in_backward = False

        retains_graph = any([*args[1:3], kwargs.get("retain_graph"), kwargs.get("create_graph")])
        if self.adapter is None:
            sites = self.history.backward_sites
            is_further_loss = self._is_graph_retained and sites[:1] not in ([], [site])
            self._is_graph_retained = retains_graph
            self.history.num_further_losses = (self.history.num_further_losses if sites else 0) + is_further_loss
            self.history.early_passes[threading.get_ident()] += not is_further_loss
            sites.append(site)
            self.early_leaves.update((id(leaf), leaf) for leaf in _iter_leaves(tensors))
            self._refuse_updates_by_hand(tensors)
            run(1.0)
            self._early_pass.close()
        else:
            with script_clock.paused:
                self.adapter.loop.call_record.follow_call(site)
                self.adapter.on_backward(BackwardCall(run, site, tensors, retains_graph))

    def _trains_other_model(self, losses: object) -> bool:
        """Return whether a backward pass reaches only a model that the script has created after joining."""
        if not self._has_new_parameters or not isinstance(self.adapter, ReplayedLoop) or self.adapter.has_called_model:
            return False
        reached = set(map(id, _iter_parameters(losses)))
        return bool(reached) and reached.isdisjoint(map(id, self.adapter.loop.worker.flat_model.parameters))

    def _refuse_updates_by_hand(self, losses: object) -> None:
        count = len(self.history.backward_sites)
        if count < MIN_PASSES_WITHOUT_OPTIMIZER or count.bit_count() > 1:
            return
        has_changed = self._probe is not None and not torch.equal(self._probe[0].detach().norm(), self._probe[1])
        if has_changed and not live_instances(Optimizer):
            raise no_optimizer_step_error()
        self._probe = next(((p, p.detach().norm()) for p in _iter_parameters(losses)), None)

    # --- Optimizer steps ------------------------------------------------------------------------------------

    @property
    def is_updating(self) -> bool:
        """Whether only some of the parameters may have received the current step."""
        if self.loop is None or self.loop.splitter is None:
            return False
        is_unfinished = any(ref(optimizer) not in self._finished for optimizer in self._optimizers)
        return is_unfinished and self._passes_at_update == self.loop.position.num_passes

    def _patch_step(self, optimizer: Optimizer) -> None:
        """Put `_on_step` between PyTorch's step hooks and the update rule of the optimizer's class."""
        cell = find_update_rule(type(optimizer).step)
        if cell is not None and id(cell) not in self._patched_cell_ids:
            self._patched_cell_ids.add(id(cell))
            self._patches.replace(cell, "cell_contents", self._on_step)

    def _is_own(self, optimizer: Optimizer) -> bool:
        assert self.loop is not None
        return self.loop.worker.flat_model.shadow_weights.trains_model(optimizer)

    @disable_dynamo
    def _prepare_scaler(self, scaler: GradScaler, optimizer: Any) -> None:
        """Create the scale and the gradient that a gradient scaler needs, and lacks if all passes were skipped."""
        inner = unwrap_optimizer(optimizer)
        if self.loop is not None and self._is_own(inner):
            parameters = trainable_parameters(inner)
            if parameters and scaler._scale is None:
                scaler.scale([torch.zeros((), device=parameters[0].device)])
            if parameters and all(parameter.grad is None for parameter in parameters):
                smallest = min(parameters, key=torch.numel)
                smallest.grad = torch.zeros_like(smallest)

    def _on_unscale(self, unscale: Callable[..., None], scaler: GradScaler, optimizer: Any) -> None:
        self._prepare_scaler(scaler, optimizer)
        unscale(scaler, optimizer)

    @disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _on_scaler_step(
        self, step: Callable[..., Any], scaler: GradScaler, optimizer: Any, *args: Any, **kw: Any
    ) -> Any:
        """Count the script's step even if the scaler omits the optimizer's step because of an overflow."""
        num_step_calls = self._num_step_calls
        if scaler.is_enabled():
            self._prepare_scaler(scaler, optimizer)
        result = step(scaler, optimizer, *args, **kw)
        inner = unwrap_optimizer(optimizer)
        if num_step_calls != self._num_step_calls or self._patches.is_closed:
            return result
        # fastai passes a callback that only records an overflow, and takes the optimizer's step afterward.
        if not isinstance(inner, Optimizer) and (self.loop is not None or not getattr(inner, "skipped", True)):
            return result
        if self.loop is None:
            self.history.num_omitted_steps += bool(self.history.backward_sites)
            self.history.backward_sites.clear()
        else:
            self._count_omitted_step(inner)
        return result

    @disable_dynamo
    def _count_omitted_step(self, optimizer: Optimizer) -> None:
        assert self.loop is not None
        if self._is_own(optimizer):
            self.loop.call_record.follow_step(optimizer)
            self._begin_step(optimizer)
            self._after_step(optimizer)

    @disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _on_step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        if not self._should_decide(optimizer):
            return step(optimizer, *args, **kwargs)
        closure: Any = args[0] if args else kwargs.get("closure")
        losses: list[Any] = []
        undo = ExitStack()

        def run_closure() -> Any:
            assert self.adapter is not None
            if losses:
                self.adapter.on_closure_repeated(optimizer)
            losses.append(closure())
            if len(losses) == 1 and not self._begin_step(optimizer, undo):
                raise _SkippedStepError
            return losses[-1]

        if callable(closure):
            args, kwargs = ((run_closure, *args[1:]), kwargs) if args else (args, {**kwargs, "closure": run_closure})
        elif not self._begin_step(optimizer, undo):
            return None
        self._is_in_step = True
        try:
            return step(optimizer, *args, **kwargs)
        except _SkippedStepError:
            return losses[0]
        finally:
            self._is_in_step = False
            undo.close()

    @disable_dynamo
    def _should_decide(self, optimizer: Optimizer) -> bool:
        """Return whether the loop decides about a step. Raises ConfigError for a step inside the backward pass."""
        if self._is_in_step or not self._is_own(optimizer):  # A wrapper's inner optimizer, or a parent class.
            return False
        if self._is_in_backward:
            assert self.loop is not None
            self.loop.refuse(*STEP_IN_BACKWARD)
        return True

    @disable_dynamo
    def _begin_step(self, optimizer: Optimizer, undo: ExitStack | None = None) -> bool:
        """Return whether `optimizer` should change the parameters. Closing `undo` restores its settings."""
        assert self.adapter is not None
        loop = self.adapter.loop
        worker = loop.worker
        self._num_step_calls += 1
        self._optimizers.add(optimizer)
        if self._passes_at_update != loop.position.num_passes:
            self._finished = []
            self._passes_at_update = loop.position.num_passes
        with script_clock.paused:
            applies = self.adapter.on_step(optimizer)
            splitter = loop.splitter
            # After the end of the run, the session still has to undo what a forward pass did to the buffers.
            was_idle = not loop.has_run_model and worker.group.acts_alone
            worker.step_counter.is_step_skipped = not applies and (splitter is not None or was_idle)
            loop.has_run_model = False
            if applies and splitter is not None and undo is not None:
                if not type(optimizer).__module__.startswith("torch.optim."):
                    undo.enter_context(loop.random_numbers)  # Other libraries' update rules may round stochastically.
                if splitter.restore_optimizer(optimizer):
                    loop.plateau.after_restore()
                splitter.scale_update(optimizer, undo)
        return applies

    def _after_step(self, optimizer: Optimizer) -> None:
        assert self.adapter is not None
        if not self._is_in_step and self._is_own(optimizer):
            self._finished.append(ref(optimizer))
            self.adapter.loop.wait_if_audited()
            if self.adapter.loop.worker.group.acts_alone or not self.is_updating:  # Ranks may end the run there.
                self.adapter.after_step()


def should_compute(batch: object = None) -> bool:
    """Return whether this machine should compute the training loop's next micro-batch.

    In a run that splits a script's work (docs/scripts.md), every machine runs the whole loop, and the server
    assigns each micro-batch to one of them. Call this once for each micro-batch, after loading it and before computing
    anything from it. In any other run, and without a run, the result is always True.

    Without this call, LOSCAR skips only the trained model and the loss. Use it if the loop does real work outside of
    them, such as running a frozen encoder or a teacher, or if LOSCAR reports that the machines repeat forward
    passes. The loop then skips its own code, and nothing is replayed.

    Everything under the `if` runs on only one machine, so keep loading, counters and schedulers outside. If the
    optimizer's step is inside too, as it is for a GAN, all micro-batches of a step go to one machine.

    Args:
        batch: The micro-batch's tensors in any container, by which the machines check that they read the same data.
            The default is the batch that a `DataLoader` has just yielded.

    Raises:
        ConfigError: If the machines have different data, or the loop skips the steps of a scheduler.
        LoscarError: For the same reasons as in `Session.step`.

    Example:
        >>> encoder = torch.nn.Identity()  # Or a frozen autoencoder, as in latent diffusion.
        >>> scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
        >>> with loscar.attach(address):
        ...     for inputs, targets in loader:
        ...         if loscar.should_compute():
        ...             with torch.no_grad():
        ...                 latents = encoder(inputs)
        ...             loss_fn(model(latents), targets).backward()
        ...         optimizer.step()
        ...         scheduler.step()
        ...         optimizer.zero_grad()

        Each commented line of this loop is wrong:

        ```python
        while step < num_steps:
            if loscar.should_compute():
                inputs, targets = next(batches)  # Wrong: all machines would train the same batches.
                loss = loss_fn(model(inputs), targets)
                loss.backward()
                scheduler.step()  # Wrong: each machine would follow a schedule of its own.
                step += 1  # Wrong: each machine would end at another step.
            losses.append(loss.item())  # Wrong: after a skipped batch, this is an earlier batch's loss.
            optimizer.step()
            optimizer.zero_grad()
        ```
    """
    return _open_gates[-1].should_compute(batch) if _open_gates else True


def is_catching_up() -> bool:
    """Return whether this script is skipping forward to a run that it has resumed or joined late.

    The model then belongs to a later step than the script's, so the script must not act on its evaluations. The
    trainers of Transformers and Lightning need no such call. Without a run, the result is False.

    Example:
        >>> for epoch in range(2):
        ...     loss = train_step()
        ...     if loscar.is_catching_up():
        ...         continue
        ...     torch.save(model.state_dict(), f"epoch-{epoch}.pt")
    """
    for gate in _open_gates:
        gate.history.asks_if_catching_up = True
    return any(gate.loop is not None and gate.loop.is_behind for gate in _open_gates)
