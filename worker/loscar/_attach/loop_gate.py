"""Lets an unchanged training loop run without computing some of its passes and optimizer steps.

A pass is one forward and one backward computation over a micro-batch. In a run that splits a script's work, the worker
skips the passes of other workers. After the end of any run it skips all of them, so that the script soon reaches its
own evaluation and saving code. The loop's counters, data position and learning rate advance as usual.

A backward call counts as training once an optimizer step has followed its call site. Other backward calls, such as
those of an adversarial evaluation, always run.
"""

from __future__ import annotations

import functools
import inspect
import logging
import threading
from collections.abc import Callable, Hashable
from contextlib import ExitStack, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch._compile import _disable_dynamo
from torch.amp import GradScaler
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils import _pytree as pytree

from loscar._attach.model_discovery import live_instances
from loscar._attach.output_replay import OutputReplay, call_site
from loscar._attach.work_splitting import WorkSplitter, cannot_split_error
from loscar._torch.optimizer_hooks import post_step_hook, pre_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session

log = logging.getLogger("loscar.worker")

STEP_IN_BACKWARD = "its optimizer steps inside the backward pass", "step after the backward pass"
"""The reason and the remedy of a refusal."""

FORWARD_CHECK_PASSES = 20
"""Number of skipped passes after which the worker checks whether they avoid the forward computation."""


class _SkippedStepError(Exception):
    """Leaves an optimizer's `step` after its closure, before the parameters change."""


