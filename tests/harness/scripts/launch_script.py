"""An ordinary training script without a seed, for the tests of `loscar launch` and `loscar join`.

Usage: launch_script.py STEPS. The script writes `result-GPU.pt`, where GPU is the value of CUDA_VISIBLE_DEVICES. While
a file named `slow` exists, a micro-batch takes longer, so that a test can act during the run. A file named `fail` makes
the script raise an exception, and one named `evaluating` holds its loop.
"""

import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

import loscar

ACCUMULATION = 2
SLOW_PASS_S = 0.2

is_main = loscar.is_main_worker()
computed: list[int] = []


def record_backward(_: Tensor) -> None:
    computed.append(step)
    Path("progress").write_text(str(len(computed)))
    if Path("slow").exists():
        time.sleep(SLOW_PASS_S)


draws = (random.random(), np.random.rand(), torch.rand(1).item(), hash("word"))
model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
model[0].weight.register_hook(record_backward)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
inputs = torch.randn(int(sys.argv[1]), ACCUMULATION, 16, 8)
for step, micro_batches in enumerate(inputs):  # noqa: B007
    if Path("fail").exists() and is_main:
        raise RuntimeError("the script has a bug")
    while Path("evaluating").exists():
        time.sleep(0.05)
    for x in micro_batches:
        loss = (model(x)[:, 0] - x[:, :4].sum(dim=1)).square().mean()
        (loss / ACCUMULATION).backward()
    optimizer.step()
    optimizer.zero_grad()

test_x = inputs[0, 0]
test_loss = (model(test_x)[:, 0] - test_x[:, :4].sum(dim=1)).square().mean().item()
result = {"model": model.state_dict(), "computed": computed, "draws": repr(draws), "test_loss": test_loss}
torch.save(result | {"is_main": is_main}, f"result-{os.environ.get('CUDA_VISIBLE_DEVICES', '')}.pt")
