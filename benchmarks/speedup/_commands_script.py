"""Trains an MLP of a given size for `commands.py`, and prints the time of each computed pass.

    python _commands_script.py PARAMETERS STEPS [SERVER]

Without a server, it is a plain script. With one, it calls `loscar.join`. `make_task` gives `loscar simulate` the model.
"""

from __future__ import annotations

import math
import os
import sys
import time
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

NUM_LAYERS, NUM_FEATURES, NUM_SAMPLES, BATCH_SIZE, RATE = 4, 32, 200_000, 32, 1e-4


def make_model(num_parameters: int) -> nn.Module:
    width = math.isqrt(num_parameters // NUM_LAYERS)
    hidden = (module for _ in range(NUM_LAYERS) for module in (nn.Linear(width, width), nn.GELU()))
    model = nn.Sequential(nn.Linear(NUM_FEATURES, width), *hidden, nn.Linear(width, 2))
    model[0].register_forward_pre_hook(lambda *_: print("pass", time.monotonic(), flush=True))
    return model


def make_data() -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.randn(NUM_SAMPLES, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    return inputs, (inputs[:, :4].prod(dim=1) > 0).long()


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), RATE, fused=True)


def make_task() -> Any:
    """Return the same training as a task. The variable `PARAMETERS` has the model's size."""
    from loscar_lab.tasks import ArrayDataset, Task

    class Mlp(Task):
        def build_model(self) -> nn.Module:
            return make_model(int(os.environ["PARAMETERS"]))

        def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
            return make_optimizer(model)

    inputs, labels = make_data()
    train, test = ArrayDataset(inputs, labels), ArrayDataset(inputs[:BATCH_SIZE], labels[:BATCH_SIZE])
    return Mlp("mlp", train, test, batch_size=BATCH_SIZE, lr=RATE)


def main(num_parameters: str, num_steps: str, server: str = "") -> None:
    torch.manual_seed(0)
    model, data = make_model(int(num_parameters)), TensorDataset(*make_data())
    optimizer = make_optimizer(model)
    with ExitStack() as stack:
        session = None
        if server:
            import loscar

            session = stack.enter_context(loscar.join(server, model))
            torch.manual_seed(session.seed)
        sampler = RandomSampler(data, num_samples=BATCH_SIZE * int(num_steps))
        for inputs, labels in DataLoader(data, BATCH_SIZE, sampler=sampler):
            loss = nn.functional.cross_entropy(model(inputs), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if session is not None:
                session.step(loss=loss)
                if session.finished:
                    break
    torch.save(model.state_dict(), "model.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
