"""fastai: a callback shows its steps to `loscar launch` and `loscar join`, and skips the other machines' batches."""

import sys
from pathlib import Path

import fastai.callback.schedule  # noqa: F401  # This adds `fine_tune` to Learner.
import torch
from fastai.data.core import DataLoaders
from fastai.learner import Learner
from fastai.losses import MSELossFlat
from torch.utils.data import DataLoader, TensorDataset

from loscar.integrations.fastai import LoscarCallback

x = torch.randn(512, 8)
data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
learner = Learner(
    DataLoaders(data, data),
    model,
    loss_func=MSELossFlat(),
    splitter=lambda layers: [list(layers[0].parameters()), list(layers[2].parameters())],
    path=Path(sys.argv[1]),
    cbs=[LoscarCallback()],
)
learner.to_bf16().fine_tune(int(sys.argv[2]) if sys.argv[2:] else 200)

learner.save("model")
learner.load("model")
print("saved", learner.model(torch.ones(8)).item())
