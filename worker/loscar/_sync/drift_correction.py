"""Drift correction: control variates that keep workers with different data from moving apart between two averages.

Worker i sends the mean cᵢ of its recent gradients, and the server returns the mean c̄ of all workers. Then

    dᵢ ← (1 - r) dᵢ + r s (c̄ - cᵢ)

and the optimizer receives g + dᵢ in place of each gradient g. This is the control variate of SCAFFOLD (Karimireddy et
al., arXiv 1910.06378), placed before Adam's moments as in FAdamGC (arXiv 2502.02727). The gradients are taken as the
optimizer sees them, after accumulation, unscaling and clipping. Both uses of cᵢ see its quantized value, so the
corrections of all workers cancel. The moving average restores that property after a worker joins or leaves.

Unless the run has `--drift-correction`, all of this happens only while a server asks for it.

The model's buffers cannot carry the gradients: they travel in float32, and a worker keeps several copies of them.
The training thread owns the objects of this module, and never waits for a GPU or the network in them.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
import torch
from torch.optim import LBFGS, Optimizer

from loscar._hooks.optimizer import find_enclosing_optimizers, parameters_of
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import add_each, disable_dynamo
from loscar._sync.communicator import Communicator
from loscar._sync.server_group import ServerGroup
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar.devices import copy_to_device, estimate_free_bytes
from loscar_core.array_pool import ArrayPool
from loscar_core.compression.dtypes import decode
from loscar_core.errors import ConfigError
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE, find_due_blocks, make_gradient_blocks
from loscar_core.protocol.model_layout import tensor_offsets
from loscar_core.protocol.round_plan import MAX_COPY_FRACTION_PER_STEP, RoundPlan
from loscar_core.worker.run_steps import to_run_steps

log = logging.getLogger("loscar.worker")

DRIFT_RATE, DRIFT_STRENGTH = 0.5, 0.8
"""The constants r and s. With s = 1, a correction would stay once a worker's own gradient had come to cancel it."""

MIN_WINDOW_STEPS = 32
"""A block is sent at most once in each period of this many of the run's steps. Shorter means are mostly noise."""

MAX_AGE_WINDOWS = 4
"""A correction ends after this many of its windows without a reply, because it would push the model on forever."""

MAX_STEPS_WITHOUT_GRADIENT = 100

MEMORY_MARGIN = 1.5
"""An automatic correction needs this multiple of its tensors' size in free memory."""


class CorrectionChange(NamedTuple):
    """The payloads of cᵢ and c̄ for the model's coordinates [start, stop). Without c̄, their correction ends."""

    start: int
    stop: int
    own: bytes = b""
    mean: bytes = b""


