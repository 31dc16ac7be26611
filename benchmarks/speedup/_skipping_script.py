"""A plain loop for `step_cost.py`, in which a sleep stands for the model's passes.

    python _skipping_script.py mlp|transformer STEPS

The script writes `steps.json`, with whether each step was computed, and the training thread's CPU ms in its parts.
"""

from __future__ import annotations

import json
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

WIDTH, BATCH_SIZE, PASS_S = 16, 4, 0.03


class SleepingPasses(torch.autograd.Function):
    """Gives every parameter a random gradient at almost no cost."""

    count = 0
    generator = torch.Generator()

    @staticmethod
    def forward(context: Any, inputs: Tensor, *parameters: Tensor) -> Tensor:
        context.shapes = [parameter.shape for parameter in parameters]
        SleepingPasses.count += 1
        time.sleep(PASS_S)
        return inputs.clone()

    @staticmethod
    def backward(context: Any, *_: Tensor) -> Any:
        sizes = [shape.numel() for shape in context.shapes]
        values = torch.randn(sum(sizes), generator=SleepingPasses.generator)
        return None, *map(Tensor.view, values.split(sizes), context.shapes)  # type: ignore[no-untyped-call]


class Model(nn.Sequential):
    def __init__(self, name: str) -> None:
        blocks = [nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH) for _ in range(24 if name == "transformer" else 0)]
        super().__init__(nn.Linear(WIDTH, WIDTH), *blocks, nn.Linear(WIDTH, WIDTH))
        self.tensors = tuple(self.parameters())

    def forward(self, inputs: Tensor) -> Any:
        return SleepingPasses.apply(inputs, *self.tensors)  # type: ignore[no-untyped-call]


def main(name: str, num_steps: int) -> None:
    torch.manual_seed(0)
    model = Model(name)
    data = TensorDataset(torch.randn(BATCH_SIZE * num_steps, WIDTH), torch.randint(WIDTH, (BATCH_SIZE * num_steps,)))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, num_steps)
    steps = []
    times_s = [time.thread_time()]
    for batch in DataLoader(data, BATCH_SIZE, shuffle=True):
        earlier_passes = SleepingPasses.count
        inputs, targets = (tensor.to("cpu") for tensor in batch)
        times_s.append(time.thread_time())
        loss: Any = nn.functional.cross_entropy(model(inputs), targets)
        times_s.append(time.thread_time())
        loss.backward()
        times_s.append(time.thread_time())
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        times_s.append(time.thread_time())
        optimizer.step()
        times_s.append(time.thread_time())
        scheduler.step()
        optimizer.zero_grad()
        loss.item()
        times_s.append(time.thread_time())
        steps.append([SleepingPasses.count > earlier_passes, *(1e3 * (b - a) for a, b in pairwise(times_s))])
        times_s = [time.thread_time()]
    model.eval()
    Path("steps.json").write_text(json.dumps(steps))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
