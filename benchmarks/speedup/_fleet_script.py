"""A plain loop for `efficiency.py`, in which a sleep of `PASS_S` seconds stands for the computation.

    python _fleet_script.py STEPS

The script starts its loop when the file `../go` exists. While the file `throttle` exists, its passes take four times
as long. It writes `times.json`, with the time and the thread's CPU time at the start and the end of each computed pass.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch._dynamo
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE, THROTTLE_FACTOR = 16, 4

passes: list[tuple[float, float, float]] = []


class Model(nn.Sequential):
    def forward(self, inputs: Tensor) -> Any:
        if torch.is_grad_enabled():
            started_s = time.monotonic()
            time.sleep(float(os.environ["PASS_S"]) * (THROTTLE_FACTOR if Path("throttle").exists() else 1))
            passes.append((started_s, time.monotonic(), time.thread_time()))
        return super().forward(inputs)  # type: ignore[no-untyped-call]


def main(num_steps: int) -> None:
    torch.manual_seed(0)
    model = Model(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    samples = torch.randn(BATCH_SIZE * num_steps, 64)
    loader = DataLoader(TensorDataset(samples, samples[:, :10].argmax(1)), BATCH_SIZE, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters())
    Path("ready").touch()
    while not Path("../go").exists():
        time.sleep(0.05)

    started_s = time.monotonic()
    for inputs, targets in loader:
        loss: Any = nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    Path("times.json").write_text(json.dumps({"started_s": started_s, "ended_s": time.monotonic(), "passes": passes}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
