"""A plain loop with as many tensors as GPT-2, for `step_cost.py`. A sleep stands for the model's passes.

    python _skipping_script.py STEPS PASS_SECONDS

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

NUM_LAYERS, WIDTH, BATCH_SIZE = 73, 16, 4


class SleepingPasses(torch.autograd.Function):
    """Gives every parameter a random gradient at almost no cost."""

    count = 0
    generator = torch.Generator()

    @staticmethod
    def forward(_: Any, inputs: Tensor, *__: Tensor) -> Tensor:
        SleepingPasses.count += 1
        time.sleep(float(sys.argv[2]))
        return inputs.clone()

    @staticmethod
    def backward(_: Any, *__: Tensor) -> Any:
        layers = torch.randn(NUM_LAYERS, WIDTH + 1, WIDTH, generator=SleepingPasses.generator)
        return None, *(part for layer in layers for part in (layer[1:], layer[0]))


class Model(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(*(nn.Sequential(nn.Linear(WIDTH, WIDTH)) for _ in range(NUM_LAYERS)))
        self.tensors = tuple(self.parameters())

    def forward(self, inputs: Tensor) -> Any:
        return SleepingPasses.apply(inputs, *self.tensors)  # type: ignore[no-untyped-call]


def main(num_steps: int) -> None:
    torch.manual_seed(0)
    model = Model()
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
    main(int(sys.argv[1]))
