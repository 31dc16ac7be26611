"""fastai: a callback joins the run, because fastai's optimizers are not PyTorch optimizers."""

import sys
from pathlib import Path

import torch
from fastai.callback.core import Callback, CancelFitException
from fastai.data.core import DataLoaders
from fastai.learner import Learner
from fastai.losses import MSELossFlat
from torch.utils.data import DataLoader, TensorDataset

import loscar


class Loscar(Callback):
    def before_fit(self) -> None:
        self.session = loscar.join(None, self.model)

    def after_batch(self) -> None:
        if self.training:
            self.session.step()
            if self.session.finished:
                raise CancelFitException

    def after_fit(self) -> None:
        with self.session:  # Leaving the block waits for the end of the run.
            pass


x = torch.randn(512, 8)
data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
learner = Learner(DataLoaders(data, data), model, loss_func=MSELossFlat(), path=Path(sys.argv[1]), cbs=[Loscar()])
learner.fit(10**6)

learner.save("model")
learner.load("model")
print("saved", learner.model(torch.ones(8)).item())
