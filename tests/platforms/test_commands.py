"""Tests of workers and commands on Windows and macOS, with real processes and a real server.

On Linux, each test runs with the missing features of these systems hidden, and under Wine (the suite `wine`). On
Windows and macOS themselves, as in the GitHub workflow, each test runs natively.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from loscar_cli.commands import COMMAND_GROUPS, UNIX_COMMANDS
from loscar_core.errors import ConfigError
from tests.harness.paths import ROOT, SCRIPTS
from tests.harness.processes.commands import Process, Processes, Server

pytestmark = [pytest.mark.slow, pytest.mark.cold_start, pytest.mark.timeout(600)]

DEADLINE_S = 240.0
"""Timeout of each wait. Under Wine, importing PyTorch can take a minute on a busy machine."""

SERVER_WITHOUT_PLATFORM_CHECK = """
from loscar_cli.main import build_parser
args = build_parser("server").parse_args()
args.handler(args)
"""
"""Runs a server on Windows too. It cannot close idle connections there, which these tests do not need."""


@dataclass
class Machine:
    """Starts processes on one system. They all work in `directory`, so that relative paths are valid for each."""

    processes: Processes
    directory: Path
    is_windows: bool
    python_command: tuple[str, ...] = (sys.executable,)
    loscar_command: tuple[str, ...] = (sys.executable, "-u", "-m", "loscar_cli")
    environment: dict[str, str] = field(default_factory=dict)

    def python(self, *arguments: str) -> Process:
        return self._start(*self.python_command, *arguments)

    def loscar(self, *arguments: str) -> Process:
        return self._start(*self.loscar_command, *arguments)

    def run(self, *arguments: str) -> str:
        """Run a command of `loscar` that must succeed, and return its output."""
        return finish(self.loscar(*arguments)).out

    def _start(self, *command: str) -> Process:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        return self.processes.start(*command, cwd=self.directory, PATH=path, **self.environment)


LINUX_SYSTEMS = ["win32-imitated", "darwin-imitated", pytest.param("wine", marks=pytest.mark.long)]


@pytest.fixture(params=LINUX_SYSTEMS if sys.platform == "linux" else ["native"])
def machine(request: pytest.FixtureRequest, processes: Processes, tmp_path: Path) -> Iterator[Machine]:
    directory = tmp_path / "My Documents é"
    directory.mkdir()
    (directory / "tiny_task.py").write_bytes((SCRIPTS / "tiny_task.py").read_bytes())
    if request.param == "native":
        yield Machine(processes, directory, is_windows=sys.platform == "win32")
    elif request.param == "wine":
        if not (ROOT / ".venv-wine" / "stamp").exists():
            pytest.skip("no .venv-wine: `make test-extra NAME=wine` creates it")
        wine = str(Path(__file__).with_name("wine.sh"))
        yield Machine(processes, directory, True, (wine, "python"), (wine, "loscar"))
        subprocess.run([wine, "--kill"], check=False)  # Wine detaches child processes, so `processes` misses them.
    else:
        platform = request.param.removesuffix("-imitated")
        yield Machine(processes, directory, platform == "win32", environment={"IMITATED_SYSTEM": platform})


def finish(process: Process, status: int = 0) -> Process:
    assert process.wait(DEADLINE_S) == status, process.out + process.err
    assert "Traceback" not in process.err, process.err
    return process


def start_server(machine: Machine, *flags: str) -> tuple[Server, str]:
    """Start a server on the system that runs the tests, and return it with its join URL."""
    credentials = ("--advertise", "127.0.0.1", "--credentials-dir", str(machine.directory / "credentials"))
    program = ("-c", SERVER_WITHOUT_PLATFORM_CHECK) if sys.platform == "win32" else ("-u", "-m", "loscar_cli")
    server = machine.processes.server(*credentials, "--linger", "10m", *flags, program=program)
    return server, json.loads(server.out)["join"]


def assert_equal_models(directory: Path, *names: str) -> None:
    expected, *others = (load_file(directory / f"{name}.safetensors") for name in names)
    for model in others:
        np.testing.assert_equal(model, expected)


JOINING_SCRIPT = """
import sys, time

import loscar
import torch
from safetensors.torch import save_file
from tiny_task import Tiny

