"""Tests that the processes of a `DataLoader` outlive a signal to the whole process group, but not their script."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import psutil
import pytest

from tests.harness.processes.commands import Processes, wait_until

pytestmark = pytest.mark.timeout(300)

# A step takes more batches than the loader prefetches, so the step at which the script pauses needs new ones.
SCRIPT = """
import os, sys, torch

if __name__ == "__main__":
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters())
    loader = torch.utils.data.DataLoader(torch.randn(160, 2), num_workers=1, multiprocessing_context=sys.argv[1])
    for index, batch in enumerate(loader):
        if index == 80 and "SIGNAL" in os.environ:
            os.killpg(0, int(os.environ["SIGNAL"]))
        model(batch).square().sum().backward()
        if index % 8 == 7:
            optimizer.step()
            optimizer.zero_grad()
    print(model.weight.tolist())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start_method", "number"),
    [
        ("forkserver", signal.SIGTERM),
        ("forkserver", signal.SIGINT),
        ("spawn", signal.SIGINT),
        ("fork", signal.SIGTERM),
    ],
)
def test_signal_to_the_group_pauses_exactly_and_leaves_no_process(
    start_method: str, number: signal.Signals, processes: Processes, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
    command = "launch", *addresses, "--", sys.executable, "train.py", start_method

    paused = processes.loscar(*command, cwd=tmp_path, SIGNAL=str(number.value))
    assert paused.wait(120) == 128 + number, paused.err
    assert "Traceback" not in paused.err
    wait_until(lambda: all(p.info["cwd"] != str(tmp_path) for p in psutil.process_iter(["cwd"])), "all have ended")

    continued = processes.loscar(*command, cwd=tmp_path)
    assert continued.wait(120) == 0, continued.err
    whole = processes.loscar(*command, cwd=tmp_path)
    assert whole.wait(120) == 0, whole.err
    assert continued.out == whole.out != ""
