"""A callback that lets a fastai `Learner` share its batches with other machines. Requires fastai 2."""

from __future__ import annotations

from typing import Any

import torch
from fastai.callback.core import Callback, CancelBatchException, CancelStepException
from fastai.callback.fp16 import MixedPrecision
from fastai.optimizer import OptimWrapper

from loscar._attach.questions import should_compute


class FastaiOptimizer(torch.optim.Optimizer):
    """Takes the steps of fastai's optimizer, which runs none of PyTorch's hooks. `lr` is a factor for its rates."""

    def __init__(self, learner: Any) -> None:
        super().__init__(learner.model.parameters(), {"lr": 1.0})
        self._learner = learner

    def step(self, closure: Any = None) -> Any:
        optimizer = self._learner.opt
        rates = [hyper["lr"] for hyper in optimizer.hypers]
        optimizer.set_hyper("lr", [rate * self.param_groups[0]["lr"] for rate in rates])
        optimizer.step(closure)
        optimizer.set_hyper("lr", rates)


class LoscarCallback(Callback):
    """A fastai callback for scripts under `loscar launch`, `loscar join` or `loscar.attach`.

    It shows the steps of fastai's optimizers to the run, and cancels the batches of other machines, for which the
    recorder sees the last computed loss. A run covers both stages of `fine_tune`. Without a run, training is unchanged.

    Every machine validates and saves. After a restart, fastai's own optimizers begin with a new state.

    Raises:
        LoscarError: From `fit`, for the same reasons as in `loscar.attach`.

    Example:
        >>> from fastai.basics import DataLoaders, Learner
        >>> from loscar.integrations.fastai import LoscarCallback
        >>> learner = Learner(DataLoaders(loader, loader), model, loss_fn, cbs=[LoscarCallback()])
        >>> with loscar.attach(address) as run, learner.no_bar(), learner.no_logging():
        ...     learner.fit(1)
        >>> run.finished
        True
    """

    order = 100  # After clipping, and after the schedules, which must also advance in canceled batches.
    run_valid = False
    _steps: FastaiOptimizer | None = None
    _last_loss = torch.zeros(())

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_steps": None}  # A pickled optimizer would lose its learner.

    def before_fit(self) -> None:
        self.run = not hasattr(self.learn, "lr_finder")  # That search restores the model, so it is no part of the run.
        if self._steps is None and not isinstance(self.opt, OptimWrapper):
            self._steps = FastaiOptimizer(self.learn)

    def before_batch(self) -> None:
        if should_compute(self.xb):
            return
        self.learn.loss = self._last_loss
        for callback in self.cbs:
            if isinstance(callback, MixedPrecision):
                callback.after_loss()  # This leaves its autocast block.
        raise CancelBatchException

    def before_step(self) -> None:
        self._last_loss = self.loss.detach()
        if self._steps is not None:
            self._steps.step()
            raise CancelStepException


__all__ = ["LoscarCallback"]
