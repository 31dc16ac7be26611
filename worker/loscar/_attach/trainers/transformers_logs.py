"""Makes the numbers that `transformers.Trainer` logs true or absent, although it skips micro-batches.

A mean covers the computed micro-batches of its interval. A gradient norm or a total is logged only if it lacks no
micro-batch. While nothing is skipped, the logs are the trainer's own. The training thread owns these objects.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from loscar._attach.restarts.inventory import View

MAX_GAP_FRACTION = 0.25
"""The mean loss of a training is unknown if more than this fraction of its micro-batches was skipped in a row."""

RATES = frozenset({"train_samples_per_second", "train_steps_per_second", "train_tokens_per_second"})


class _MeanLoss:
    """The mean of the measured losses of consecutive micro-batches.

    A skipped micro-batch gives its weight to the nearest measured one. Otherwise the times in which this machine has
    a larger share would dominate, such as the beginning, when it is alone and the loss is high.
    """

    def __init__(self) -> None:
        self.num_passes = 0
        self.longest_gap = 0
        self._gap = 0
        self._last: Tensor | None = None
        self._sum: Tensor | float = 0.0

    def add(self, measured: Tensor | None) -> None:
        """Add a micro-batch's part of its step's loss and its fraction of that step, of shape (2,), or None."""
        self.num_passes += 1
        if measured is None:
            self._gap += 1
            self.longest_gap = max(self.longest_gap, self._gap)
            return
        previous = measured if self._last is None else self._last
        self._sum = self._sum + measured + (previous + measured) * (self._gap / 2)
        self._last = measured
        self._gap = 0

    def compute(self) -> float:
        """Return the mean, or NaN if no loss was measured."""
        if self._last is None:
            return math.nan
        loss, num_steps = self._sum + self._last * self._gap
        return float(loss / num_steps)


class TransformersLogs(View):
    """Follows the passes of one training, and corrects the trainer's logs if they pass through `log`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = weakref.proxy(trainer)  # It keeps this object, and `del trainer` should free its memory.
        self._training_loss = _MeanLoss()
        self._interval_loss = _MeanLoss()
        self._logged_step = trainer.state.global_step
        self._last_skipped_step = 0  # Steps count from 1, as in the logs.
        self._last_computed_step = 0
        self._last_scaled_step = 0
        self._counters: set[str] = set()
        self._unknown: set[str] = set()  # Keys that describe the whole training.

    def read(self) -> dict[str, Any]:
        fields = {name: value for name, value in vars(self).items() if name != "_trainer"}
        return {name: vars(value) if type(value) is _MeanLoss else value for name, value in fields.items()}

    def write(self, state: dict[str, Any]) -> None:
        """Set the other fields, after the means have received theirs in place."""
        vars(self).update({name: value for name, value in state.items() if not isinstance(value, dict)})
        self._unknown |= RATES  # The trainer would divide all samples by the time of this process.

    def on_skipped_pass(self, *, is_earlier_training: bool) -> None:
        """Record a skipped micro-batch. `is_earlier_training` says that it was trained before this process joined."""
        self._last_skipped_step = self._trainer.state.global_step + 1
        self._training_loss.add(None)
        if is_earlier_training:
            self._unknown |= RATES | {"train_loss"}
        else:
            self._interval_loss.add(None)

    def on_computed_pass(self, loss: Tensor, fraction: Tensor | float, *, is_scaled: bool) -> None:
        """Record the scalar result of `training_step`, and the micro-batch's weight in the loss of its step.

        Args:
            is_scaled: Whether its gradient makes up for other micro-batches, which may yet be computed here too.
        """
        self._last_computed_step = self._trainer.state.global_step + 1
        if is_scaled:
            self._last_scaled_step = self._last_computed_step
        loss = loss.detach().float().mean()
        is_filtered = self._trainer.args.logging_nan_inf_filter and not loss.isfinite()
        measured = None if is_filtered else torch.stack([loss, torch.ones_like(loss) * fraction])
        self._training_loss.add(measured)
        self._interval_loss.add(measured)

    def _read_integers(self) -> dict[str, int]:
        attributes = vars(self._trainer) | vars(self._trainer.state)
        return {name: value for name, value in attributes.items() if type(value) is int}

    @contextmanager
    def find_counters(self) -> Iterator[None]:
        """Remember which of the trainer's integers a computed pass raises, because skipped passes do not."""
        before = self._read_integers()
        yield
        self._counters.update(name for name, value in self._read_integers().items() if value > before.get(name, 0))

    def log(self, log: Callable[..., None], logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Correct the trainer's own numbers, before a subclass derives others from them."""
        previous_step, step = self._logged_step, self._trainer._globalstep_last_logged

        # The trainer logs after each interval of steps, and once more with `total_flos` when the training ends.
        if step > previous_step and "loss" in logs:
            interval_loss, self._interval_loss = self._interval_loss, _MeanLoss()
            self._logged_step = step
            if self._last_computed_step <= previous_step:
                return  # Scripts expect a loss in each of these entries.
            if self._last_skipped_step > previous_step:
                logs["loss"] = interval_loss.compute()
            if step in (self._last_skipped_step, self._last_scaled_step) and "grad_norm" in logs:
                norm = logs.pop("grad_norm")
                if self._last_computed_step == step:  # The gradient of fewer samples is longer.
                    logs["local_grad_norm"] = norm
        elif "total_flos" in logs and self._last_skipped_step:
            mean = self._training_loss
            logs["train_loss"] = mean.compute()
            if mean.longest_gap > MAX_GAP_FRACTION * mean.num_passes:
                self._unknown.add("train_loss")

        unknown = dict.fromkeys(self._unknown & logs.keys(), math.nan)
        logs.update(unknown)
        log(logs, *args, **kwargs)
        logs.update(unknown)  # `train` returns this dictionary, and a missing key could keep a script from saving.

    def find_false_keys(self, logs: dict[str, Any]) -> set[str]:
        """Return the keys that callbacks must not see in a complete log entry, also after the training."""
        if not self._last_skipped_step:
            return self._unknown & logs.keys() if "total_flos" in logs else set()
        counts = {value for name, value in self._read_integers().items() if name in self._counters}
        keys = {key for key, value in logs.items() if type(value) is int and value in counts}
        keys |= {key for key in logs if key.endswith("num_tokens")}  # TRL turns its counter into a float.
        if self._trainer.is_in_train or "total_flos" in logs:  # A later evaluation may use the same names.
            keys |= self._unknown
        if "num_input_tokens_seen" in self._counters:
            keys.add("train_tokens_per_second")
        return keys & logs.keys() - {"step", "epoch"}
