"""Anneals the model of a script whose learning rate schedule is cut off by the limit of a run without split work.

The schedule stays as it is. In the run's last part, the steps use at most a rate that falls linearly, as in the
warmup-stable-decay schedule. The training thread owns these objects.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer

from loscar._sync.worker import Worker

log = logging.getLogger("loscar.worker")

COOLDOWN_FRACTION = 0.2
"""The last part of the run, in which the highest allowed rate falls."""

FINAL_RATE_FRACTION = 0.1
"""Fraction of a schedule's highest rate to which the allowed rate falls. Most schedules end there or lower."""

MAX_LAG = 0.05
"""A loop whose completed fraction is within this distance of the run's completes its own schedule."""


@dataclass(slots=True)
class _RateRange:
    lowest: float = math.inf
    highest: float = 0.0


class Cooldown:
    """Limits the rates of a worker's optimizers during their steps. A constant rate is left alone."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._ranges: WeakKeyDictionary[Optimizer, _RateRange] = WeakKeyDictionary()
        self._script_rates: list[tuple[dict[str, Any], Any]] = []  # Of the groups whose rates are lowered now.
        self._has_begun = False

    def lower_rates(self, optimizer: Optimizer) -> None:
        self.restore_rates()  # A wrapper's step calls that of another optimizer with the same groups.
        worker = self._worker
        if worker.closed or worker.finished or not worker.flat_model.shadow_weights.trains_model(optimizer):
            return
        # Reading a rate from a GPU would make every step wait for it.
        groups = [group for group in optimizer.param_groups if _is_on_host(group.get("lr"))]
        rate = max((float(group["lr"]) for group in groups), default=0.0)
        rates = self._ranges.setdefault(optimizer, _RateRange())
        rates.lowest = min(rates.lowest, rate)
        rates.highest = max(rates.highest, rate)

        progress = worker.progress or 0.0
        max_rate = rates.highest * max(FINAL_RATE_FRACTION, (1 - progress) / COOLDOWN_FRACTION)
        completes_schedule = 0 < worker.total_steps * (progress - MAX_LAG) <= worker.steps
        if rate <= max_rate or rates.lowest == rates.highest or completes_schedule:
            return
        if not self._has_begun:
            self._has_begun = True
            log.info("the run will end before the script's schedule, so its last steps lower the learning rate")
        for group in groups:
            self._script_rates.append((group, group["lr"]))
            group["lr"] = group["lr"] * (max_rate / rate)

    def restore_rates(self) -> None:
        while self._script_rates:
            group, rate = self._script_rates.pop()
            group["lr"] = rate


def _is_on_host(rate: object) -> bool:
    return isinstance(rate, float) or (isinstance(rate, torch.Tensor) and rate.is_cpu)
