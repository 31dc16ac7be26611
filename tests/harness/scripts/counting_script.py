"""A script whose weights count its steps, in a model that needs two rounds and has two optimizers.

It trains slowly while the file `slow` exists. If the file `signal` exists, it sends SIGTERM to itself between its
optimizers. It writes the distinct values of its weights to `counts.txt`.
"""

import signal
import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.small = nn.Parameter(torch.zeros(1))
        self.large = nn.Parameter(torch.zeros(1 << 22))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.small * inputs


class Counter(torch.optim.Optimizer):
    def step(self) -> None:
        (weights,) = self.param_groups[0]["params"]
        weights.data += 1
        self.state[weights]["step"] = self.state[weights].get("step", 0) + 1


model = Network()
first, second = Counter([model.small], {}), Counter([model.large], {})
for step in range(int(sys.argv[1])):
    model(torch.ones(1)).sum().backward()
    first.step()
    if Path("signal").exists():
        Path("signal").unlink()
        signal.raise_signal(signal.SIGTERM)
    second.step()
    Path("progress").write_text(str(step + 1))
    if Path("slow").exists():
        time.sleep(0.3)
model.eval()
counts = {*model.small.tolist(), *model.large.unique().tolist()}
Path("counts.txt").write_text(" ".join(f"{count:g}" for count in counts))
