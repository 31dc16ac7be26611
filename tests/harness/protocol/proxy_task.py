"""A tiny model that stands in for a large one in simulations with a `payload_scale`."""

from __future__ import annotations

from itertools import count
from typing import Any

import torch
from torch import nn

from loscar_lab.tasks.base import ArrayDataset, Batch, Task

PROXY_SIZE = 8192


class ProxyTask(Task):
    """One vector that changes in every step. Without `identical_models`, each worker has to download it."""

    def __init__(self, *, identical_models: bool = True) -> None:
        dataset = ArrayDataset(torch.zeros(8, 1), torch.zeros(8))
        super().__init__("proxy", dataset, dataset, batch_size=1, lr=1e-3)
        self._initial_values = count(0.0, 0.0 if identical_models else 1.0)

    def build_model(self) -> nn.Module:
        return nn.ParameterList([torch.full((PROXY_SIZE,), next(self._initial_values))])

    def loss(self, model: Any, batch: Batch) -> Any:
        return model[0].sum()
