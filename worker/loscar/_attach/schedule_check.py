"""Warns if the run ends in the middle of the script's learning rate schedule. Runs in the training thread."""

from __future__ import annotations

import logging

from torch import Tensor
from torch.optim import Optimizer

from loscar._torch.optimizer_hooks import pre_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session

log = logging.getLogger("loscar.worker")

MAX_FINAL_RATE_FRACTION = 0.3
"""Fraction of the highest learning rate above which a schedule counts as cut off. Most schedules end at 0.1 or less."""


class ScheduleCutOffCheck:
    """Follows the learning rate, and warns at the first step after the run's end if the rate had not decayed by then.

    A script that takes no such step has completed its own schedule, whatever the last rate was.
    """

    def __init__(self) -> None:
        self._session: Session | None = None
        self._highest_rate = 0.0
        self._last_rate: float | None = None
        self._has_changed = False

    def start(self) -> None:
        """Start listening. Call this before adding a listener that may exit the script after the run's end."""
        pre_step_hook.add_listener(self._before_step)

    def on_join(self, session: Session) -> None:
        # In a run that splits the work, a worker without further micro-batches finishes before the script's last step.
        if session.internals.servers is not None and not session.status.splits_work:
            self._session = session

    def close(self) -> None:
        pre_step_hook.remove_listener(self._before_step)

    def _before_step(self, optimizer: Optimizer) -> None:
        session = self._session
        if session is None or unwrap_optimizer(optimizer) is not session.internals.step_counter.optimizer:
            return
        if not session.finished:
            self._record(optimizer)
            return
        self.close()
        rate = self._last_rate or 0.0
        if self._has_changed and rate > MAX_FINAL_RATE_FRACTION * self._highest_rate:
            log.warning(
                "the run ended before the script's schedule did, at a learning rate of %.3g (%.0f%% of its highest "
                "value), so the model was not annealed. To complete the schedule, set no limit and split the work, "
                "as `loscar launch` and `loscar server --split-work` do",
                rate,
                100 * rate / self._highest_rate,
            )

    def _record(self, optimizer: Optimizer) -> None:
        rates = (group.get("lr") for group in optimizer.param_groups)
        # Reading a rate from a GPU would make every step wait for it.
        readable = [float(r) for r in rates if r is not None and (not isinstance(r, Tensor) or r.is_cpu)]
        if readable:
            rate = max(readable)
            self._has_changed |= self._last_rate not in (None, rate)
            self._highest_rate = max(self._highest_rate, rate)
            self._last_rate = rate
