"""Finds final weights that differ between workers because their loops edit them. Runs in the training thread.

A loop that edits its weights after each step also edits the final model. That is harmless for a constraint that all
workers share. With a mask that each worker derives from its own gradients, as in AdaLoRA, the workers erase each
other's training and end with different models. Only the server can tell the two apart, by comparing their masks.

A script may load other weights after its training. A parameter is therefore compared only if the loop has edited it,
and it equals the final model apart from its zeros.
"""

from __future__ import annotations

from contextlib import suppress
from zlib import crc32

import numpy as np
from torch.optim import Optimizer

from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.patches import Patches
from loscar_core.errors import ModelChangedError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import tensor_offsets

SAMPLES_PER_PARAMETER = 128
EDIT_CHECK_INTERVAL = 16
"""Steps between two observations of the parameters that the loop edits."""

FINAL_WEIGHTS_TOLERANCE = 1e-2
"""Accepted difference between two versions of a parameter, relative to its norm. It allows for rounding to bfloat16."""


class FinalWeightsCheck:
    """Samples the parameters between two steps without waiting for a GPU, to find the loop's mask at the end."""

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

    def fingerprint_mask(self, final: Floats) -> int:
        """Return a hash of the weights that the loop has zeroed in the final model, or 0 if it has zeroed none.

        Args:
            final: The parameters of the final global model; float32 of shape (num_parameters,).
        """
        if self._observation is None:
            return 0
        after_step, before_step = (copy.values() for copy in self._observation)
        is_edited = self._norms(after_step - before_step) > 0
        try:
            values = self._model.gather(self._selection).values()
        except ModelChangedError:  # The script has cast its model.
            return 0
        tolerance = FINAL_WEIGHTS_TOLERANCE * self._norms(values)
        change = values - final[self._coordinates]
        is_masked = (self._norms(change * (values != 0)) <= tolerance) & (self._norms(change) > tolerance)
        if not (is_edited & is_masked).any():
            return 0
        return 1 + crc32(((values == 0) & is_masked[self._owners]).tobytes())

    def _norms(self, samples: Floats) -> Floats:
        """Return the Euclidean norm of each parameter's samples."""
        norms: Floats = np.sqrt(np.bincount(self._owners, np.square(samples, dtype=np.float64)))
        return norms
