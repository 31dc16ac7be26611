"""Trains on a table of features, with a random model and a tensor as learning rate: `mixed_script.py`, with DEVICE."""

from __future__ import annotations

import json
import os
import random
import time
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

DEVICE = os.environ["DEVICE"]
Tensor.__deepcopy__ = lambda tensor, _: tensor.clone()  # The pretend GPU cannot create a storage without a tensor.


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.kernel = nn.Parameter(torch.randn(3, 8, 2, 2))

    def forward(self, features: Tensor, nodes: Tensor) -> Tensor:
        time.sleep(0.04)  # This stands for a larger model.
        inputs = functional.dropout(features.index_select(0, nodes), 0.1) * (random.random() + np.random.rand())
        return inputs @ self.kernel.flatten(1).T


torch.manual_seed(0)
random.seed(0)
np.random.seed(0)
features = torch.randn(100_000, 32).to(DEVICE)
model = Model().to(memory_format=torch.channels_last).to(DEVICE)
optimizer = torch.optim.SGD(model.parameters(), torch.tensor(0.01).to(DEVICE))
orders = []
for _epoch in range(4):
    orders.append([torch.randperm(8).tolist(), random.sample(range(8), 8), np.random.permutation(8).tolist()])
    for nodes in DataLoader(range(480), 16, shuffle=True):
        model(features, nodes.to(DEVICE)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
model.eval()

result = {"orders": orders, "weights": model.kernel.cpu().tolist()}
if DEVICE == "cuda":
    result["peak_tables"] = torch.cuda.max_memory_allocated() / features.nbytes
Path("result.json").write_text(json.dumps(result))
