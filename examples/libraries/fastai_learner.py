"""fastai: a callback shows its steps to `loscar launch` and `loscar join`, and skips the other machines' batches."""

import sys
from pathlib import Path

import torch
from fastai.callback.all import Callback, CancelBatchException, CancelStepException, MixedPrecision
from fastai.data.core import DataLoaders
from fastai.learner import Learner
from fastai.losses import MSELossFlat
from fastai.optimizer import OptimWrapper
from torch.utils.data import DataLoader, TensorDataset

import loscar


class FastaiSteps(torch.optim.Optimizer):
    """Takes the steps of fastai's optimizer, which is no PyTorch optimizer. `lr` is a factor for fastai's rates."""

    def __init__(self, learner: Learner) -> None:
        super().__init__(learner.model.parameters(), {"lr": 1.0})
        self.learner = learner

    def step(self) -> None:
        optimizer = self.learner.opt
        rates = [hyper["lr"] for hyper in optimizer.hypers]
        optimizer.set_hyper("lr", [rate * self.param_groups[0]["lr"] for rate in rates])
        optimizer.step()
        optimizer.set_hyper("lr", rates)


class Loscar(Callback):
    order = 100  # After the schedules, which must also advance in skipped batches, and after clipping.
    run_valid = False
    steps = None
    last_loss = torch.zeros(())

    def before_fit(self) -> None:
        self.run = not hasattr(self.learn, "lr_finder")  # That search restores the model, so it is no part of the run.
        if not isinstance(self.opt, OptimWrapper) and not hasattr(self.steps, "learner"):  # An export omits it.
            self.steps = FastaiSteps(self.learn)

    def before_batch(self) -> None:
        if not loscar.should_compute(self.xb):
            self.learn.loss = self.last_loss  # The recorder needs a value.
            for callback in self.cbs:
                if isinstance(callback, MixedPrecision):
                    callback.after_loss()  # This leaves its autocast block.
            raise CancelBatchException

    def before_step(self) -> None:
        self.last_loss = self.loss.detach()
        if self.steps is not None:
            self.steps.step()
            raise CancelStepException


x = torch.randn(512, 8)
data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
learner = Learner(
    DataLoaders(data, data),
    model,
    loss_func=MSELossFlat(),
    splitter=lambda layers: [list(layers[0].parameters()), list(layers[2].parameters())],
    path=Path(sys.argv[1]),
    cbs=[Loscar()],
)
learner.to_bf16().fine_tune(20)

learner.save("model")
learner.load("model")
print("saved", learner.model(torch.ones(8)).item())
