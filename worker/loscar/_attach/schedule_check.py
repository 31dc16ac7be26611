"""Warns if a limit ends a run without split work before the script has annealed its model."""

from __future__ import annotations

import logging
import math

import torch
from torch.optim import Optimizer

log = logging.getLogger("loscar.worker")

MAX_FINAL_RATE_FRACTION = 0.3
"""Fraction of the highest learning rate above which a schedule counts as cut off. Most schedules end at 0.1 or less."""


class ScheduleCutOffCheck:
    """Follows the learning rate, and warns at the first step after the run's end if the rate had not decayed by then.

    A script that takes no such step has completed its own schedule, whatever the last rate was.
    """

    def __init__(self) -> None:
        self._highest_rate = 0.0
        self._lowest_rate = math.inf
        self._last_rate = 0.0

    def before_step(self, optimizer: Optimizer, *, has_run_finished: bool) -> None:
        if has_run_finished:
            self.warn_if_cut_off()
            return
        rates = (group.get("lr") for group in optimizer.param_groups)
        # Reading a rate from a GPU would make every step wait for it.
        readable = [float(r) for r in rates if r is not None and (not isinstance(r, torch.Tensor) or r.is_cpu)]
        if readable:
            rate = max(readable)
            self._lowest_rate = min(self._lowest_rate, rate)
            self._highest_rate = max(self._highest_rate, rate)
            self._last_rate = rate

    def warn_if_cut_off(self) -> None:
        rate = self._last_rate
        has_changed = self._lowest_rate < self._highest_rate
        if has_changed and rate > MAX_FINAL_RATE_FRACTION * self._highest_rate:
            self._lowest_rate = math.inf  # Warn only once.
            log.warning(
                "the run ended before the script's schedule did, at a learning rate of %.3g (%.0f%% of its highest "
                "value), so the model was not annealed. To complete the schedule, set no limit and split the work, "
                "as `loscar launch` and `loscar server --split-work` do",
                rate,
                100 * rate / self._highest_rate,
            )
