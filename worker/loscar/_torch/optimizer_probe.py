"""Measures what an optimizer's update rule does, by letting a new instance of its class train one small tensor.

Names say little: `betas[0]` is the decay of an average in Adam, the decay of a sum in bitsandbytes' SGD, and an
interpolation in schedule-free optimizers. A measurement leaves the script's optimizer and its hooks alone.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from enum import Enum, auto
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW, Optimizer, RMSprop

from loscar._torch.shadow_weights import is_schedule_free

log = logging.getLogger("loscar.worker")

MOMENTUM_OPTIONS = "momentum", "betas", "beta1"
"""The options that may set a momentum. A measurement decides whether they do."""

NUM_VALUES = 256
NUM_SETTLING_STEPS = 48
"""Steps after which a momentum of 0.9 has forgotten the earlier gradients."""

TOLERANCE = 0.2
"""Relative difference up to which two measured lengths count as equal."""

Group = dict[str, Any]


class Momentum(Enum):
    """How earlier gradients enter an optimizer's step."""

    NONE = auto()
    AVERAGE = auto()  # The speed does not depend on the momentum β.
    SUM = auto()  # The speed is proportional to 1 / (1 - β).
    UNKNOWN = auto()


KNOWN_MOMENTUM = {Adam: Momentum.AVERAGE, AdamW: Momentum.AVERAGE, SGD: Momentum.SUM, RMSprop: Momentum.SUM}
"""These classes need no measurement, which would wait for the GPU. Their steps do not shrink with their count."""


def read_momenta(group: Group) -> dict[str, Any]:
    """Return the nonzero momentum of each option of a parameter group. In a sequence, that is the first number."""
    options = {name: group[name] for name in MOMENTUM_OPTIONS if group.get(name)}
    momenta = {name: value[0] if isinstance(value, Sequence) else value for name, value in options.items()}
    return {name: beta for name, beta in momenta.items() if isinstance(beta, float | Tensor) and 0 < beta < 1}


def map_momenta(group: Group, function: Callable[[float], float]) -> Group:
    """Return the options with which each momentum β of a parameter group becomes `function(β)`."""
    return {
        name: (function(beta), *group[name][1:]) if isinstance(group[name], Sequence) else function(beta)
        for name, beta in read_momenta(group).items()
    }


def measure_momentum(optimizer: Optimizer, group: Group) -> Momentum:
    """Return the kind of momentum that `optimizer` has with the options of `group`."""
    if type(optimizer) in KNOWN_MOMENTUM:
        return KNOWN_MOMENTUM[type(optimizer)]
    if is_schedule_free(optimizer):  # Its β is no momentum, but a warm-up would hide that from the measurement.
        return Momentum.NONE
    # The size varies, because some rules divide by the variance. A momentum forgets the first direction, whereas an
    # average of the weights does not.
    sizes = torch.tensor([0.1, 1.9] * NUM_SETTLING_STEPS + [-0.1, -1.9] * (NUM_SETTLING_STEPS // 2), device="cpu")
    gradients = sizes[:, None] * _noise(1)

    def measure_speed(beta: float, scale: float = 1.0) -> float:
        return sum(_step_lengths(optimizer, group | map_momenta(group, lambda _: beta), scale * gradients)[-12:])

    with suppress(Exception):  # The class may need further arguments, a closure or special parameters.
        if not read_momenta(group):
            *_, driven, coasting = _step_lengths(optimizer, group, torch.cat([gradients, 0 * gradients[:1]]))
            if coasting < TOLERANCE * driven:
                return Momentum.NONE
        else:
            speed = measure_speed(0.9)
            is_equal = partial(math.isclose, speed, rel_tol=TOLERANCE)
            speed_with_half_memory = measure_speed(0.8)
            if is_equal(speed_with_half_memory):
                return Momentum.AVERAGE
            # A sum of normalized gradients also needs a shorter normalization, whose option is unknown.
            if is_equal(2 * speed_with_half_memory) and is_equal(2 * measure_speed(0.9, scale=0.5)):
                return Momentum.SUM
    log.info("%s does not make up for omitted steps, because no rule suits its momentum", type(optimizer).__name__)
    return Momentum.UNKNOWN


def measure_shrinking_steps(optimizer: Optimizer, num_steps: int) -> list[float]:
    """Return the lengths of a new optimizer's steps under noise if they keep shrinking, and otherwise an empty list.

    They shrink if the rule divides by a sum that starts at zero, as Adagrad and CAME do.
    """
    if type(optimizer) not in KNOWN_MOMENTUM:
        with suppress(Exception):  # As in `measure_momentum`.
            group = max(optimizer.param_groups, key=lambda group: sum(map(Tensor.numel, group["params"])))
            lengths = _step_lengths(optimizer, group, _noise(4 * NUM_SETTLING_STEPS))[NUM_SETTLING_STEPS:]
            if sum(lengths[-NUM_SETTLING_STEPS:]) < (1 - TOLERANCE) * sum(lengths[:NUM_SETTLING_STEPS]):
                return _step_lengths(optimizer, group, _noise(num_steps))
    return []


def _noise(num_rows: int, seed: int = 0) -> Tensor:
    return torch.randn(num_rows, NUM_VALUES, generator=torch.Generator().manual_seed(seed), device="cpu")


@torch.no_grad()
def _step_lengths(optimizer: Optimizer, group: Group, gradients: Tensor) -> list[float]:
    """Return the length of each step that a new optimizer takes for `gradients` of shape (steps, NUM_VALUES)."""
    # A `step` that calls another one adds the script's own actions, such as logging, which must not be repeated.
    classes: list[Any] = [cls for cls in type(optimizer).__mro__ if issubclass(cls, Optimizer)]
    cls = next(cls for cls in classes if "step" not in inspect.unwrap(cls.step).__code__.co_names)

    # Create an optimizer with the same settings for one small weight.
    example = max(group["params"], key=Tensor.dim)
    shape = (math.isqrt(NUM_VALUES), -1) if example.dim() > 1 else (-1,)
    weight = nn.Parameter(_noise(1, seed=1).view(shape).to(example.device, torch.float32))
    # Schedulers add `initial_lr`, and some constructors reject unknown options.
    options = deepcopy({name: group[name] for name in group.keys() - {"params", "param_names", "initial_lr"}})
    if options.get("lr") is not None:
        options["lr"] = 1e-3  # The script's schedule may be at zero.
    if options.get("weight_decay"):
        options["weight_decay"] = 0.0

    # Some classes keep their switches as attributes, and bitsandbytes keeps its argument `momentum` in `betas`.
    arguments = {name: value for name, value in vars(optimizer).items() if isinstance(value, int | float | str)}
    arguments |= {"momentum": max(read_momenta(group).values(), default=0.0), **options}
    accepted = arguments.keys() & inspect.signature(cls).parameters.keys()
    probe = cls([{**options, "params": [weight]}], **{name: arguments[name] for name in accepted})

    step = inspect.unwrap(cls.step)  # Without PyTorch's hooks.
    path = [weight.flatten().clone()]
    for gradient in gradients.to(weight, copy=True).view(-1, *weight.shape):
        weight.grad = gradient.to_sparse() if example.grad is not None and example.grad.is_sparse else gradient
        step(probe)
        path.append(weight.flatten().clone())
    return list(torch.stack(path).diff(dim=0).norm(dim=1).tolist())
