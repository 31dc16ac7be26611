"""Pins every line that a user sees by default. The other tests also get the details on standard error."""

from __future__ import annotations

import json
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.harness.processes.commands import Process, Processes

SCRIPT = """
import os, signal, time, torch

class Linear(torch.nn.Linear):
    def forward(self, inputs):
        time.sleep(0.02)
        return super().forward(inputs)

model = Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step, batch in enumerate(torch.utils.data.DataLoader(torch.randn(400, 4), batch_size=2)):
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 100 and "PAUSE" in os.environ:
        os.killpg(0, signal.SIGINT)
model.eval()
print("trained")
"""

COMMAND = "--", sys.executable, "train.py"
CLOCK = r"\d\d:\d\d:\d\d "

TIMED_LINE = r"step \d+|\w+ sends and receives|Waiting until the run is saved|.* has waited for|.* every machine runs"
"""The lines that appear only if enough time passes, or if the host is busy."""

TIMED_GAIN_LINE = (
    rf"{TIMED_LINE}|\w+ alone would need|The run does|The gain is unknown|The main worker|\w+ joined$"
    r"|Estimated speedup to an equal loss: |.* limits it: "
)
"""The form of the gain depends on the measured speeds, and the other machine's arrival on the time of a poll."""

INVITATION = [
    r"(Starting|Resuming) run-1\. To add a machine that has the same script and data, run there:",
    r"    loscar join @\S+/join-url -- \S+ train\.py",
    r"That file has the secret join URL\. .*",
    r"Note: 127\.0\.0\.1 is a loopback address.*",
    r"Dashboard: \S+ \(open the link in \S+\)",
]
RESULTS = [rf"{CLOCK}the run's final model is in \S+", r"Report: \S+"]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOSCAR_LOG_FILE")
    (tmp_path / "train.py").write_text(SCRIPT, encoding="utf-8")


def launch(processes: Processes, directory: Path, *flags: str, **environment: str) -> Process:
    arguments = "--name", "desktop", "--listen", "127.0.0.1:0", *flags, *COMMAND
    return processes.loscar("launch", *arguments, cwd=directory, **environment)


def assert_prints_only(process: Process, patterns: list[str], optional: str = TIMED_LINE) -> None:
    """Check that the command succeeds, and that each line matches exactly one pattern, in any order."""
    assert process.wait(120) == 0, process.err
    lines = [line for line in process.err.splitlines() if not re.match(optional, line)]
    matched = [next((pattern for pattern in patterns if re.fullmatch(pattern, line)), line) for line in lines]
    assert sorted(matched) == sorted(patterns), process.err


@pytest.mark.smoke
def test_ordinary_run_prints_only_key_facts_and_logs_the_details(processes: Processes, tmp_path: Path) -> None:
    run = launch(processes, tmp_path)
    joined = rf"{CLOCK}desktop joined run run-1 with Linear"
    assert_prints_only(run, [*INVITATION, joined, r"Finished in .*", r"Training loss: \S+", *RESULTS])
    assert run.out == "trained\n"
    details = (tmp_path / ".loscar/run-1/logs/details.log").read_text(encoding="utf-8")
    assert details.count("micro-batches: 200 trained") == details.count("Method: loscar") == 1


@pytest.mark.slow
def test_resumed_run_adds_only_when_its_output_counts_again(processes: Processes, tmp_path: Path) -> None:
    assert launch(processes, tmp_path, PAUSE="1").wait() == 128 + signal.SIGINT

    resumption = [
        rf"{CLOCK}desktop joined run run-1 with Linear",
        rf"{CLOCK}the script skips forward to step 102, where it gets its state back",
        rf"{CLOCK}continuing at step .*",
    ]
    summary = [r"(Finished in|Ended after) .*", r"Training loss: \S+"]
    assert_prints_only(launch(processes, tmp_path), [*INVITATION, *resumption, *summary, *RESULTS])


def test_two_machines_add_only_the_arrival_the_shares_and_one_caveat(processes: Processes, tmp_path: Path) -> None:
    (tmp_path / "laptop").mkdir()
    (tmp_path / "laptop/train.py").write_text(SCRIPT, encoding="utf-8")
    desktop = launch(processes, tmp_path, "--min-workers", "2")
    desktop.wait_for_output("Dashboard:")
    url = f"@{tmp_path / '.loscar/local-url'}"
    laptop = processes.loscar("join", url, "--name", "laptop", *COMMAND, cwd=tmp_path / "laptop")

    common = [
        rf"{CLOCK}\w+ joined run run-1 with Linear",
        rf"{CLOCK}the training losses and metrics that the script logs cover only this machine's batches",
        r"Finished in .*",
        r"  desktop +\d+% of the batches.*",
        r"  laptop +\d+% of the batches.*",
        r"Training loss: \S+",
    ]
    assert_prints_only(desktop, [*INVITATION, *common, *RESULTS], TIMED_GAIN_LINE)
    assert_prints_only(laptop, [*common, RESULTS[0]], TIMED_GAIN_LINE)
    assert "laptop computed" in (tmp_path / "laptop/.loscar/details.log").read_text(encoding="utf-8")


def test_demo_prints_only_key_facts(processes: Processes, tmp_path: Path) -> None:
    run = processes.loscar("run", "--workers", "2", "--duration", "2s", cwd=tmp_path)
    patterns = [
        r"Dashboard: \S+ \(open the link in \S+\)",
        rf"{CLOCK}w0 joined run demo with Sequential",
        r"Finished in .*",
        r"  w0 +\d+% of the batches.*",
        r"  w1 +\d+% of the batches.*",
        r"Training loss: \S+",
        RESULTS[0],
        r"The machines were emulated: .*",
    ]
    assert_prints_only(run, patterns, TIMED_GAIN_LINE)


def test_debug_level_prints_the_details(processes: Processes, tmp_path: Path) -> None:
    run = launch(processes, tmp_path, "--log-level", "debug")
    assert run.wait(120) == 0, run.err
    assert "micro-batches: 200 trained" in run.err
    assert "Method: loscar" in run.err


def test_json_log_keeps_the_details(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--split-work", "--min-workers", "1")
    worker = processes.loscar("join", server.address, "--log-format", "json", *COMMAND, cwd=tmp_path)
    assert worker.wait(120) == 0, worker.err
    messages = "\n".join(json.loads(line)["message"] for line in worker.err.splitlines())
    assert "micro-batches: 200 trained" in messages
    assert "Method: loscar" in messages