class LoopGate:
    """Patches backward passes, optimizer steps and the model's calls, and decides which of them are computed.

    Until `start`, it only counts passes and steps. A script may take steps before it joins, because a gradient scaler
    omits the optimizer's step after an overflow.

    Attributes:
        num_passes: Number of training passes since `start`, computed or skipped.
    """

    def __init__(self) -> None:
        self.num_passes = 0
        self._session: Session | None = None
        self._active_splitter: WorkSplitter | None = None
        self._replay: OutputReplay | None = None
        self._parameters: list[Tensor] = []
        self._thread: int | None = None  # The training thread; None for any thread.
        self._is_closed = False
        self._is_in_backward = False
        self._is_in_step = False
        self._patches = ExitStack()
        self._patched_steps: set[Callable[..., Any]] = set()
        self._training_sites: set[Hashable] = set()
        self._num_steps = 0
        self._num_skipped_passes = 0
        self._weight: float | None = None  # Of the current pass's gradient; 0 if it is skipped, None if undecided.
        self._version: int | None = None  # Of a parameter, at the end of the last pass of the current step.
        self._zero_gradients: dict[Tensor, Tensor | None] = {}  # A template if the gradient is sparse.
        # The passes since the last optimizer step:
        self._unknown_sites: list[Hashable] = []
        self._passes_in_step = 0
        self._computed_in_step = 0
        # The optimizers that have used the gradients of the current step, and those of the previous one:
        self._stepped: list[Optimizer] = []
        self._previously_stepped: list[Optimizer] = []
        self._leaders: list[Optimizer] = []  # Each optimizer that has been the first to use a step's gradients.
        self._applies_step = True
        self._computed_calls_at_step = 0
        self._patch(torch.autograd, "backward", self._on_backward)
        self._patch(GradScaler, "step", self._on_scaler_step)

    def start(self, session: Session, optimizer: Optimizer, *, split_data: bool = False) -> None:
        """Begin to skip work. Call this before a step of `optimizer`, in the training thread.

        Raises:
            ConfigError: If the run splits the script's work, and this script does not allow that.
        """
        self._session = session
        self._thread = threading.get_ident()
        self._parameters = list(session.internals.flat_model.parameters)
        if session.finished:
            log.info(
                "the run has finished, so the script's remaining training steps are skipped; "
                "--exit-on-finish would end the script now, without its own evaluation and saving"
            )
        elif split_data:
            raise cannot_split_error("split_data would give the machines different batches", "remove that option")
        elif self._is_in_backward:
            raise cannot_split_error(*STEP_IN_BACKWARD)
        elif session.internals.ranks is not None:
            raise cannot_split_error("it runs in several processes, as with DDP", "start one worker for each GPU")
        else:
            servers = session.internals.servers
            assert servers is not None
            self._active_splitter = WorkSplitter(session, optimizer, servers.primary_connection, servers.primary)
        if session.internals.ranks is not None:
            for ddp in live_instances(DistributedDataParallel):
                ddp.broadcast_buffers = False  # Ranks whose batches differ in shape do not replay the same calls.
        seed = (torch.initial_seed() + 1 + session.slot) % (1 << 63)
        self._replay = OutputReplay(
            self._parameters,
            should_skip=lambda: not self._pass_weight(),
            is_training=lambda: not session.finished,
            on_carried_state=self._refuse_carried_state,
            seed=seed,
        )
        self._patches.callback(self._replay.close)
        self._patch(torch.autograd, "grad", self._on_grad)
        self._patch_step(optimizer)
        pre_step_hook.add_listener(self._patch_step)
        post_step_hook.add_listener(self._after_step)

    def close(self) -> None:
        """Undo all patches."""
        if self._is_closed:
            return
        self._is_closed = True
        pre_step_hook.remove_listener(self._patch_step)
        post_step_hook.remove_listener(self._after_step)
        self._patches.close()
        if self._session is not None:
            self._session.internals.step_counter.is_step_skipped = False

    def check_step_count(self) -> None:
        """Warn if a script that has ended normally took another number of steps than the run expected."""
        if self._active_splitter is not None:
            self._active_splitter.check_step_count()

    @property
    def has_started(self) -> bool:
        return self._session is not None

    @property
    def is_skipping_all(self) -> bool:
        """Whether the run has finished, so that no pass is trained anymore."""
        return self._session is not None and self._session.finished and not self._is_closed

    @property
    def _splitter(self) -> WorkSplitter | None:
        """The object that assigns passes, or None if there is nothing left to train."""
        return None if self._session is None or self._session.finished else self._active_splitter

    # --- Patching -------------------------------------------------------------------------------------------

    def _wrap(self, original: Callable[..., Any], handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls `handler(original, ...)` in the training thread, and otherwise `original`."""

        @functools.wraps(original)
        @_disable_dynamo(recursive=False)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if self._is_closed or self._thread not in (None, threading.get_ident()):
                return original(*args, **kwargs)
            return handler(original, *args, **kwargs)

        return wrapper

    def _patch(self, owner: Any, name: str, handler: Callable[..., Any]) -> None:
        original = getattr(owner, name)
        wrapper = self._wrap(original, handler)
        setattr(owner, name, wrapper)

        @self._patches.callback
        def restore() -> None:
            if getattr(owner, name) is wrapper:  # Otherwise a later patch calls this one.
                setattr(owner, name, original)

    def _patch_step(self, optimizer: Optimizer) -> None:
        """Put `_on_step` between PyTorch's step hooks and the update rule of the optimizer's class.

        Schedulers and Accelerate keep their own references to `step`, so replacing the attribute would not reach them.
        All of those references lead to the function that runs the hooks, which holds the update rule in its closure.
        """
        hook_runner = inspect.unwrap(type(optimizer).step, stop=lambda f: "func" in f.__code__.co_freevars)
        if hook_runner in self._patched_steps or "func" not in hook_runner.__code__.co_freevars:
            return
        self._patched_steps.add(hook_runner)
        self._patch(
            hook_runner.__closure__[hook_runner.__code__.co_freevars.index("func")], "cell_contents", self._on_step
        )

    # --- Refusals -------------------------------------------------------------------------------------------

    def _refuse(self, reason: str, remedy: str = "") -> None:
        if self._splitter is not None:
            raise cannot_split_error(reason, remedy)

    @_disable_dynamo
    def _refuse_step_in_backward(self) -> None:
        if self._is_in_backward:
            self._refuse(*STEP_IN_BACKWARD)

    def _refuse_carried_state(self) -> None:
        self._refuse("its model receives an output of the previous micro-batch, such as a hidden state")

    @_disable_dynamo
    def _on_grad(self, grad: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self._replay is not None
        if self._replay.has_outputs and not self._replay.is_suspended:
            self._refuse("it calls torch.autograd.grad, which needs the graph of a skipped forward pass")
            self.close()  # The run has finished, and the session undoes the remaining steps instead.
        return grad(*args, **kwargs)

    # --- Passes ---------------------------------------------------------------------------------------------

    def _pass_weight(self) -> float:
        """Return the factor for the gradient of the current pass, which is 0 if the pass is skipped."""
        if self._weight is None:
            if self._version not in (None, self._parameters[0]._version):
                self._refuse("it changes the weights between two backward passes of one step, as SAM does")
            if self._stepped:
                self._end_step()
            splitter = self._splitter
            self._weight = 0.0 if splitter is None else splitter.begin_pass()
        return self._weight

    @_disable_dynamo
    def _on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        replay = self._replay
        if self._is_in_backward:  # Reentrant activation checkpointing.
            backward(tensors, *args, **kwargs)
            return
        site = call_site()
        if replay is None or not (replay.was_called or site in self._training_sites):
            self._unknown_sites.append(site)
            self._run_backward(backward, tensors, *args, **kwargs)
            if replay is not None:
                replay.end_pass(was_training=False)
            return

        if replay.has_training_calls and not replay.has_outputs:
            self._refuse("it calls backward more than once for one forward pass", "add up the losses first")
        weight = self._pass_weight()
        if self._splitter is not None and not replay.was_called:
            self._splitter.ignore_pass_duration()  # The server would take this worker for an extremely fast one.
        if replay.was_skipped:
            self._fill_missing_gradients()
            self._count_skipped_pass(replay)
        else:
            # A skipped pass gets here until its calls are known. The backward pass finds them and frees their graph.
            if self._splitter is not None and weight != 1:
                with replay.suspend(), torch.enable_grad():
                    tensors = pytree.tree_map_only(Tensor, lambda loss: loss * weight, tensors)
            self._run_backward(backward, tensors, *args, **kwargs)
        self.num_passes += 1
        self._passes_in_step += 1
        self._computed_in_step += weight > 0
        self._weight = None
        self._version = self._parameters[0]._version
        replay.end_pass(was_training=True)
        if not replay.can_replay:
            self._refuse(
                "the model's forward pass cannot be skipped, because the script does not call a module that returns "
                "tensors, or calls it inside a compiled function",
                "call model(inputs), and compile the model instead of the training step",
            )

    def _count_skipped_pass(self, replay: OutputReplay) -> None:
        """Count a skipped pass, and warn once if most of them have needed the model's true outputs."""
        self._num_skipped_passes += 1
        is_due = self._num_skipped_passes == FORWARD_CHECK_PASSES and self._splitter is not None
        if is_due and 2 * replay.num_calls_for_logging > FORWARD_CHECK_PASSES:
            log.warning(
                "the script needs the model's true outputs for every batch, for example for a metric in NumPy, so "
                "only the backward passes are split. Every machine computes all forward passes"
            )

    def _run_backward(self, backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._is_in_backward = True
        try:
            with nullcontext() if self._replay is None else self._replay.suspend():
                backward(*args, **kwargs)
        finally:
            self._is_in_backward = False

    def _fill_missing_gradients(self) -> None:
        """Give the parameters the zero gradients of a skipped pass, which scalers, clipping and logging code expect."""
        for parameter, sparse_zeros in self._zero_gradients.items():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter) if sparse_zeros is None else sparse_zeros.clone()

    # --- Optimizer steps ------------------------------------------------------------------------------------

    @_disable_dynamo
    def _is_own(self, optimizer: Optimizer) -> bool:
        assert self._session is not None
        return self._session.internals.flat_model.shadow_weights.trains_model(optimizer)

    @_disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _on_scaler_step(
        self, step: Callable[..., Any], scaler: GradScaler, optimizer: Any, *args: Any, **kw: Any
    ) -> Any:
        """Count the script's step even if the scaler omits the optimizer's step because of an overflow."""
        num_steps, num_stepped = self._num_steps, len(self._stepped)
        result = step(scaler, optimizer, *args, **kw)
        inner = unwrap_optimizer(optimizer)
        if (num_steps, num_stepped) != (self._num_steps, len(self._stepped)) or self._is_closed:
            return result
        if self._session is None:
            self._num_steps += bool(self._unknown_sites)
            self._unknown_sites.clear()
        elif self._is_own(inner):
            self._begin_step(inner)
            self._after_step(inner)
        return result

    @_disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _on_step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        if self._is_in_step or not self._is_own(optimizer):  # A wrapper's inner optimizer, or a parent class.
            return step(optimizer, *args, **kwargs)
        self._refuse_step_in_backward()
        closure: Any = args[0] if args else kwargs.get("closure")
        losses: list[Any] = []

        def run_closure() -> Any:
            if losses:
                self._refuse(f"{type(optimizer).__name__} evaluates its closure more than once per step")
            losses.append(closure())
            if not self._begin_step(optimizer):
                raise _SkippedStepError
            return losses[0]

        if callable(closure):
            args, kwargs = ((run_closure, *args[1:]), kwargs) if args else (args, {**kwargs, "closure": run_closure})
        elif not self._begin_step(optimizer):
            return None
        self._is_in_step = True
        try:
            return step(optimizer, *args, **kwargs)
        except _SkippedStepError:
            return losses[0]
        finally:
            self._is_in_step = False

    @_disable_dynamo
    def _begin_step(self, optimizer: Optimizer) -> bool:
        """Account for a step of `optimizer` after its passes, and return whether it should change the parameters."""
        assert self._session is not None
        assert self._replay is not None
        if self._stepped and not self._passes_in_step and not self._unknown_sites and optimizer not in self._stepped:
            self._stepped.append(optimizer)  # It uses the same gradients as the previous optimizer.
            return self._applies_step
        if self._stepped:
            self._end_step()
        if optimizer in self._leaders[:-1]:
            self._refuse("its optimizers take turns, as in a GAN, so its passes depend on each other")
        if self._leaders[-1:] != [optimizer]:
            self._leaders.append(optimizer)
        if not self._passes_in_step:
            if not self._unknown_sites:
                self._refuse("it takes an optimizer step without a call of backward()")
            self._training_sites.update(self._unknown_sites)
            self._passes_in_step = self._computed_in_step = len(self._unknown_sites)
        if self._computed_in_step:
            self._zero_gradients |= {
                p: torch.zeros_like(p.grad) if p.grad.is_sparse else None
                for p in self._parameters
                if p.grad is not None and p not in self._zero_gradients
            }
        splitter = self._splitter
        self._applies_step = splitter is not None and splitter.on_step(
            self._passes_in_step, self._computed_in_step, earlier_steps=self._num_steps
        )
        if self._active_splitter is not None:
            self._active_splitter.count_step(optimizer)
        # After the end of the run, the session still has to undo what a forward pass did to the buffers.
        has_run_model = self._replay.num_computed_calls != self._computed_calls_at_step
        self._computed_calls_at_step = self._replay.num_computed_calls
        was_idle = self._replay.has_training_calls and not has_run_model and self._session.internals.ranks is None
        self._session.internals.step_counter.is_step_skipped = not self._applies_step and (
            splitter is not None or was_idle
        )
        self._num_steps += 1
        self._stepped = [optimizer]
        self._unknown_sites.clear()
        self._passes_in_step = self._computed_in_step = 0
        self._version = None
        return self._applies_step

    def _after_step(self, optimizer: Optimizer) -> None:
        if not self._is_in_step and self._stepped and self._stepped == self._previously_stepped:
            self._end_step()

    def _end_step(self) -> None:
        """Conclude a step after all of its optimizers, and wait for the final model if it was this worker's last."""
        self._previously_stepped, self._stepped = self._stepped, []
        if self._splitter is not None:
            self._splitter.finish_if_done()


def start_gate_if_splitting(session: Session, optimizer: Optimizer, *, split_data: bool) -> LoopGate | None:
    """Return a started gate for a trainer's callback if the run splits the work, and otherwise None."""
    if session.finished or not session.status.splits_work:
        return None
    gate = LoopGate()
    try:
        gate.start(session, unwrap_optimizer(optimizer), split_data=split_data)
    except BaseException:
        gate.close()
        raise
    return gate