class DriftCorrection:
    """Sums the gradients of a model's optimizers, and adds the corrections to them.

    While it is active, it keeps two tensors for each trainable parameter, on its device: a float32 sum and a correction
    of its dtype. A sparse or missing gradient counts as zero, and is left alone.

    Args:
        is_required: Whether the run has `--drift-correction`. The correction is then always active, and a loop that it
            cannot correct is refused.

    Attributes:
        has_seen_gradient: Whether an optimizer has had a dense gradient since the correction became active.
    """

    def __init__(self, model: FlatModel, *, is_required: bool) -> None:
        self._model = model
        self.is_required = is_required
        self._trains_model = model.shadow_weights.trains_model
        self._index_by_id = {id(p): index for index, p in enumerate(model.parameters)}
        self._offsets = tensor_offsets(model.layout.parameters)
        self._optimizers: WeakSet[Optimizer] = WeakSet()
        self._deactivate()
        if is_required:
            self._activate()

    @property
    def is_active(self) -> bool:
        return bool(self._sums)

    def _activate(self) -> None:
        parameters = self._model.parameters
        self._sums = [p.new_zeros(p.shape, dtype=torch.float32) for p in parameters]
        self._corrections = [p.new_zeros(p.shape) for p in parameters]
        self._counts = [0] * len(parameters)

    def _deactivate(self) -> None:
        self._sums = []
        self._corrections = []
        self._counts = []  # Of the steps of each parameter's optimizer.
        self.has_seen_gradient = False
        self._sent_counts: dict[tuple[int, int], int] = {}  # By the index of a parameter and the start of its part.

    def register(self, optimizer: Optimizer, patches: Patches, is_finished: Callable[[], bool]) -> None:
        """Correct the current and all later steps of an optimizer, until the run ends or `patches` is closed."""
        if not self._sums or optimizer in self._optimizers or not self._trains_model(optimizer):
            return
        if isinstance(optimizer, LBFGS):
            if not self.is_required:
                return
            raise ConfigError("--drift-correction does not work with LBFGS, which needs the loss's own gradient")
        self._optimizers.add(optimizer)

        @disable_dynamo
        def before_step(*arguments: Any) -> Any:
            return None if is_finished() else self.before_step(*arguments)

        # Unlike a global hook's observer, this hook can replace the closure.
        patches.callback(optimizer.register_step_pre_hook(before_step).remove)

    def before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """Correct the gradients now, or return arguments for the step that do so after its closure."""
        if not self._sums:
            return None
        if any(map(self._trains_model, find_enclosing_optimizers())):
            return None  # A wrapper's or a subclass's step has done it.
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if not callable(closure):
            self._correct(optimizer)
            return None

        def corrected_closure() -> Any:
            loss = closure()
            self._correct(optimizer)
            return loss

        if len(args) > 1:
            return (optimizer, corrected_closure, *args[2:]), kwargs
        return args, {**kwargs, "closure": corrected_closure}

    @disable_dynamo
    @torch.no_grad()
    def _correct(self, optimizer: Optimizer) -> None:
        gradients, sums, corrections = [], [], []
        for parameter in parameters_of(optimizer):
            index, gradient = self._index_by_id.get(id(parameter)), parameter.grad
            if index is None:
                continue
            self._counts[index] += 1
            if gradient is not None and gradient.layout is torch.strided:
                gradients.append(gradient)
                sums.append(self._sums[index])
                corrections.append(self._corrections[index])
        self.has_seen_gradient |= bool(gradients)
        if (found_inf := getattr(optimizer, "found_inf", None)) is not None:
            # `GradScaler` leaves overflows to a fused optimizer, and also the scale unless the loop has removed it.
            scale = getattr(optimizer, "grad_scale", None)
            for gradient, total, correction in zip(gradients, sums, corrections, strict=True):
                factor = 1.0 if scale is None else scale.to(gradient.device)
                total.add_(torch.where(found_inf.to(gradient.device) > 0, 0.0, gradient / factor))
                gradient.add_(correction * factor)
        elif gradients:
            add_each(sums, gradients)
            add_each(gradients, corrections)

    def apply(self, changes: Iterable[CorrectionChange] | None) -> None:
        """Update the corrections with a result of `GradientExchange.exchange`, and allocate or free them as necessary.

        Raises:
            MalformedMessageError, NonFiniteError: If the server's values are invalid.
        """
        if changes is None:
            if self._sums:
                self._deactivate()
            return
        if not self._sums:
            self._activate()
        for start, stop, own, mean in changes:
            target = np.zeros(stop - start, np.float32)
            rate = 1.0
            if mean:
                rate = DRIFT_RATE
                target = DRIFT_STRENGTH * (
                    decode(mean, GRADIENT_DTYPE, target.size) - decode(own, GRADIENT_DTYPE, target.size)
                )
            for index, part, positions in self._iter_parts(start, stop):
                correction = self._corrections[index].view(-1)[part]
                values = copy_to_device(torch.from_numpy(target[positions]), correction.device)
                correction.lerp_(values.to(correction.dtype), rate)

    def pop_mean(self, start: int, stop: int) -> HostCopy:
        """Start to copy the mean gradient of the coordinates [start, stop) to the host, and begin their next window."""
        mean = HostCopy(stop - start, ArrayPool())
        for index, part, positions in self._iter_parts(start, stop):
            total = self._sums[index].view(-1)[part]
            count = self._counts[index] - self._sent_counts.get((index, part.start), 0)
            self._sent_counts[index, part.start] = self._counts[index]
            mean.add(total / max(1, count), positions)
            total.zero_()
        return mean

    def _iter_parts(self, start: int, stop: int) -> Iterator[tuple[int, slice, slice]]:
        """Yield each parameter's index and part in the coordinates [start, stop), and that part's positions in them."""
        for index in range(bisect_right(self._offsets, start) - 1, bisect_left(self._offsets, stop)):
            offset = self._offsets[index]
            low, high = max(start, offset), min(stop, self._offsets[index + 1])
            yield index, slice(low - offset, high - offset), slice(low - start, high - start)


