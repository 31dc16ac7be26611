"""Makes the numbers that Lightning's `self.log` records true or absent, although the trainer skips micro-batches.

A step's value was measured in that step, and an epoch's mean covers its computed micro-batches. A gradient's value or
an epoch's total is logged only if it lacks no micro-batch. The training thread owns these objects.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from loscar._attach.loops.loop import Loop
from loscar._attach.restarts.inventory import View
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import disable_dynamo
from loscar._hooks.trainers import COLLECT_RESULTS, LOG_RESULT

GRADIENT_HOOKS = frozenset(
    {"backward", "on_after_backward", "on_before_optimizer_step", "configure_gradient_clipping", "clip_gradients"}
    | {"optimizer_step", "on_before_zero_grad", "optimizer_zero_grad"}
)
PASS_HOOKS = GRADIENT_HOOKS | {"training_step", "on_before_backward", "on_train_batch_end"}
"""The hooks that see the results of a pass."""

TOTAL_METRICS = frozenset({"SumMetric", "MinMetric", "MaxMetric"})
"""The classes of TorchMetrics that correspond to Lightning's other reductions than the mean."""


def _is_fed_by_passes(result: Any) -> bool:
    """Return whether an entry of Lightning's results may get its values from the passes, as any metric object may."""
    return result.meta.fx in PASS_HOOKS or not result.is_tensor


def _is_total(result: Any) -> bool:
    """Return whether an entry of Lightning's results reduces an epoch in a way that needs all of its batches."""
    if result.is_tensor:
        return not result.meta.is_mean_reduction
    return any(cls.__name__ in TOTAL_METRICS for cls in type(result.value).__mro__)


class LightningLogs(View):
    """Corrects the training logs of `trainer`, whose passes `loop` skips, until `patches` is closed."""

    def __init__(self, trainer: Any, patches: Patches, loop: Loop) -> None:
        self._trainer = trainer
        self._loop = loop
        self._results = trainer.fit_loop.epoch_loop._results
        self._measured: set[tuple[str, str]] = set()  # The hooks and names that the current step has logged.
        self._num_reweighted_before_step = 0
        self._num_skipped = 0
        self._last_shared_epoch = -1
        self._last_resumed_epoch = -1
        self._is_entry_overdue = False
        patches.wrap(LOG_RESULT, self._log, self._results)
        patches.wrap(COLLECT_RESULTS, self._collect, self._results)

    @property
    def _is_gradient_inexact(self) -> bool:
        return self._loop.position.num_reweighted > self._num_reweighted_before_step

    def read(self) -> list[Any]:
        has_skipped = self._loop.position.num_skipped > self._num_skipped
        epochs = self._last_shared_epoch, self._last_resumed_epoch
        return [*epochs, self._is_entry_overdue, self._is_gradient_inexact, has_skipped, sorted(self._measured)]

    def write(self, state: list[Any]) -> None:
        self._last_shared_epoch, self._last_resumed_epoch, self._is_entry_overdue, is_inexact, has_skipped = state[:-1]
        self._measured = set(state[-1])
        self._num_reweighted_before_step = self._loop.position.num_reweighted - is_inexact
        self._num_skipped = self._loop.position.num_skipped - has_skipped

    @disable_dynamo
    def _log(self, log: Callable[..., None], hook: str, name: str, *args: Any, **kwargs: Any) -> None:
        """Ignore a value that may derive from a skipped pass or from an incomplete gradient."""
        if hook in PASS_HOOKS:
            if self._is_gradient_inexact and (self._loop.is_skipping or hook in GRADIENT_HOOKS):
                return
            self._measured.add((hook, name))
        num_results = len(self._results)
        log(hook, name, *args, **kwargs)
        if len(self._results) > num_results:
            self._refuse_monitored_totals()

    def _refuse_monitored_totals(self) -> None:
        """Refuse a callback that monitors an epoch's total, which is incomplete as soon as another machine joins."""
        monitored = {str(getattr(callback, "monitor", "")) for callback in self._trainer.callbacks}
        for result in self._results.values():
            meta = result.meta
            if meta.on_epoch and _is_fed_by_passes(result) and _is_total(result):
                for name in monitored & {meta.name, meta.forked_name(on_step=False)}:
                    self._loop.refuse(f"a callback monitors `{name}`, which needs all batches", "monitor a mean")

    def _collect(self, collect: Callable[[bool], Any], on_step: bool) -> Any:
        """Return the values of the step or the epoch. Lightning would repeat an old value for each later step."""
        metrics, epoch = collect(on_step), self._trainer.current_epoch
        if not (self._is_gradient_inexact if on_step else epoch == self._last_shared_epoch):
            return metrics

        # This worker has skipped some micro-batches, so remove the values that would need them.
        for _, result in self._results.valid_items():
            meta = result.meta
            if not _is_fed_by_passes(result) or not (meta.on_step if on_step else meta.on_epoch):
                continue

            name = meta.forked_name(on_step)
            if on_step:
                is_false = meta.fx in GRADIENT_HOOKS or (meta.fx, meta.name) not in self._measured
            elif _is_total(result):
                is_false = True
                self._hide_total(metrics, {name, meta.name})
            else:
                is_false = epoch == self._last_resumed_epoch
            if is_false:
                metrics["log"].pop(name, None)
        return metrics

    def _hide_total(self, metrics: Any, names: set[str]) -> None:
        """Replace an incomplete total by NaN, because the script's hooks would fail without its key."""
        for values in (metrics["callback"], metrics["pbar"]):
            values.update({name: values[name] * math.nan for name in names & values.keys()})

    def on_step_start(self) -> None:
        self._measured.clear()
        self._num_reweighted_before_step = self._loop.position.num_reweighted

    def on_batch_end(self) -> None:
        """If the step of the last entry was skipped, write the next computed one, so that the curve continues."""
        connector = self._trainer._logger_connector
        if self._loop.position.num_skipped > self._num_skipped:
            self._num_skipped = self._loop.position.num_skipped
            self._last_shared_epoch = self._trainer.current_epoch
            if self._loop.skips_earlier_training:
                self._last_resumed_epoch = self._trainer.current_epoch
        if self._trainer.fit_loop._should_accumulate():
            return
        if connector.should_update_logs:
            self._is_entry_overdue = self._is_gradient_inexact and not self._measured
        elif self._is_entry_overdue and self._measured:
            self._is_entry_overdue = False
            connector.log_metrics(connector.metrics["log"])
