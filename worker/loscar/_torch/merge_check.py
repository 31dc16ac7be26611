"""Verifies that optimizer steps keep what a merge has changed. Runs in the training thread and never waits for a GPU.

An optimizer may compute the weights from a copy that `ShadowWeights` cannot find, or from sums of gradients, as FTRL
does. Each step then overwrites the merges, and the workers never learn from each other.

A healthy step can take a merge back too, if the worker's data pulls the weights away from the average. The two cases
differ when the merge is withheld for the duration of the step: a healthy step moves the weights all the same, whereas
an overwriting step ends at the values from before the merge in either case.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from loscar._hooks.optimizer import parameters_of
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.sharding import local_values
from loscar_core.errors import ConfigError

IS_WITHHELD_BY_TRIAL = (False, False, True, True, False)
"""The consecutive trials that an optimizer must fail to be rejected. Most healthy training never reaches the third."""

MAX_KEPT_FRACTION = 0.5
"""Distance from the values before a merge, relative to the merge's norm, below which a step has failed a trial."""

MAX_SAMPLED_VALUES = 1 << 10
MIN_MERGED_VALUES = 8
"""Number of sampled values that a merge must change for a trial to count, unless all parameters are smaller."""

MAX_WAITING_STEPS = 16
"""Steps for which a merge waits for an optimizer step. A parameter that requires gradients may be in no optimizer."""

PAUSE_FACTOR = 1.25
"""Factor by which the step count grows between a passed trial and the next, which examines another parameter."""


class _Trial(NamedTuple):
    """An optimizer step in progress. The tensors hold float32 values at the sampled positions of one parameter."""

    optimizer: Optimizer
    merge: Tensor
    before_step: Tensor
    is_withheld: bool


class MergeCheck:
    """Compares some merges of one parameter at a time with the optimizer step that follows them.

    Each rank of a worker checks the values that it holds.

    Args:
        has_replicas: Whether other ranks may hold the same values. They must all withhold a merge in the same step, so
            they wait for their GPUs after a trial.
    """

    def __init__(self, flat_model: FlatModel, *, has_replicas: bool = False) -> None:
        self._model = flat_model
        self._has_replicas = has_replicas
        self._dim_orders = [sorted(range(p.dim()), key=p.stride, reverse=True) for p in flat_model.parameters]
        sizes = [local_values(parameter).numel() for parameter in flat_model.parameters]
        self._min_merged_values = min(MIN_MERGED_VALUES, max(sizes))
        largest_first = sorted(range(len(sizes)), key=lambda index: -sizes[index])
        self._indices = cycle(index for index in largest_first if sizes[index] >= self._min_merged_values)
        self._index = next(self._indices)
        self._steps = 0
        self._next_trial_step = 0.0
        self._num_failed_trials = 0
        self._num_waiting_steps = 0
        self._merge: Tensor | None = None  # What has been merged since the parameter's last optimizer step.
        self._trial: _Trial | None = None
        self._result: tuple[str, HostCopy] | None = None  # With the optimizer's name. A GPU may still be computing it.

    def forget_merges(self) -> None:
        """Leave the model alone in later steps, unless further merges are observed."""
        self._end_trial()
        self._merge = None

    @contextmanager
    def observe_merges(self, steps: int) -> Iterator[None]:
        """Record what the block merges into the model, if a trial is due after `steps` steps.

        Raises:
            ConfigError: If an optimizer has overwritten the merges.
        """
        self._steps = steps
        self._end_trial()  # The optimizer's step may have raised an exception.
        if self._result is not None and (self._has_replicas or self._result[1].is_ready):
            self._evaluate(*self._result)
        self._num_waiting_steps += self._merge is not None
        if self._result is None and self._num_waiting_steps > MAX_WAITING_STEPS:
            self._select_next_parameter()
        if self._result is not None or steps < self._next_trial_step:
            yield
            return
        versions = self._model.versions
        before = self._read()
        yield
        if self._model.versions != versions:
            change = self._read() - before
            self._merge = change if self._merge is None else self._merge + change

    def _evaluate(self, optimizer_name: str, result: HostCopy) -> None:
        self._result = None
        num_merged, step_norm, merge_norm, kept_norm = result.values()
        is_conclusive = num_merged >= self._min_merged_values and step_norm > 0
        if is_conclusive and kept_norm < MAX_KEPT_FRACTION * merge_norm:
            self._num_failed_trials += 1
        elif is_conclusive or not self._num_failed_trials:
            self._select_next_parameter()
        if self._num_failed_trials == len(IS_WITHHELD_BY_TRIAL):
            self._num_failed_trials = 0
            name = self._model.layout.parameters[self._index].name
            raise ConfigError(
                f"{optimizer_name} overwrites {name} at each step, so averaging has no effect on this worker"
            ).with_hint(
                "use an optimizer that updates the weights in place, or that keeps its copy of each parameter as a "
                "tensor of the same shape in `optimizer.state[parameter]`"
            )

    def _select_next_parameter(self) -> None:
        self._num_failed_trials = self._num_waiting_steps = 0
        self._next_trial_step = self._steps * PAUSE_FACTOR
        self._index = next(self._indices)
        self._merge = None

    def before_step(self, optimizer: Optimizer) -> None:
        """Begin a trial if a merge is waiting for this optimizer."""
        parameter = self._model.parameters[self._index]
        if self._merge is None or not any(p is parameter for p in parameters_of(optimizer)):
            return
        merge, self._merge = self._merge, None
        self._num_waiting_steps = 0
        if self._result is not None:
            return
        if isinstance(optimizer, LBFGS):  # It may reach the same minimum from any start.
            return
        is_withheld = IS_WITHHELD_BY_TRIAL[self._num_failed_trials]
        if is_withheld:
            self._model.add_to_parameter(self._index, self._stride, -merge)
        self._trial = _Trial(optimizer, merge, self._read(), is_withheld)

    def after_step(self, optimizer: Optimizer) -> None:
        """End a trial. This must precede the merges that follow the step."""
        trial = self._trial
        if trial is None or optimizer is not trial.optimizer:
            return
        is_merged = trial.merge != 0
        step = self._read() - trial.before_step
        kept = (step if trial.is_withheld else step + trial.merge) * is_merged
        result = torch.stack([is_merged.sum().float(), step.norm(), trial.merge.norm(), kept.norm()])
        self._result = type(optimizer).__name__, copy_to_host(result)
        self._end_trial()

    def _end_trial(self) -> None:
        trial, self._trial = self._trial, None
        if trial is not None and trial.is_withheld:
            self._model.add_to_parameter(self._index, self._stride, trial.merge)
            self._merge = trial.merge  # An overwriting optimizer takes it back in its next step.

    @property
    def _stride(self) -> int:
        """Distance between the sampled values. It is odd, so that they rarely lie in one column of a matrix."""
        return local_values(self._model.parameters[self._index]).numel() // MAX_SAMPLED_VALUES | 1

    def _read(self) -> Tensor:
        """Sample the parameter in the order of its flat storage, even if the optimizer has made it contiguous."""
        parameter = local_values(self._model.parameters[self._index]).detach().permute(self._dim_orders[self._index])
        return parameter.flatten()[:: self._stride].to(torch.float32, copy=True)
