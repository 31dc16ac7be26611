"""Tests that the output which a user sees by default needs no knowledge of the protocol, and gives correct advice."""

from __future__ import annotations

import re
import signal
import sys
from pathlib import Path

import pytest

from loscar_core.errors import ConnectError
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, descendants, kill_tree, wait_until

INTERNAL_TERMS = re.compile(
    r"\b(terms?|slots?|lease|projection|beta|memory policy|replicas?|incarnation|snapshot|digest|stream-closed"
    r"|server-stopped|superseded|join URL \d+|at \d+:\d+|left: left|failed: failed)\b",
    re.IGNORECASE,
)

SCRIPT = """
import os, time, torch

model = torch.nn.Linear(4, 1)  # Its weights differ between the workers unless the run seeds the script.
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
inputs = torch.randn(10**5, 4, generator=torch.Generator().manual_seed(0))
for batch in torch.utils.data.DataLoader(inputs, batch_size=2):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("splits_work", [True, False])
def test_run_with_failures_prints_no_internal_terms(processes: Processes, tmp_path: Path, splits_work: bool) -> None:
    """A worker joins late, hangs, comes back and is killed, and the server restarts."""
    (tmp_path / "train.py").write_text(SCRIPT, encoding="utf-8")
    url = f"@{tmp_path / 'saved' / 'local-url'}"
    flags = [
        "--advertise",
        "127.0.0.1",
        "--checkpoint-dir",
        str(tmp_path / "saved"),
        "--resume",
        "--log-format",
        "text",
    ]
    flags += ["--min-workers", "1", "--worker-timeout", "4s", "--recovery-timeout", "2s"]
    flags += ["--split-work"] if splits_work else []
    first_server = processes.server(*flags)

    def join(name: str) -> Process:
        training = "--exit-on-finish", "--", sys.executable, "train.py"
        worker = processes.loscar("join", url, "--name", name, *training, cwd=tmp_path, LOSCAR_LOG_FORMAT="text")
        worker.wait_for_output(f"{name} joined run")
        return worker

    def run(command: str) -> Process:
        process = processes.loscar(command, url, cwd=tmp_path)
        assert process.wait() == 0, process.err
        return process

    first, late = join("first"), join("late")
    for child in descendants(late.pid):
        child.suspend()
    first_server.wait_for_output("late left")
    for child in descendants(late.pid):
        child.resume()
    late.wait_for_output("connected again")
    clients = [run("status"), run("doctor"), run("fetch")]

    first_server.signal(signal.SIGTERM)
    first_server.wait()
    second_server = processes.server(*flags, listen=first_server.address)
    second_server.wait_for_output("resumed training")
    wait_until(lambda: "late joined" in second_server.err and "first joined" in second_server.err, "both are back")
    kill_tree(late.popen)
    second_server.wait_for_output("late left")
    clients += [run("status"), run("stop")]
    assert first.wait() == 0, first.err
    second_server.wait_for_output("first left")
    clients.append(run("status"))

    output = "\n".join(process.out + process.err for process in (first, late, *clients))
    output += first_server.err + second_server.err
    assert [line for line in output.splitlines() if INTERNAL_TERMS.search(line)] == []
    assert "were replaced" not in output, "a late worker is expected to load the run's weights"
    after_pause = first_server.err.partition("pausing the run")[2]
    assert after_pause.endswith("to continue, repeat the command\n")
    assert "micro-batches" not in after_pause, "the workers keep their micro-batches for the next server"


@pytest.mark.parametrize("command", ["doctor", "status", "join --connect-timeout 0s --task tiny_task:Tiny"])
def test_unanswered_loopback_address_asks_for_the_join_url(processes: Processes, command: str) -> None:
    client = processes.loscar(*command.split(), "127.0.0.1:1", cwd=SCRIPTS)
    assert client.wait() == ConnectError.exit_code
    assert "127.0.0.1:1 is this machine" in client.out + client.err
    assert "pass its join URL" in client.out + client.err


def test_doctor_says_that_the_join_url_is_missing(processes: Processes, tmp_path: Path) -> None:
    doctor = processes.loscar("doctor", cwd=tmp_path)
    assert doctor.wait() == 0
    assert "server: not checked, since no join URL was given" in doctor.out


def test_url_files_serve_other_machines_and_this_directory(processes: Processes, tmp_path: Path) -> None:
    directory = tmp_path / ".loscar"
    server = processes.server("--advertise", "192.168.1.20", "--credentials-dir", str(directory))
    assert (directory / "join-url").read_text(encoding="utf-8").startswith("loscar://192.168.1.20:")
    assert processes.loscar("status", cwd=tmp_path).wait() == 0

    revoked = (directory / "join-url").read_text(encoding="utf-8")
    assert processes.loscar("invite", "--revoke", "1", cwd=tmp_path).wait() == 0
    assert (directory / "join-url").read_text(encoding="utf-8") != revoked

    kill_tree(server.popen)
    status = processes.loscar("status", cwd=tmp_path)
    assert status.wait() == ConnectError.exit_code
    assert "To continue a paused run" in status.err
    assert "This address is from the file local-url" in status.err
