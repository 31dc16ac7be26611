"""Tests that several workers on one machine leave the main worker's files to it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.harness.processes.commands import Processes, wait_until

pytestmark = pytest.mark.timeout(300)

WAIT_S = 120
LAUNCH = "launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"

SCRIPT = """
import os, sys
from pathlib import Path
import torch
from safetensors.torch import save_file

gpu = os.environ["CUDA_VISIBLE_DEVICES"]
if not Path("download").exists():
    Path("download").write_text(gpu)
Path(f"seen-{gpu}").write_text(Path("download").read_text())
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for epoch in range(3):
    for inputs in torch.randn(10, 4, 2):
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    for directory in map(Path, [".", sys.argv[1]]):
        with open(directory / "history", "a") as history:
            history.write(gpu)
        torch.save(gpu, directory / f"epoch-{epoch}.pt")
        save_file({gpu: torch.zeros(1)}, directory / "last.safetensors")
"""


@pytest.mark.parametrize("second", ["second GPU", "second command"])
def test_further_worker_uses_the_download_and_leaves_the_results_of_the_main_worker(
    second: str, processes: Processes, tmp_path: Path
) -> None:
    project, outside = tmp_path / "project", tmp_path / "results"
    project.mkdir()
    outside.mkdir()
    (project / "train.py").write_text(SCRIPT)
    command = "--", sys.executable, "train.py", str(outside)
    gpus, options = ("0,1", []) if second == "second GPU" else ("0", ["--min-workers", "2"])
    commands = [processes.loscar(*LAUNCH, *options, *command, cwd=project, CUDA_VISIBLE_DEVICES=gpus)]
    if second == "second command":
        wait_until((project / "seen-0").exists, "the download", WAIT_S)
        commands.append(processes.loscar("join", "@.loscar/join-url", *command, cwd=project, CUDA_VISIBLE_DEVICES="1"))
    for process in commands:
        assert process.wait(WAIT_S) == 0, process.err

    for directory in (project, outside):
        assert (directory / "history").read_text() == "000"
        assert [torch.load(path) for path in directory.glob("epoch-*.pt")] == ["0"] * 3
        assert list(load_file(directory / "last.safetensors")) == ["0"]
    (kept,) = project.glob(".loscar/files-of-*/seen-1")
    assert kept.read_text() == "0"
    assert "seen-1" in commands[-1].err
    assert (project / "loscar-model.safetensors").exists() == (second == "second command")


LOADING_SCRIPT = """
import glob, os, time
import loscar, torch
from safetensors import safe_open
from safetensors.torch import save_file

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for inputs in torch.randn(30, 4, 2):
    model(inputs).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
model.eval()
if loscar.is_main_worker():
    torch.save("this run", "best.pt")
    os.makedirs("out/final")
    save_file({"weight": torch.zeros(1)}, "out/final/model.safetensors")
    open("out/final/done", "w").close()
while "out/final/done" not in glob.glob("out/*/*"):
    time.sleep(0.01)
assert torch.load("best.pt") == "this run"
assert safe_open("out/final/model.safetensors", "pt").keys() == ["weight"]
with open("out/final/done", "a") as file:
    file.write(os.environ["CUDA_VISIBLE_DEVICES"])
"""


def test_further_worker_loads_what_only_the_main_worker_has_saved(processes: Processes, tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(LOADING_SCRIPT)
    torch.save("an earlier run", project / "best.pt")
    launch = processes.loscar(*LAUNCH, "--", sys.executable, "train.py", cwd=project, CUDA_VISIBLE_DEVICES="0,1")
    assert launch.wait(WAIT_S) == 0, launch.err
    assert "exited with status" not in launch.err
    assert (project / "out/final/done").read_text() == "0"
    assert not any(path.is_symlink() for path in project.rglob("*"))