model = Tiny().build_model()
optimizer = Tiny().make_optimizer(model)
with loscar.join(sys.argv[1], model, name="joined") as session:
    assert len({time.sleep(0.001) or session.status.elapsed_s for _ in range(5)}) == 5, "the clock is too coarse"
    while not session.finished:
        model(torch.randn(8, 12)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step()
save_file({name: tensor.clone() for name, tensor in model.state_dict().items()}, "joined.safetensors")
"""

UNCHANGED_SCRIPT = """
import torch
from tiny_task import Tiny

if __name__ == "__main__":
    model = Tiny().build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = torch.utils.data.TensorDataset(torch.randn(4000, 12))
    # Windows and macOS start a loader's processes with `spawn`.
    loader = torch.utils.data.DataLoader(data, 8, shuffle=True, num_workers=1, multiprocessing_context="spawn")
    while True:
        for (inputs,) in loader:
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
"""


def test_all_kinds_of_workers_end_with_the_model_of_the_server(machine: Machine) -> None:
    # The scripts and the task have conflicting objectives, which the divergence guard would notice.
    _, url = start_server(machine, "--min-workers", "4", "--rounds", "30", "--divergence-factor", "off")
    (machine.directory / "joining.py").write_text(JOINING_SCRIPT, encoding="utf-8")
    (machine.directory / "train.py").write_text(UNCHANGED_SCRIPT, encoding="utf-8")
    (machine.directory / "url.txt").write_text(url, encoding="utf-16")  # As Windows PowerShell writes it.
    task = ("join", url, "--task", "tiny_task:Tiny", "--step-time", "5ms")
    command = ("join", "@url.txt", "--exit-on-finish")
    workers = [
        Machine(machine.processes, machine.directory, False).loscar(*task, "--save-model", "host.safetensors"),
        machine.loscar(*task, "--save-model", "task.safetensors", "--output", "run"),
        machine.loscar(*command, "--save-model", "command.safetensors", "--", "python", "train.py"),
        machine.python("joining.py", url),
    ]
    for worker in workers:
        finish(worker)

    assert json.loads(machine.run("status", url, "--json"))["phase"] == "finished"
    assert "finished" in machine.run("status", url, "--watch", "--verbose")
    fetched = json.loads(machine.run("fetch", url, "--output", "模型.safetensors", "--json"))
    assert fetched["file"] == "模型.safetensors"
    assert_equal_models(machine.directory, "模型", "host", "task", "command", "joined")


INTERRUPTED_TASK = """
import signal
from tiny_task import Tiny

class Interrupted(Tiny):
    num_steps = 0

    def loss(self, model, batch):
        self.num_steps += 1
        if self.num_steps == 20:
            signal.raise_signal(getattr(signal, "SIGBREAK", signal.SIGINT))
        return super().loss(model, batch)
"""


def test_interrupted_worker_joins_again_until_the_run_is_stopped(machine: Machine) -> None:
    _, url = start_server(machine, "--min-workers", "1")
    (machine.directory / "interrupted.py").write_text(INTERRUPTED_TASK, encoding="utf-8")
    worker = ("join", url, "--save-model", "model.safetensors", "--task")
    assert machine.loscar(*worker, "interrupted:Interrupted").wait(DEADLINE_S) != 0
    [departure] = json.loads(machine.run("status", url, "--json"))["departures"]
    assert departure["reason"] == ("restarting" if sys.platform == "win32" else "left")  # Ctrl+Break terminates.

    resumed = machine.loscar(*worker, "tiny_task:Tiny", "--step-time", "5ms")
    resumed.wait_for_output("joined run", DEADLINE_S)
    invited = json.loads(machine.run("invite", "credentials", "--name", "anna", "--allow-stop", "--json"))["join"]
    assert all(check["state"] == "ok" for check in json.loads(machine.run("doctor", invited, "--json")))
    machine.run("stop", invited)
    finish(resumed)
    machine.run("fetch", url, "--output", "fetched.safetensors")
    assert_equal_models(machine.directory, "fetched", "model")


WAITING_SCRIPT = """
import signal, sys, threading

import loscar
import torch
from loscar._sync.thread_mailbox import wait_for_change

def interrupt_first_wait(frame, event, _):
    if frame.f_code is wait_for_change.__code__:
        sys.setprofile(None)
        threading.Thread(target=signal.raise_signal, args=[signal.SIGINT]).start()

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.setprofile(interrupt_first_wait)
try:
    loscar.join(sys.argv[1], torch.nn.Linear(4, 1))
except KeyboardInterrupt:
    print("interrupted")
"""
"""Receives Ctrl+C in another thread, as every process on Windows does, so that the signal interrupts no wait."""


def test_ctrl_c_ends_the_wait_for_other_workers(machine: Machine) -> None:
    _, url = start_server(machine, "--min-workers", "2")
    (machine.directory / "waiting.py").write_text(WAITING_SCRIPT, encoding="utf-8")
    assert finish(machine.python("waiting.py", url)).out == "interrupted\n"


LARGE_MODEL_SCRIPT = """
import sys

import loscar
import torch
from loscar_core.system.memory import allocate_in_temp_file
from safetensors.torch import save_file

assert allocate_in_temp_file(1 << 20) is not None
model = torch.nn.Linear(8200, 8200, bias=False)
with loscar.join(sys.argv[1], model) as session:
    while not session.finished:
        with torch.no_grad():
            model.weight.mul_(0.99)
        session.step()
save_file({"weight": model.weight.detach().clone()}, "large.safetensors")
"""


def test_model_that_needs_temporary_files_and_compiled_codecs_trains(machine: Machine) -> None:
    _, url = start_server(machine, "--min-workers", "1", "--rounds", "8", "--wire-dtype", "int2", "--density", "0.25")
    (machine.directory / "large.py").write_text(LARGE_MODEL_SCRIPT, encoding="utf-8")
    log = finish(machine.python("large.py", url)).err
    assert "not enough space" not in log
    assert "compiled codecs" not in log
    machine.run("fetch", url, "--output", "fetched.safetensors")
    assert_equal_models(machine.directory, "fetched", "large")


def test_exit_status_of_a_command_is_passed_on(machine: Machine) -> None:
    _, url = start_server(machine)
    finish(machine.loscar("join", url, "--", "python", "-c", "import loscar_core; raise SystemExit(42)"), 42)


def test_unreachable_server_is_explained(machine: Machine) -> None:
    server, url = start_server(machine)
    machine.processes.kill_all()
    for target in (url, server.address):
        status = machine.loscar("status", target)
        assert status.wait(DEADLINE_S) != 0
        assert "refused" in status.err


HELP_SCRIPT = """
import contextlib, sys
from loscar_cli.main import main

for command in sys.argv[1:]:
    with contextlib.suppress(SystemExit):
        main([command, "--help-all"])
"""


def test_every_command_has_help(machine: Machine) -> None:
    commands = [name for group in COMMAND_GROUPS.values() for name in group]
    (machine.directory / "show_help.py").write_text(HELP_SCRIPT, encoding="utf-8")
    assert finish(machine.python("show_help.py", *commands)).out.count("usage: loscar") == len(commands)


def test_commands_without_processes_work(machine: Machine) -> None:
    machine.run("simulate", "--task", "tiny_task:Tiny", "--workers", "2", "--duration", "2s", "--output", "run")
    machine.run("evaluate", "run/model.safetensors", "--task", "tiny_task:Tiny")
    machine.run("report", "run", "--output", "report.html")


def test_server_works_or_names_wsl(machine: Machine) -> None:
    if machine.is_windows:
        commands = [[name] for name in UNIX_COMMANDS - {"link"}]
        for command in (*commands, ["link", "--to", "a:1"], ["doctor", "--listen", "127.0.0.1:0"]):
            process = finish(machine.loscar(*command), ConfigError.exit_code)
            assert "needs Linux, macOS or WSL 2" in process.out + process.err
        return
    server = machine.loscar("server", "--listen", "127.0.0.1:0", "--json", "--checkpoint-dir", "checkpoints")
    server.wait_for_output("}\n", DEADLINE_S)
    address = json.loads(server.out)["listening"]
    worker = machine.loscar("join", address, "--task", "tiny_task:Tiny", "--step-time", "5ms")
    worker.wait_for_output("joined run", DEADLINE_S)
    server.signal(signal.SIGTERM)
    finish(server, 128 + signal.SIGTERM)
    assert any((machine.directory / "checkpoints").glob("state-*.safetensors"))
