"""Gives a training loop time to recover from NaN, as it could on one machine. Runs on the I/O thread."""

from __future__ import annotations

import logging
import math

from loscar_core.errors import NonFiniteError

log = logging.getLogger("loscar.worker")

MAX_NON_FINITE_STEPS = 100


class NonFiniteGracePeriod:
    """Lets a worker send empty updates while its model contains NaN, because its loop may restore a backup."""

    def __init__(self, num_parameters: int) -> None:
        self._num_parameters = num_parameters
        self._first_step = 0
        self._num_finite = num_parameters  # Values that were sent since the last NaN.

    def on_finite_values(self, count: int, loss: float | None) -> None:
        """Record that `count` finite values were sent. A finite recent `loss` vouches for the whole model."""
        self._num_finite += self._num_parameters if loss is not None and math.isfinite(loss) else count

    def may_wait(self, name: str, total_steps: int, error: NonFiniteError) -> bool:
        """Record that the model contains NaN after `total_steps` steps, and return whether it may still recover."""
        if self._num_finite >= self._num_parameters:  # Otherwise only some of the tensors may have been finite.
            self._first_step = total_steps
            log.warning(
                "%s: %s. The worker fails unless its training loop restores finite weights within %d steps",
                name,
                error,
                MAX_NON_FINITE_STEPS,
            )
        self._num_finite = 0
        return total_steps - self._first_step < MAX_NON_FINITE_STEPS
