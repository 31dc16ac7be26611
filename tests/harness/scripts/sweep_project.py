"""A project that trains several models: as a shell's loop over a script, or as the folds of one process."""

from __future__ import annotations

import sys
from pathlib import Path

RATES = "0.001", "0.01", "0.03"

COMMON = """
import os, sys, time, torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

def record_pass(name):
    with open(os.path.join(os.pardir, f"passes-{os.path.basename(os.getcwd())}"), "a") as file:
        file.write(f"{name}\\n")
    # A test holds a training up with a file beside the project. Its size is the tenths of a second that a pass takes.
    slow = os.path.join(os.pardir, f"slow-{name}")
    time.sleep(os.path.getsize(slow) / 10 if os.path.exists(slow) else 0.02)

def train(name, rate, epochs=4, uses_model=True):
    torch.manual_seed(0)
    x = torch.randn(640, 16)
    y = x[:, :4].argmax(1)
    model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
    model[2].bias.register_hook(lambda _: record_pass(name))
    optimizer = torch.optim.Adam(model.parameters(), rate)
    os.makedirs("out", exist_ok=True)
    with open(f"out/{name}.csv", "w", buffering=1) as log:
        for epoch in range(epochs):
            for inputs, labels in DataLoader(TensorDataset(x, y), 32, shuffle=True):
                cross_entropy(model(inputs), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
            log.write(f"{epoch},{time.time()}\\n")
    if uses_model:
        torch.save(model.state_dict(), f"out/{name}.pt")
        with torch.no_grad(), open("results.csv", "a") as results:
            results.write(f"{name},{cross_entropy(model(x), y).item()}\\n")
    print("trained", name, time.time())
"""

FILES = {
    "common.py": COMMON,
    "train.py": "from common import *\ntrain(sys.argv[2], float(sys.argv[2]))\n",
    "folds.py": f"from common import *\nfor name in {RATES}:\n    train(name, float(name), 4, not sys.argv[1:])\n",
    "sweep.sh": f"for rate in {' '.join(RATES)}; do python train.py --lr $rate > log-$rate.txt; done\n",
}

COMMANDS = {"shell": ("bash", "sweep.sh"), "python": (sys.executable, "folds.py")}


def write_project(directory: Path) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in FILES.items():
        (directory / name).write_text(text)
    return directory


def count_passes(project: Path, name: str) -> int:
    """Return how many backward passes of a training have been computed in a project."""
    file = project.with_name(f"passes-{project.name}")
    return file.read_text().split().count(name) if file.exists() else 0
