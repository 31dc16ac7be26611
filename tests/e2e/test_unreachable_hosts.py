"""Runs `loscar launch --hosts` with the real SSH client and hosts that refuse it. This needs no SSH server."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from loscar_core.errors import WorkerFailedError
from tests.harness.processes.commands import Processes, free_address

SCRIPT = """
import torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for x in torch.randn(10, 4, 1):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save(model.state_dict(), "final.pt")
"""


@pytest.mark.skipif(not all(map(shutil.which, ("ssh", "rsync"))), reason="--hosts needs ssh and rsync")
def test_launch_without_any_reachable_host_fails_and_does_not_train(processes: Processes, tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)
    (project / ".env").write_text("HF_TOKEN=secret")
    (project / "hosts.toml").write_text("".join(f'[hosts.{name}]\nssh = "{free_address()}"\n' for name in "ab"))
    options = "--hosts=hosts.toml", "--listen=127.0.0.1:0", "--dashboard=127.0.0.1:0"
    launch = processes.loscar(
        "launch", *options, "--", sys.executable, "train.py", cwd=project, XDG_STATE_HOME=str(tmp_path)
    )
    assert launch.wait() == WorkerFailedError.exit_code, launch.err
    error = launch.err.splitlines()[-2]
    assert error.startswith("loscar: every host has failed before its first step. a: ")
    assert error.count("Connection refused") == 2
    assert not (project / "final.pt").exists()
    assert "may hold secrets: .env." in launch.err
