"""Tests of what `loscar launch` says when a signal ends its script without a traceback."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from loscar_cli.run_dir.reader import read_statuses
from tests.harness.processes.commands import Processes, wait_until

SCRIPT = """
import os, signal, time, torch
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(10**6):
    model(torch.randn(16, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.02)
    if os.path.exists("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
"""


def test_launch_names_the_signal_and_the_steps_that_were_not_saved(processes: Processes, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
    launch = processes.loscar("launch", *addresses, "--", sys.executable, "train.py", cwd=tmp_path)
    wait_until(lambda: any(status.step > 10 for status in read_statuses(tmp_path / ".loscar/run-1")), "some steps")
    (tmp_path / "kill").touch()
    assert launch.wait() == 137
    assert "killed by SIGKILL, which the system usually sends when memory runs out" in launch.err
    assert re.search(r"The saved model has only \d+ of \d+ steps", launch.err)
