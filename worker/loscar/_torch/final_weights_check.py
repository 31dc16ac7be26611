"""Finds final weights that differ between workers because their loops edit them. Runs in the training thread.

A loop that edits its weights after each step also edits the final model. That is harmless for a constraint that all
workers share. With a mask that each worker derives from its own gradients, as in AdaLoRA, the workers erase each
other's training and end with different models. Only a comparison between the workers can tell the two apart.

A script may load other weights after its training. A parameter is therefore compared only if the loop has edited it,
and it equals the final model apart from its zeros.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

import numpy as np
from torch.optim import Optimizer

from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.patches import Patches
from loscar_core.errors import LoscarError, ModelChangedError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import tensor_offsets

log = logging.getLogger("loscar.worker")

SAMPLES_PER_PARAMETER = 128
EDIT_CHECK_INTERVAL = 16
"""Steps between two observations of the parameters that the loop edits."""

FINAL_WEIGHTS_TOLERANCE = 1e-2
"""Accepted difference between two versions of a parameter, relative to its norm. It allows for rounding to bfloat16."""


class FinalWeightsCheck:
    """Samples the parameters between two steps without waiting for a GPU, and compares the edited ones at the end."""

    def __init__(self, flat_model: FlatModel) -> None:
        self._model = flat_model
        specs = flat_model.layout.parameters
        coordinates = [
            start + np.linspace(0, spec.size - 1, min(spec.size, SAMPLES_PER_PARAMETER), dtype=np.int64)
            for spec, start in zip(specs, tensor_offsets(specs), strict=False)
        ]
        self._coordinates = np.concatenate(coordinates)
        self._owners = np.repeat(np.arange(len(specs)), list(map(len, coordinates)))  # Each sample's parameter.
        self._selection = flat_model.select(self._coordinates)
        self._steps = 0
        self._after_step: HostCopy | None = None
        self._observation: tuple[HostCopy, HostCopy] | None = None  # After a step, and before the next one.

    def watch(self, patches: Patches) -> None:
        patches.before_step(self._before_step)

    def on_step_counted(self) -> None:
        """Begin an observation if one is due. Call this after a step's merges, when the loop is about to continue."""
        self._after_step = None
        if self._steps % EDIT_CHECK_INTERVAL == 0:
            with suppress(ModelChangedError):
                self._after_step = self._model.gather(self._selection)
        self._steps += 1

    def _before_step(self, optimizer: Optimizer) -> None:
        if self._after_step is not None and self._model.shadow_weights.trains_model(optimizer):
            with suppress(ModelChangedError):
                self._observation = self._after_step, self._model.gather(self._selection)
            self._after_step = None

    def warn_if_workers_differ(self, final: Floats, average: Callable[[Floats], Floats]) -> None:
        """Warn once if the loop has masked the final model in another way than the loops of the other workers.

        Args:
            final: The parameters of the final global model; float32 of shape (num_parameters,).
            average: Returns the mean of a vector over the workers. It is called only if the loop has masked the model.
        """
        observation, self._observation = self._observation, None
        if observation is None:
            return
        after_step, before_step = (copy.values() for copy in observation)
        is_edited = self._norms(after_step - before_step) > 0
        if not is_edited.any():
            return
        with suppress(LoscarError):  # The script may have cast its model, and the server may have exited.
            values = self._model.gather(self._selection).values()
            tolerance = FINAL_WEIGHTS_TOLERANCE * self._norms(values)
            change = values - final[self._coordinates]
            is_masked = is_edited & (self._norms(change * (values != 0)) <= tolerance)
            if not (is_masked & (self._norms(change) > tolerance)).any():
                return
            different = np.flatnonzero(is_masked & (self._norms(values - average(values)) > tolerance))
            if different.size:
                log.warning(
                    "the workers end with different values of %s, because their loops mask it differently after each "
                    "step, as AdaLoRA does. They also undo each other's training: use the same mask on all workers",
                    self._model.layout.parameters[different[0]].name,
                )

    def _norms(self, samples: Floats) -> Floats:
        """Return the Euclidean norm of each parameter's samples."""
        norms: Floats = np.sqrt(np.bincount(self._owners, np.square(samples, dtype=np.float64)))
        return norms
