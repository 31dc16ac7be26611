"""An ordinary script for `optimizers.py`, in which an MLP learns the classes of a random network.

Usage: _optimizer_script.py OPTIMIZER SEED SECONDS. It uses the same files as the scripts in `_scripts.py`.
"""

from __future__ import annotations

import json
import pkgutil
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from benchmarks.learning._scripts import Machine, report_progress

STEPS, BATCH_SIZE, VALIDATION_SIZE = 400, 32, 8000

OPTIMIZERS = {
    "rmsprop": ("torch.optim:RMSprop", {"lr": 1e-3, "momentum": 0.9}),
    "sgd8bit": ("bitsandbytes.optim:SGD8bit", {"lr": 1e-2, "momentum": 0.9}),
    "adamw8bit": ("bitsandbytes.optim:AdamW8bit", {"lr": 2e-3}),
    "schedulefree": ("schedulefree:AdamWScheduleFree", {"lr": 5e-3}),
}


def main(name: str, seed: int, duration_s: float) -> None:
    torch.manual_seed(0)
    hidden, output = torch.randn(32, 24) / 4, torch.randn(24, 10)
    torch.manual_seed(1 + seed)
    inputs = torch.randn(STEPS * BATCH_SIZE + VALIDATION_SIZE, 32)
    labels = ((inputs @ hidden).tanh() @ output).argmax(1)
    model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    class_name, options = OPTIMIZERS[name]
    optimizer = pkgutil.resolve_name(class_name)(model.parameters(), **options)
    machine = Machine(model, duration_s / STEPS)
    if name == "schedulefree":
        optimizer.train()
    report_progress(0)
    for step in range(STEPS):
        batch = slice(step * BATCH_SIZE, (step + 1) * BATCH_SIZE)
        cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    if name == "schedulefree":
        optimizer.eval()
    with torch.no_grad():
        loss = cross_entropy(model(inputs[-VALIDATION_SIZE:]), labels[-VALIDATION_SIZE:])
    Path("result.json").write_text(json.dumps({"loss": loss.item(), "share": machine.num_passes / STEPS}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
