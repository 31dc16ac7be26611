"""Counts the samples in a worker's optimizer steps, by which the server weights it. Runs in the training thread."""

from __future__ import annotations

import operator
from collections import Counter, deque
from collections.abc import Iterable
from contextlib import suppress
from math import prod
from statistics import median_high
from typing import SupportsIndex

from torch import Tensor, nn

from loscar._hooks.autograd import is_in_backward
from loscar._hooks.modules import set_observing
from loscar._hooks.tensors import disable_dynamo, iter_tensors
from loscar_core.errors import ConfigError

NUM_RECENT_COUNTS = 7
"""Number of steps whose median is reported, so that a short last batch or an extra forward pass has no effect."""

OBSERVATION_INTERVAL = 17
"""Steps between two observed steps, after the first few. A prime rarely shares a factor with the length of an epoch."""

MAX_SAMPLES = 1 << 48


class SampleCounter:
    """Takes the size of a step from the user, or else adds up the inputs of the trained modules in some of the steps.

    Args:
        parameters: The averaged parameters. Modules without any of them, such as a teacher or a loss, do not count.

    Attributes:
        num_steps: Number of steps since this process joined.
    """

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self.num_steps = 0
        self._parameter_ids = set(map(id, parameters))
        self._recent: deque[int] = deque(maxlen=NUM_RECENT_COUNTS)
        self._seen: Counter[int] = Counter()  # In the current step, by the ID of the module.
        self._is_given = False

    def report(self, count: int) -> None:
        """Record the size of a step as the user gives it."""
        if count == 0:  # A fully masked batch says nothing about the usual size of a step.
            return
        if not self._is_given:
            self._is_given = True
            self._recent.clear()
        self._recent.append(count)

    def on_step(self) -> int:
        """Finish counting a step, and return the usual number of samples in a step, or 0 if it is unknown."""
        if self._seen and not self._is_given:
            self._recent.append(max(self._seen.values()))  # An encoder and a decoder process the same samples.
        self._seen.clear()
        self.num_steps += 1
        if self.num_steps < NUM_RECENT_COUNTS or self.num_steps % OBSERVATION_INTERVAL == 0:
            self.start_observing()
        else:
            self.stop_observing()
        return median_high(self._recent or [0])

    def start_observing(self) -> None:
        set_observing(self._on_call, observing=not self._is_given)

    def stop_observing(self) -> None:
        set_observing(self._on_call, observing=False)

    @disable_dynamo
    def _on_call(self, module: nn.Module, inputs: object) -> None:
        # Activation checkpointing repeats calls during the backward pass.
        if not is_in_backward() and not self._parameter_ids.isdisjoint(map(id, module.parameters())):
            batch = next((tensor for tensor in iter_tensors(inputs) if tensor.dim()), None)
            if batch is not None:
                self._seen[id(module)] += _count_samples_or_tokens(batch)


def check_samples(samples: SupportsIndex) -> int:
    """Return the user's number of samples. Raises ConfigError unless it is a non-negative integer."""
    with suppress(TypeError):
        if 0 <= (count := operator.index(samples)) < MAX_SAMPLES:
            return count
    raise ConfigError(f"samples must be a non-negative integer, such as len(inputs), got {samples!r}")


def _count_samples_or_tokens(batch: Tensor) -> int:
    """Return the size of the first dimension, or of the first two for sequences, whose batch may be either of them."""
    is_sequence = batch.dim() == (3 if batch.is_floating_point() else 2)
    return int(prod(batch.shape[: 2 if is_sequence else 1]))
