"""Scales a script's hyperparameters, so that a worker's steps stand for those that it leaves to other workers.

All learning rates grow by `TrainingPolicy.learning_rate_factor`, and the server's outer step supplies the rest. On a
worker that takes one in s steps, a moving average with the decay β uses β^s, so that it covers as many of the script's
steps as on one machine (Malladi et al., arXiv 2205.10287; Busbridge et al., arXiv 2307.13813). Both changes bring an
optimizer closer to its limit of stability, so they are reduced while its gradients oscillate or spike. An
optimizer with an unknown kind of momentum gets neither, and the server then takes a cautious outer step.

Each change lasts for one step, so that schedulers and checkpoints see the script's own values. The training thread owns
these objects.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, RMSprop

from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.optimizer_probe import Momentum, map_momenta, measure_momentum, measure_shrinking_steps, read_momenta
from loscar._torch.sharding import local_values
from loscar_core.protocol.training_policy import MAX_SCALED_WORKERS, TrainingPolicy
from loscar_core.split_work.micro_batches import MicroBatchAssignment
from loscar_core.units import ceil_div

WARMUP_UPDATES = 16
"""Updates over which a new or outdated optimizer reaches its learning rate in a trained model."""

FADE_IN_UPDATES = 8
"""Updates over which the scaling fades in. Each oscillation doubles this number, up to its square."""

OSCILLATION_COSINE = -0.7
"""Below this cosine between consecutive gradients, the learning rate is near its limit of stability."""

SPIKE_FACTOR, MEAN_NORM_RATE = 3.0, 0.1
"""A gradient is a spike if it is this many times as long as a moving average with this rate."""

NUM_SAMPLED_TENSORS, NUM_SAMPLED_VALUES = 8, 1024

MAX_STATE_AGE = 256
"""This limits the exponent that lets a restored momentum decay, because SGD keeps its old one if β becomes 0."""

MAX_MEASURED_STEPS = 1 << 13
"""This limits the measurement of shrinking steps to a few seconds."""


class GroupScaling(NamedTuple):
    """The factor for a parameter group's learning rate, and the exponents for its momenta and for RMSprop's decay."""

    rate_factor: float
    momentum_exponent: float
    alpha_exponent: float


UpdatePlan = Sequence[GroupScaling]
"""How to scale each parameter group in one step. It is empty if the optimizer keeps its settings."""


class OptimizerScaler:
    """Plans the learning rates and the momentum of an optimizer whose state lacks the run's first `missed_steps`.

    Args:
        state_age: Number of the script's steps that the others have taken since the optimizer's state was saved.
    """

    def __init__(self, optimizer: Optimizer, missed_steps: int, state_age: int = 0) -> None:
        self._missed_steps = missed_steps
        self._state_age = min(state_age, MAX_STATE_AGE)
        self._step_lengths: list[float] = []
        if missed_steps > WARMUP_UPDATES:
            self._step_lengths = measure_shrinking_steps(optimizer, min(2 * missed_steps, MAX_MEASURED_STEPS))
        self._momenta: dict[tuple[str, ...], Momentum] = {}
        self._num_updates = 0
        self._strength = 0.0  # The exponent of the scaling, from 0 for the script's own settings to 1.
        self._strength_per_update = 1 / FADE_IN_UPDATES
        self._previous: tuple[Tensor, Tensor] | None = None  # A sample of the last gradient, and its squared norm.
        self._mean_norm = 0.0
        self._products: deque[HostCopy] = deque()

    @property
    def momenta(self) -> set[Momentum]:
        """The kinds of momentum of the parameter groups that should have been scaled so far."""
        return set(self._momenta.values())

    def plan_share(
        self, optimizer: Optimizer, policy: TrainingPolicy, assignment: MicroBatchAssignment, stride: float
    ) -> UpdatePlan:
        """Call `plan` for a worker that computes one in `stride` micro-batches, if the run's policy asks for that."""
        if not policy.scales_optimizer:
            return []
        rate_factor = policy.learning_rate_factor(1 / assignment.largest_share, assignment.fastest_stride)
        return self.plan(optimizer, rate_factor, max(1.0, stride / assignment.cells_per_step), assignment.rate_backoff)

    def plan(
        self, optimizer: Optimizer, rate_factor: float, own_stride: float, rate_backoff: float = 0.0
    ) -> UpdatePlan:
        """Return how to scale the step that the optimizer is about to take.

        Args:
            rate_factor: Factor for the learning rates once the scaling has faded in, at least 1.
            own_stride: Number of the script's steps for each update of this worker (s), at least 1.
            rate_backoff: How much of `rate_factor` an optimizer with a summed momentum gives up, from 0 to 1.
        """
        # The factors are raised to a strength, which falls when the gradients oscillate or spike.
        self._num_updates += 1
        if max(rate_factor, own_stride) > 1:
            self._back_off_if_unstable(optimizer)
        else:
            self._strength = 0.0
        rate_factor = _round_factor(rate_factor**self._strength)
        s = _round_factor(min(own_stride, MAX_SCALED_WORKERS) ** self._strength)

        # A restored momentum would repeat progress that the others have made since, so it first decays for their steps.
        decay_steps = max(s, self._state_age) if self._num_updates == 1 else s
        # An average then consists of one gradient, as in a new optimizer, and so needs the same warm-up.
        return_factor = self._num_updates / max(self._num_updates, min(WARMUP_UPDATES, 2 * (self._state_age - 1)))
        is_scaled = max(rate_factor, decay_steps) > 1 or return_factor < 1

        # RMSprop has no bias correction, so its steps are too long until its mean square has built up. That must not
        # take a larger part of the script than on one machine, so this change does not fade in.
        alpha_exponent = _round_factor(min(own_stride, MAX_SCALED_WORKERS)) if isinstance(optimizer, RMSprop) else 1.0

        plan = []
        for group in optimizer.param_groups:
            factor, momentum_exponent = self._warmup_factor(), 1.0
            if is_scaled and (momentum := self._find_momentum(optimizer, group)) is not Momentum.UNKNOWN:
                factor *= rate_factor
                if momentum is Momentum.AVERAGE and return_factor < 1 and read_momenta(group):
                    factor *= return_factor
                if momentum is Momentum.SUM:
                    # Such an optimizer already gets a higher rate for its shorter momentum. If the script's own rate is
                    # high, both factors together can overflow the weights before the gradients oscillate.
                    factor /= _round_factor(rate_factor**rate_backoff)
                    beta = float(max(read_momenta(group).values(), default=0.0))
                    factor *= (1 - beta**s) / (1 - beta)
                if momentum is not Momentum.NONE:
                    momentum_exponent = decay_steps
            plan.append(GroupScaling(factor, momentum_exponent, alpha_exponent))
        return plan

    def _warmup_factor(self) -> float:
        """Return the factor for the rate with which a new optimizer's steps are no longer than the other workers'."""
        count, lengths = self._num_updates, self._step_lengths
        # Without its moments, Adam moves every weight by the full rate, which sets a trained model back.
        factor = min(1.0, count / min(WARMUP_UPDATES, 1 + self._missed_steps // 8))
        others_count = min(count + self._missed_steps, len(lengths) - 1)
        if count < others_count and lengths[count] > lengths[others_count]:
            # A sum of squared gradients shrinks the steps like 1/√t. Anything faster is a reaction to the noise.
            factor *= round(max(lengths[others_count] / lengths[count], (count / others_count) ** 0.5), 2)
        return factor

    def _find_momentum(self, optimizer: Optimizer, group: dict[str, Any]) -> Momentum:
        # A script may have hundreds of groups, but only switches such as `use_muon` select another rule.
        key = *read_momenta(group), *(name for name, value in group.items() if value is True)
        if key not in self._momenta and group["params"]:
            self._momenta[key] = measure_momentum(optimizer, group)
        return self._momenta.get(key, Momentum.UNKNOWN)

    def _back_off_if_unstable(self, optimizer: Optimizer) -> None:
        """Raise the scaling slowly and lower it quickly, so that a script that is stable alone stays stable."""
        sample = _sample_gradient(optimizer)
        previous, self._previous = self._previous, (sample, square := sample.dot(sample))
        if previous is not None and previous[0].shape == sample.shape:
            products = previous[0].dot(sample), previous[1], square
            if sample.is_cpu:
                self._adapt_strength(*map(float, products))
            else:
                self._products.append(copy_to_host(torch.stack(products)))

        # A GPU delivers these values some steps later. Each of them counts, so that it follows the same rule as a CPU.
        while self._products and self._products[0].is_ready:
            self._adapt_strength(*self._products.popleft().values().tolist())

    def _adapt_strength(self, product: float, previous_square: float, square: float) -> None:
        """Adapt the scaling to the product of two consecutive gradients, and to their squared norms."""
        norm = math.sqrt(square)
        mean_norm = self._mean_norm or norm
        if product < OSCILLATION_COSINE * math.sqrt(previous_square) * norm:
            self._strength /= 4
            self._strength_per_update = max(self._strength_per_update / 2, 1 / FADE_IN_UPDATES**2)
        elif norm > SPIKE_FACTOR * mean_norm and Momentum.SUM in self.momenta:
            # Unlike Adam's step, that of SGD grows with the gradient, so one batch can make the weights overflow.
            self._strength /= 4
        else:
            self._strength = min(1.0, self._strength + self._strength_per_update)
        if math.isfinite(norm):
            self._mean_norm = mean_norm + MEAN_NORM_RATE * (norm - mean_norm)


def _round_factor(factor: float) -> float:
    """Round to a quarter of an octave, because `torch.compile` may compile the optimizer's step for each value."""
    return math.pow(2, round(4 * math.log2(factor)) / 4)


def _sample_gradient(optimizer: Optimizer) -> Tensor:
    """Return evenly spaced values of this rank's last dense gradients, as a new float32 vector."""
    samples: list[Tensor] = []
    for parameter in chain.from_iterable(map(reversed, map(itemgetter("params"), reversed(optimizer.param_groups)))):
        gradient = local_values(parameter.grad)
        if gradient is not None and gradient.numel() and gradient.is_floating_point() and not gradient.is_sparse:
            values, stride = gradient.flatten(), ceil_div(gradient.numel(), NUM_SAMPLED_VALUES)
            samples.append(values[::stride] if stride > 1 else values)
            if len(samples) == NUM_SAMPLED_TENSORS:
                break
    if len(set(map(attrgetter("device"), samples))) > 1:
        samples = [values.to(samples[-1].device) for values in samples]
    sample = torch.cat(samples or [torch.zeros(1)])
    return sample.detach().float() if sample.requires_grad or sample.dtype is not torch.float32 else sample


def scale_running_statistics(layers: Iterable[nn.Module], stride: int, undo: ExitStack) -> None:
    """Let each batch count as `stride` batches in the statistics of normalization layers, until `undo` is closed."""
    for attributes in map(vars, layers):
        if stride > 1 and attributes["momentum"]:
            _override(attributes, "momentum", 1 - (1 - attributes["momentum"]) ** stride, undo)


def scale_update(optimizer: Optimizer, plan: UpdatePlan, undo: ExitStack) -> None:
    """Change the optimizer's settings until `undo` is closed."""
    for group, scaling in zip(optimizer.param_groups, plan, strict=False):
        if scaling.momentum_exponent != 1:
            for name, value in map_momenta(group, partial(pow, exp=scaling.momentum_exponent)).items():
                _override(group, name, value, undo)
        if scaling.alpha_exponent != 1:
            _override(group, "alpha", group["alpha"] ** scaling.alpha_exponent, undo)
        if scaling.rate_factor != 1 and group.get("lr") is not None:
            _override(group, "lr", group["lr"] * scaling.rate_factor, undo)


def _override(settings: dict[str, Any], key: str, value: object, undo: ExitStack) -> None:
    undo.callback(settings.__setitem__, key, settings[key])
    settings[key] = value
