"""A task in which each step adds a constant to every parameter, so that a model reveals its number of steps.

Each step appends a JSON line to the file $TRACE, with the process id, the optimizer's step count and the checksum of
the batch.
"""

from __future__ import annotations

import json
import os
import zlib
from typing import Any

import torch
from tiny_task import Tiny
from torch import Tensor, nn

STEP = 2.0**-7
"""Amount that a step adds to each parameter. Its multiples are exact in float32."""


class Counter:
    """An optimizer that adds `STEP` to every parameter and counts its steps."""

    def __init__(self, parameters: list[nn.Parameter]) -> None:
        self._parameters = parameters
        self.count = 0

    @torch.no_grad()
    def step(self) -> None:
        self.count += 1
        for p in self._parameters:
            p += STEP
        with open(os.environ["TRACE"], "a", encoding="utf-8") as file:
            file.write(json.dumps({"pid": os.getpid(), "count": self.count, "batch": Steady.batch}) + "\n")

    def zero_grad(self) -> None:
        for p in self._parameters:
            p.grad = None

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


def checksum(batch: tuple[Tensor, ...]) -> int:
    return zlib.crc32(batch[0].numpy().tobytes())


class Steady(Tiny):
    """A task with a zero-initialized model and an optimizer that ignores gradients."""

    batch = 0

    def build_model(self) -> nn.Module:
        model = nn.Linear(12, 3)
        for p in model.parameters():
            nn.init.zeros_(p)
        return model

    def make_optimizer(self, model: nn.Module) -> Any:
        return Counter(list(model.parameters()))

    def loss(self, model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        Steady.batch = checksum(batch)
        return super().loss(model, batch)
