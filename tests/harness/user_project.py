"""A user's project for the tests of deployments: a script with a requirement that the images lack."""

from __future__ import annotations

import zipfile
from pathlib import Path

COMMAND = "python train.py --note 'two words'"

SCRIPT = """
import os, sys, time
import torch
from widths import HIDDEN

assert sys.argv[1:] == ["--note", "two words"]
os.mkdir("out")  # This fails if the workers share their directory.
model = torch.nn.Sequential(torch.nn.Linear(8, HIDDEN), torch.nn.Tanh(), torch.nn.Linear(HIDDEN, 1))
model[0].weight.register_hook(lambda _: time.sleep(0.5 if os.path.exists("/project/slow") else 0.02))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for x in torch.utils.data.DataLoader(torch.randn(9600, 8), batch_size=16):
    assert not (os.getcwd() == "/project" and os.path.exists("fail")), "the main script crashes"
    (model(x)[:, 0] - x.sum(dim=1)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), "out/model.pt")
"""


def write_project(directory: Path) -> Path:
    """Create and return the project. Its requirement is a local wheel, so that it needs no package index."""
    directory.mkdir(parents=True)
    (directory / "train.py").write_text(SCRIPT)
    (directory / "requirements.txt").write_text("torch\n./widths-1-py3-none-any.whl\n")
    with zipfile.ZipFile(directory / "widths-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("widths.py", "HIDDEN = 32\n")
        wheel.writestr("widths-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: widths\nVersion: 1\n")
        wheel.writestr("widths-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("widths-1.dist-info/RECORD", "")
    return directory
