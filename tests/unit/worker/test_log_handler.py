"""Tests of the log output of a user's script that has not configured logging."""

from __future__ import annotations

import signal

import pytest

from tests.harness.processes.commands import Processes

SCRIPT = """
import sys, loscar, torch
from tqdm import tqdm

with loscar.join(sys.argv[1], torch.nn.Linear(3, 2)) as session, tqdm(mininterval=0) as bar:
    while not session.status.reconnects:
        session.step()
        bar.update()
    session.close()
"""


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_disconnect_and_reconnect_are_logged_on_their_own_lines_with_tqdm(processes: Processes) -> None:
    pytest.importorskip("tqdm")
    first = processes.server("--min-workers", "1", "--run-name", "seen")
    script = processes.python("-c", SCRIPT, first.address)
    script.wait_for_output("it/s")
    first.signal(signal.SIGKILL)
    script.wait_for_output("reconnecting in the background")
    processes.server("--run-name", "seen", listen=first.address)
    assert script.wait() == 0, script.err
    shown = [line.rpartition("\r")[2] for line in script.err.split("\n")]
    assert [line.split()[0] for line in shown if "connect" in line] == ["connection", "connected"], shown