class GradientExchange:
    """Exchanges the mean gradients of a `DriftCorrection` with the worker's servers."""

    def __init__(self, model: FlatModel, servers: ServerGroup) -> None:
        self._model = model
        self._communicators = [sync.communicator for sync in servers.model_syncs]
        self._exchanges: list[_Exchange] = []
        self._lacks_memory = False

    def _should_correct(self, correction: DriftCorrection) -> bool:
        """Return whether a server asks for gradients, and the tensors fit beside the training. Check that only once."""
        if self._lacks_memory or not any(communicator.status.wants_gradients for communicator in self._communicators):
            return False
        if correction.is_active:
            return True
        needed: Counter[torch.device] = Counter()
        for parameter in self._model.parameters:
            needed[parameter.device] += parameter.numel() * (torch.float32.itemsize + parameter.itemsize)
        self._lacks_memory = any(MEMORY_MARGIN * size > estimate_free_bytes(device) for device, size in needed.items())
        if self._lacks_memory:
            log.info(
                "this worker has no drift correction, which needs %.1f GB more memory. If the workers' data differ, "
                "they still count equally",
                needed.total() / 1e9,
            )
        return not self._lacks_memory

    def exchange(self, correction: DriftCorrection, steps: int) -> list[CorrectionChange] | None:
        """Send the mean gradients that are due after `steps` steps.

        Returns:
            The replies for `DriftCorrection.apply`, or None if no correction is wanted or possible.

        Raises:
            ConfigError: If the correction is required, but the loop has no PyTorch optimizer with dense gradients.
        """
        if correction.is_required:
            if steps == MAX_STEPS_WITHOUT_GRADIENT and not correction.has_seen_gradient:
                raise ConfigError(f"--drift-correction has seen no gradient in {steps} steps").with_hint(
                    "train with a torch.optim.Optimizer and dense gradients, or start the run without this option"
                )
        elif not self._should_correct(correction):
            self._exchanges = []
            return None

        if not self._exchanges:
            self._exchanges = [
                _Exchange(communicator, self._model.layout.num_parameters, steps)
                for communicator in self._communicators
            ]
        if not correction.has_seen_gradient:
            return []
        return [change for exchange in self._exchanges for change in exchange.advance(steps, correction.pop_mean)]


class _Exchange:
    """Exchanges the mean gradients of one server's coordinates, from the worker's step `first_step` on."""

    def __init__(self, communicator: Communicator, total_parameters: int, first_step: int) -> None:
        status = communicator.status
        start, stop = status.config.shard.coordinate_range(total_parameters)
        communicator.gradient_replies.clear()  # They belong to an earlier exchange.
        self._communicator = communicator
        self._size = stop - start
        self._ranges = [(start + block.start, start + block.stop) for block in make_gradient_blocks(self._size)]
        self._round = status.position.round
        self._due_blocks: dict[int, None] = {}  # After a pause, copying all at once would take a model's memory.
        self._sent_periods = [-1] * len(self._ranges)
        self._sent_steps = [first_step] * len(self._ranges)
        self._window_steps = MIN_WINDOW_STEPS  # Of the latest block.
        self._expiry_step = 0
        self._first_round = 0 if status.config.drift_correction else status.position.round
        self._first_due_step = to_run_steps(first_step, status.step_offset) + MIN_WINDOW_STEPS // 2
        self._awaits_first_window = not status.config.drift_correction

    def advance(self, steps: int, pop_mean: Callable[[int, int], HostCopy]) -> Iterator[CorrectionChange]:
        """Send the blocks that are due, and yield the changes for the replies that have arrived or are overdue."""
        communicator = self._communicator
        status = communicator.status
        if status.plan is not None and status.plan.kind.is_regular and status.plan.round != self._round:
            run_steps = to_run_steps(steps, status.step_offset)
            period = run_steps // MIN_WINDOW_STEPS
            for block in self._find_due_blocks(status.plan, run_steps):
                if period != self._sent_periods[block]:
                    self._sent_periods[block] = period
                    self._due_blocks[block] = None
            self._round = status.plan.round
        for block in list(self._due_blocks)[: math.ceil(MAX_COPY_FRACTION_PER_STEP * len(self._ranges))]:
            del self._due_blocks[block]
            communicator.submit_gradient(block, pop_mean(*self._ranges[block]))
            self._window_steps = max(MIN_WINDOW_STEPS, steps - self._sent_steps[block])
            self._sent_steps[block] = steps
        while communicator.gradient_replies:
            own, reply = communicator.gradient_replies.popleft()
            self._expiry_step = steps + MAX_AGE_WINDOWS * self._window_steps
            yield CorrectionChange(*self._ranges[reply.block], own, bytes(reply.values))
        if steps == self._expiry_step:
            yield from (CorrectionChange(start, stop) for start, stop in self._ranges)

    def _find_due_blocks(self, plan: RoundPlan, run_steps: int) -> Iterable[int]:
        """Return the blocks of the run's schedule, except in the first sweeps after a server's request."""
        # A mean must span a sweep, because a worker's gradients are much larger after a merge than before the next one.
        has_swept = (plan.round - self._first_round) * plan.count > self._size
        if self._awaits_first_window:
            if not has_swept or run_steps < self._first_due_step:
                return ()
            self._awaits_first_window = False
            self._first_round = plan.round
            is_link_slow = plan.top_k and plan.kind.is_async  # All blocks at once would be as large as a dense sweep.
            return () if is_link_slow else range(len(self._ranges))
        return find_due_blocks(plan, self._round, self._size, len(self._ranges)) if has_swept else ()
