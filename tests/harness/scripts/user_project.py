"""A user's project for the tests of deployments: a script with a requirement that the images lack."""

from __future__ import annotations

import zipfile
from pathlib import Path

COMMAND = "python train.py --note 'two words'"

NUM_BATCHES = 600

SCRIPT = f"""
import fcntl, os, sys, time
import torch
from widths import HIDDEN

assert sys.argv[1:] == ["--note", "two words"]
os.makedirs("out", exist_ok=True)
computed = open("out/batches", "a", buffering=1)
fcntl.flock(computed, fcntl.LOCK_EX | fcntl.LOCK_NB)  # This fails if the workers share their directory.

def on_gradient(_):
    print(batch, file=computed)
    time.sleep(0.7 if os.path.exists(os.getcwd().partition("/.loscar/")[0] + "/slow") else 0.02)

model = torch.nn.Sequential(torch.nn.Linear(8, HIDDEN), torch.nn.Tanh(), torch.nn.Linear(HIDDEN, 1))
model[0].weight.register_hook(on_gradient)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for batch, x in enumerate(torch.utils.data.DataLoader(torch.randn(16 * {NUM_BATCHES}, 8), batch_size=16)):
    assert not (os.getcwd() == "/project" and os.path.exists("fail")), "the main script crashes"
    (model(x)[:, 0] - x.sum(dim=1)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), "out/model.pt")
"""

WHEEL_FILES = {
    "widths.py": "HIDDEN = 32\n",
    "widths-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: widths\nVersion: 1\n",
    "widths-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "widths-1.dist-info/RECORD": "",
}


def write_project(directory: Path, *, is_slow: bool = False) -> Path:
    """Create and return the project. Its requirement is a local wheel, so that it needs no package index.

    With `is_slow`, the script trains for minutes, unless the test deletes the project's file `slow`.
    """
    directory.mkdir(parents=True)
    if is_slow:
        (directory / "slow").touch()
    (directory / "train.py").write_text(SCRIPT)
    (directory / "requirements.txt").write_text("torch\n./widths-1-py3-none-any.whl\n")
    with zipfile.ZipFile(directory / "widths-1-py3-none-any.whl", "w") as wheel:
        for name, text in WHEEL_FILES.items():
            wheel.writestr(zipfile.ZipInfo(name), text)  # The date is fixed, so that all projects are equal.
    return directory
