"""Tells a change of a quarantined worker's data from a divergence of its training.

Both raise the loss and enlarge the updates, but they respond to a quarantine in opposite ways. A reset to the global
model helps a diverging worker, and its own training harms it. With new data, the global model is what has the high
loss: the worker's own training lowers it, and each reset brings it back to about the same level.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

MIN_FALL, MAX_RELAPSE_GAP, MAX_RISE = 0.45, 0.15, 0.3
"""Relative distances from the loss of the first reset: of a fall, of a return to that loss, and of a divergence."""


@dataclass(slots=True)
class DataChangeDetector:
    """Follows the losses of one quarantine. A single fall proves nothing, because it also follows a loss spike.

    Attributes:
        reset_loss: The highest loss before the first new trial.
        has_new_data: Whether the losses show that the data have changed.
    """

    reset_loss: float = -math.inf
    has_new_data: bool = False
    _num_trials: int = 0
    _is_in_trial: bool = False
    _has_fallen: bool = False
    _has_relapsed: bool = False
    _is_ruled_out: bool = False

    @property
    def needs_full_trial(self) -> bool:
        """Whether this trial may show one of the two falls. A short one lets a diverging worker recover sooner."""
        return not self._is_ruled_out and (self._num_trials == 1 or self._has_relapsed)

    def record_loss(self, loss: float | None, *, is_in_trial: bool) -> None:
        """Account for the worker's latest loss, which is None if it reports none."""
        self._num_trials += is_in_trial and not self._is_in_trial
        self._is_in_trial = is_in_trial
        if loss is None or not math.isfinite(loss):
            self._is_ruled_out = True
            return
        if not self._num_trials:
            self.reset_loss = max(self.reset_loss, loss)
            return

        rise = (loss - self.reset_loss) / (abs(self.reset_loss) or 1.0)
        self._is_ruled_out |= rise > MAX_RISE
        if is_in_trial and self._num_trials == 1:  # Only the last loss of the first trial counts.
            self._has_fallen = rise < -MIN_FALL
        elif rise > -MAX_RELAPSE_GAP:
            self._has_relapsed = self._has_fallen
        elif is_in_trial and rise < -MIN_FALL:
            self.has_new_data = self._has_relapsed and not self._is_ruled_out
