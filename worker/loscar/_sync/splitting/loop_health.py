"""Notices when a machine's micro-batches no longer train the model, so that the other machines get its work.

A machine with damaged data or hardware has losses that are not finite. Its weights then become NaN, unless a gradient
scaler omits the steps or the script leaves out the batches. The training thread owns this object.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from torch import Tensor

from loscar._sync.server_group import ServerGroup

MIN_FAILURES = 5
"""With finite weights, a loop is failing after this many failures in a row, plus twice its longest earlier series."""

FIRST_REST_STEPS, REST_GROWTH = 128, 4
"""Such a loop gets another try after this many of the script's steps. Each further rest is longer by this factor."""


class LoopHealth:
    """Judges a loop by its losses. It reads the weights only after a sign of trouble, because that waits for a GPU.

    Args:
        read_unused_losses: Returns the losses of the backward passes that no optimizer step has followed.

    Attributes:
        is_failing: Whether the worker should get no work that another one can take. The I/O thread reads it.
        num_spoiled: See `MicroBatchReport`. With other weights, the server counts the steps that were never sent.
    """

    def __init__(self, servers: ServerGroup, read_unused_losses: Callable[[], Sequence[Tensor]]) -> None:
        self.is_failing = False
        self.num_spoiled = 0
        self._servers = servers
        self._read_unused_losses = read_unused_losses
        self._has_finite_weights = True
        self._steps_before_update: int | None = None  # Of the latest update, until it has been judged.
        self._num_update_passes = 0
        self._num_failed_passes = 0  # Since the last step with a finite loss, and not in `num_spoiled`.
        self._num_failures = 0  # Since the last step with a finite loss.
        self._max_harmless_failures = 0
        self._rest_steps = FIRST_REST_STEPS
        self._rest_end = 0

    def on_update(self, num_passes: int) -> None:
        """Record a step with `num_passes` computed passes. A gradient scaler may still omit it."""
        self._steps_before_update = self._servers.stats.steps
        self._num_update_passes = num_passes

    def on_abandoned_pass(self, step: int) -> None:
        """Record that the script has left out a batch that this worker has computed."""
        self._count_failure(step, 1)

    def begin_step(self, step: int) -> None:
        """Update `is_failing` before the first pass of the script's `step`."""
        servers = self._servers
        has_withheld_values = any(sync.communicator.has_withheld_values for sync in servers.model_syncs)
        is_suspect = has_withheld_values or not self._has_finite_weights
        if self._steps_before_update is not None:
            was_omitted = servers.stats.steps == self._steps_before_update  # The scaler has then waited for the GPU.
            self._steps_before_update = None
            losses = map(float, self._read_unused_losses()) if was_omitted else [servers.stats.losses.latest]
            if all(map(math.isfinite, losses)):
                self._count_success()
            else:
                self._count_failure(step, self._num_update_passes)
                is_suspect = True

        if is_suspect:
            self._has_finite_weights = servers.flat_model.has_finite_weights()
        self.is_failing = not self._has_finite_weights or step < self._rest_end

    def _count_failure(self, step: int, num_passes: int) -> None:
        self._num_failures += 1
        self._num_failed_passes += num_passes
        is_unusual = self._num_failures >= MIN_FAILURES + 2 * self._max_harmless_failures
        # Weights that are not finite show by themselves when the loop has restored a backup.
        if not (is_unusual and self._has_finite_weights):
            return
        self.num_spoiled += self._num_failed_passes
        self._num_failed_passes = 0
        if step >= self._rest_end:
            self._rest_end = step + self._rest_steps
            self._rest_steps *= REST_GROWTH

    def _count_success(self) -> None:
        if self._num_failures:
            self._max_harmless_failures = max(self._max_harmless_failures, self._num_failures)
            self._num_failures = self._num_failed_passes = self._rest_end = 0
            self._rest_steps = FIRST_REST_STEPS
