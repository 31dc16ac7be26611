"""Tests that a preempted worker sends all of its steps before it exits, and that no step counts twice."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

from safetensors.numpy import load_file

from tests.harness.processes.commands import Processes, departures

NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGXCPU", "SIGPWR")
SIGNALS = [getattr(signal, name) for name in NAMES if hasattr(signal, name)]

SCRIPT = """
import os, resource, signal, sys, threading
import loscar, torch
from loscar.client.connection import Connection
from loscar_lab.trainer import choose_device

def leave_after_duplicate(*arguments, leave=Connection.leave):
    if sys.argv[1:] == [str(int(signal.SIGTERM))]:
        signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)  # The supervisor's copy arrives at the worst moment.
    leave(*arguments)

Connection.leave = leave_after_duplicate
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
model = torch.nn.Linear(64, 1, bias=False)
torch.nn.init.zeros_(model.weight)
with loscar.join(None, model.to(choose_device("auto"))) as session:
    for _ in range(10):
        model.weight.data += 2**-7
        session.step()
    if sys.argv[1:]:
        os.killpg(0, int(sys.argv[1]))  # A terminal or a scheduler signals the supervisor too.
        threading.Event().wait()
"""


def test_restarted_worker_continues_from_all_steps_before_each_signal(processes: Processes, tmp_path: Path) -> None:
    exact = ("--wire-dtype", "float32", "--aggregation", "mean", "--divergence-factor", "off")
    server = processes.server("--min-workers", "1", "--density", "0.25", "--sync-interval", "20ms", *exact)
    model = tmp_path / "model.safetensors"
    command = ("join", server.address, "--name", "w", "--save-model", str(model), "--", sys.executable, "-c", SCRIPT)
    for count, number in enumerate(SIGNALS, start=1):
        worker = processes.loscar(*command, str(int(number)))
        assert worker.wait() == 128 + number, worker.err
        assert departures(server, "w", count)[-1].reason == ("left" if number == signal.SIGINT else "restarting")
        assert "Traceback" not in worker.err
    assert not model.exists()
    assert processes.loscar(*command).wait() == 0
    assert set(load_file(model)["weight"].flat) == {10 * (len(SIGNALS) + 1) * 2**-7}
