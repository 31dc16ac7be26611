"""Tests of the model file that `loscar join -- COMMAND` leaves, with real scripts."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, Server, status_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

WAIT_S = 150

TRAINING = """
import os, sys, torch
from torch import nn, save

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 6))
model[2].weight = model[0].weight
trained = model
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    trained = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in range(int(sys.argv[1])):
    x = torch.randn(8, 6)
    (trained(x) - x.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""

CHANGE_MODEL = "for p in model.parameters(): p.data.mul_(1.1)\n"
SYNCHRONOUS = "--local-steps", "2", "--overlap-steps", "0", "--max-steps", "6"


def start(
    processes: Processes,
    server: Server,
    directory: Path,
    ending: str,
    *options: str,
    steps: int = 20,
    launcher: tuple[str, ...] = (),
) -> Process:
    script = directory / f"train{steps}.py"
    script.write_text(TRAINING + ending)
    command = sys.executable, *launcher, str(script), str(steps)
    return processes.loscar("join", server.address, *options, "--", *command, cwd=directory)


def named_file(processes: Processes, server: Server, worker: Process) -> Path:
    """Return the file in the worker's last line, after checking that it holds the server's model and is complete."""
    match = re.search(r"the run's final model is in (\S+)\n\Z", worker.err)
    assert match, worker.err
    path = Path(match[1])
    model = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 6))
    model.load_state_dict(load_file(path))
    fetched = path.with_name("fetched")
    assert processes.loscar("fetch", server.address, "--output", str(fetched)).wait() == 0
    assert all(torch.equal(model.state_dict()[name], values) for name, values in load_file(fetched).items())
    return path


def test_scripts_that_end_first_leave_the_final_model(processes: Processes, tmp_path: Path) -> None:
    """The scripts also have the same seed, and share their directory with a file of the default name."""
    taken = tmp_path / "loscar-model.safetensors"
    taken.write_text("mine")
    server = processes.server("--min-workers", "2", "--linger", "200s")
    endings = {20: "os.mkdir('sub'); os.chdir('sub')", 40: ""}
    workers = [start(processes, server, tmp_path, CHANGE_MODEL + code, steps=steps) for steps, code in endings.items()]
    for worker in workers:
        assert worker.wait(WAIT_S) == 0, worker.err
        assert worker.err.count("train on identical batches") == 1
    assert server.err.count("train on identical batches") == 1
    assert status_of(server.address).phase == "finished"
    names = {named_file(processes, server, worker).name for worker in workers}
    assert names == {"loscar-model-2.safetensors", "loscar-model-3.safetensors"}
    assert taken.read_text() == "mine"


@pytest.mark.parametrize(
    ("ending", "options", "status"),
    [
        (CHANGE_MODEL, (), 0),
        ("os._exit(9)", (), 9),
        ("raise AssertionError", ("--exit-on-finish",), 0),
        ("os.remove('new/chosen')", ("--save-model", "new/chosen"), 0),
    ],
    ids=["changes its model", "crashes", "exits on finish", "removes the file"],
)
def test_run_that_ends_first_leaves_the_final_model(
    processes: Processes, tmp_path: Path, ending: str, options: tuple[str, ...], status: int
) -> None:
    server = processes.server("--min-workers", "1", "--linger", "200s", *SYNCHRONOUS)
    worker = start(processes, server, tmp_path, ending, *options)
    assert worker.wait(WAIT_S) == status, worker.err
    expected = "new/chosen" if "--save-model" in options else "loscar-model.safetensors"
    assert named_file(processes, server, worker) == tmp_path / expected


def test_script_that_converts_its_model_before_the_run_ends_gets_the_final_model(
    processes: Processes, tmp_path: Path
) -> None:
    server = processes.server("--min-workers", "1", "--linger", "200s", "--wire-dtype", "float32")
    worker = start(processes, server, tmp_path, "save(model.half().state_dict(), 'half.pt'); model[2] = nn.Identity()")
    assert worker.wait(WAIT_S) == 0, worker.err
    final = load_file(named_file(processes, server, worker))
    torch.testing.assert_close(final["2.bias"].half(), torch.load(tmp_path / "half.pt")["2.bias"])


def test_ranks_of_torchrun_leave_one_file(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1", "--linger", "200s")
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
    worker = start(processes, server, tmp_path, "torch.distributed.destroy_process_group()", launcher=torchrun)
    assert worker.wait(WAIT_S) == 0, worker.err
    assert list(tmp_path.glob("*.safetensors")) == [named_file(processes, server, worker)]


def test_unwritable_model_path_is_rejected_before_the_command_starts(processes: Processes, tmp_path: Path) -> None:
    worker = processes.loscar("join", "--save-model", str(tmp_path), "--", "true")
    assert worker.wait() == ConfigError.exit_code
    assert "cannot be written: it is a directory" in worker.err
