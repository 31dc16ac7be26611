"""Scales a script's hyperparameters, so that a worker's steps stand for those that it leaves to other workers.

If the fastest worker takes one in k steps, all learning rates grow by √k, and the server's outer momentum supplies the
rest. On a worker that takes one in s steps, a moving average with the decay β uses β^s, so that it covers as many of
the script's steps as on one machine (Malladi et al., arXiv 2205.10287; Busbridge et al., arXiv 2307.13813). Both
changes bring an optimizer closer to its limit of stability, so they are reduced while its gradients oscillate.

Each change lasts for one step, so that schedulers and checkpoints see the script's own values. The training thread owns
these objects.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from loscar._attach.model_discovery import has_stepped
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar_core.units import ceil_div

MAX_STEPS_PER_UPDATE = 4.0
"""An update makes up for at most this many of the script's steps, because a much higher learning rate does harm."""

WARMUP_UPDATES = 16
"""Updates over which a new optimizer reaches its learning rate in a trained model, and the scaling fades in."""

OSCILLATION_COSINE = -0.7
"""Below this cosine between consecutive gradients, the learning rate is near its limit of stability."""

NUM_SAMPLED_TENSORS, NUM_SAMPLED_VALUES = 8, 1024

FIRST_MOMENT_KEYS = frozenset({"exp_avg", "state1"})
"""Names of Adam's first moment in PyTorch and bitsandbytes. Schedule-free optimizers give `betas` another meaning."""


class OptimizerScaler:
    """Scales the learning rates and the momentum of an optimizer whose first update is the script's `step`."""

    def __init__(self, optimizer: Optimizer, step: int) -> None:
        # Without its moments, Adam moves every weight by the full rate, which sets a trained model back.
        self._warmup_updates = 1 if has_stepped(optimizer) else min(WARMUP_UPDATES, 1 + step // 8)
        self._num_updates = 0
        self._strength = 0.0  # The exponent of the scaling, from 0 for the script's own settings to 1.
        self._gradient: Tensor | None = None
        self._cosine: HostCopy | None = None

    def scale(self, optimizer: Optimizer, fastest_stride: float, own_stride: float, undo: ExitStack) -> None:
        """Change the optimizer's settings until `undo` is closed.

        Args:
            fastest_stride: Number of the script's steps for each update of the fastest worker (k), at least 1.
            own_stride: That number for this worker (s).
        """
        self._num_updates += 1
        is_adam = not FIRST_MOMENT_KEYS.isdisjoint(next(iter(optimizer.state.values()), ()))
        if max(fastest_stride, own_stride) > 1:
            self._back_off_if_oscillating(optimizer)
        else:
            self._strength = 0.0
        # The values are rounded, because `torch.compile` may compile the step for each of them.
        k, s = (round(4 * min(n, MAX_STEPS_PER_UPDATE) ** self._strength) / 4 for n in (fastest_stride, own_stride))
        for group in optimizer.param_groups:
            factor = k**0.5 * min(1.0, self._num_updates / self._warmup_updates)
            momentum = group.get("momentum")
            if s > 1 and is_adam and "betas" in group:
                _override(group, "betas", (group["betas"][0] ** s, *group["betas"][1:]), undo)
            elif s > 1 and momentum and isinstance(optimizer, SGD) and momentum < 1:
                _override(group, "momentum", momentum**s, undo)
                factor *= (1 - momentum**s) / (1 - momentum)  # SGD sums its gradients instead of averaging them.
            elif s > 1 and momentum and "Muon" in type(optimizer).__name__:
                _override(group, "momentum", momentum**s, undo)
            if factor != 1 and group.get("lr") is not None:
                _override(group, "lr", group["lr"] * factor, undo)

    def _back_off_if_oscillating(self, optimizer: Optimizer) -> None:
        """Raise the scaling slowly and lower it quickly, so that a script that is stable alone stays stable."""
        previous, self._gradient = self._gradient, _sample_gradient(optimizer)
        if self._cosine is None and previous is not None and previous.shape == self._gradient.shape:
            self._cosine = copy_to_host(torch.cosine_similarity(previous, self._gradient, 0).reshape(1))
        if self._cosine is not None and self._cosine.is_ready:  # A GPU may need until the next step.
            is_oscillating = self._cosine.values()[0] < OSCILLATION_COSINE
            self._strength = self._strength / 4 if is_oscillating else min(1.0, self._strength + 1 / WARMUP_UPDATES)
            self._cosine = None


def _sample_gradient(optimizer: Optimizer) -> Tensor:
    """Return evenly spaced values of the last dense gradients, as a new float32 vector."""
    gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
    dense = [g for g in gradients if g is not None and g.numel() and g.is_floating_point() and not g.is_sparse]
    samples = [g.detach().flatten()[:: ceil_div(g.numel(), NUM_SAMPLED_VALUES)] for g in dense[-NUM_SAMPLED_TENSORS:]]
    return torch.cat([sample.to(samples[-1].device, torch.float32) for sample in samples] or [torch.zeros(1)])


def scale_running_statistics(layers: Iterable[nn.Module], stride: int, undo: ExitStack) -> None:
    """Let each batch count as `stride` batches in the statistics of normalization layers, until `undo` is closed."""
    for attributes in map(vars, layers):
        if stride > 1 and attributes["momentum"]:
            _override(attributes, "momentum", 1 - (1 - attributes["momentum"]) ** stride, undo)


def _override(settings: dict[str, Any], key: str, value: object, undo: ExitStack) -> None:
    undo.callback(settings.__setitem__, key, settings[key])
    settings[key] = value
