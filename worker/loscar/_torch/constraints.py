"""Finds the parameters that a loop keeps editing between its steps, as with a pruning mask, a clamp or a normalization.

Each worker's edit undoes what an average has done to these parameters. The server's outer step would amplify that
correction until the weights diverge, so it leaves them out. This module runs in the training thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy, copy_to_host
from loscar._torch.sharding import local_values
from loscar_core.project.used_files import format_names
from loscar_core.protocol.model_layout import tensor_offsets
from loscar_core.split_work.ranges import Range, merge_ranges

log = logging.getLogger("loscar.worker")

PROBE_INTERVAL_STEPS = 13
"""One in this many optimizer steps is probed for an edit. A prime number lets each of several optimizers have turns."""

NUM_CONSTRAINED_PROBES = 3
"""A loop has a constraint after this many edits with at most `PROBE_INTERVAL_STEPS` steps between them."""


class ConstraintObserver:
    """Compares checksums of the parameters after a step and before the next one.

    Version counters would miss a write through `.data`, and a sample would miss a clamp that affects a single weight.
    The first steps and those after a new edit are all probed, so that a short run suffices.

    Args:
        is_step_skipped: Returns whether the latest step has left the model alone, and with it the constraint intact.
        on_found: Receives the coordinates of all constrained parameters whenever there are more of them.

    Attributes:
        indices: The constrained parameters.
    """

    def __init__(
        self, model: FlatModel, is_step_skipped: Callable[[], bool], on_found: Callable[[tuple[Range, ...]], None]
    ) -> None:
        self.indices: set[int] = set()
        self._model = model
        self._is_step_skipped = is_step_skipped
        self._on_found = on_found
        self._probe: tuple[list[int], Tensor] | None = None  # The versions and checksums after a step.
        self._has_changed: HostCopy | None = None
        self._edited: set[int] = set()  # In the current series of edits.
        self._steps_since_edit = 0
        self._num_edits = 0

    @contextmanager
    def kept(self, *, holds_values: bool) -> Iterator[None]:
        """Keep the constraints during the block, in which averages arrive but the loop cannot edit its parameters.

        Args:
            holds_values: Whether to undo the averages of these parameters, which satisfies any constraint.
        """
        model = self._model
        if model.has_projection or not self.indices:
            yield
            return
        held = {index: model.parameters[index].detach().to("cpu", copy=True) for index in self.indices}
        project = Tensor.copy_ if holds_values else _imitate_constraints
        model.set_projection(lambda: [project(model.parameters[index], values) for index, values in held.items()])
        try:
            yield
        finally:
            model.set_projection(None)

    def after_step(self, optimizer: Optimizer) -> None:
        """Begin a probe if one is due."""
        is_complete = len(self.indices) == len(self._model.parameters)
        if is_complete or self._is_step_skipped() or not self._model.shadow_weights.trains_model(optimizer):
            return
        if self._has_changed is not None:
            if not self._has_changed.is_ready:  # A GPU may need until the next step.
                return
            if (changed := self._has_changed.values().nonzero()[0]).size:
                self._count_edit(set(changed.tolist()))
            self._has_changed = None
        self._steps_since_edit += 1
        if self._steps_since_edit < PROBE_INTERVAL_STEPS or self._steps_since_edit % PROBE_INTERVAL_STEPS == 0:
            self._probe = self._model.versions, self._compute_checksums()

    def before_step(self, optimizer: Optimizer) -> None:
        """End a probe."""
        if self._probe is None or not self._model.shadow_weights.trains_model(optimizer):
            return
        (versions, checksums), self._probe = self._probe, None
        if versions == self._model.versions:  # Otherwise a merge has changed the values.
            self._has_changed = copy_to_host((self._compute_checksums() != checksums).float())

    def _compute_checksums(self) -> Tensor:
        """Return a checksum of each parameter. Until the first edit, a few of all values together are cheaper."""
        model = self._model
        model.reattach_parameters()
        tensors = [local_values(p.detach()) for p in model.parameters] if self._num_edits else model.storages
        # Unlike a sum of floats, a sum of integers rounds no change away. A wider result would copy the model first.
        sums = [tensor.unsqueeze(-1).view(torch.int16).sum(dtype=torch.int16) for tensor in tensors]
        return torch.stack([checksum.to(sums[0].device) for checksum in sums])

    def _count_edit(self, changed: set[int]) -> None:
        """Record a probe that has found the checksums with these indices changed."""
        if self._num_edits and changed <= self.indices:
            return
        if self._num_edits and self._steps_since_edit <= PROBE_INTERVAL_STEPS:
            self._num_edits += 1
            self._edited |= changed
        else:
            self._num_edits = 1
            self._edited = set()
        self._steps_since_edit = 0
        if self._num_edits < NUM_CONSTRAINED_PROBES:
            return

        specs = self._model.layout.parameters
        names = format_names([specs[index].name for index in sorted(self._edited - self.indices)])
        log.info("the loop keeps editing %s, so the run averages these weights without its outer step", names)
        self.indices |= self._edited
        offsets = tensor_offsets(specs)
        self._on_found(tuple(merge_ranges((offsets[index], offsets[index + 1]) for index in self.indices)))


def _imitate_constraints(parameter: Tensor, example: Tensor) -> None:
    """Give a parameter the zeros, the bounds and the common row length that a loop has given an earlier value."""
    example = example.to(parameter.device)
    parameter.masked_fill_(example == 0, 0)
    low, high = (bound if (example == bound).sum() > 1 else None for bound in example.aminmax())
    if low is not None or high is not None:
        parameter.clamp_(low, high)
    lengths = example.flatten(1).norm(dim=1) if example.dim() > 1 else example.new_zeros(0)
    if len(lengths) > 1 and torch.allclose(lengths, lengths[0]):
        length = float(f"{float(lengths[0]):.5g}")  # Each machine's example has other rounding errors.
        parameter.copy_(length * torch.nn.functional.normalize(parameter.flatten(1)).view_as(parameter))
