"""Tests of Python 3.10 together with the test environment's Python. `make test-extra NAME=python310` prepares both."""

from __future__ import annotations

import json
import shlex
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.harness.paths import ROOT, SCRIPTS
from tests.harness.processes.commands import Process, Processes, wait_until

PYTHON_310 = ROOT / ".venv-python310" / "bin" / "python"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not PYTHON_310.exists(), reason="no .venv-python310: `make test-extra NAME=python310` creates it"
    ),
]

JOINING_SCRIPT = """
import sys

import loscar
import torch
from safetensors.torch import save_file
from tests.harness.scripts.tiny_task import Tiny

assert sys.version_info[:2] == (3, 10)
task = Tiny()
model = task.build_model()
optimizer = task.make_optimizer(model)
with loscar.join(sys.argv[1], model, name="join-3.10") as session:
    while not session.finished:
        task.loss(model, (torch.randn(8, 12), torch.randint(3, (8,)))).backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step()
save_file({name: tensor.clone() for name, tensor in model.state_dict().items()}, sys.argv[2])
"""


def start_python310(processes: Processes, *arguments: str) -> Process:
    return processes.shell(f"exec {shlex.join([str(PYTHON_310), *arguments])}", cwd=SCRIPTS)


@pytest.mark.timeout(300)
def test_workers_of_two_pythons_end_with_equal_models_after_a_server_crash(
    processes: Processes, tmp_path: Path
) -> None:
    flags = ["--min-workers", "3", "--rounds", "1000000", "--checkpoint-dir", str(tmp_path / "server")]
    flags += ["--advertise", "127.0.0.1", "--resume"]
    server = processes.server(*flags)
    join_url = json.loads(server.out)["join"]
    worker = ["join", join_url, "--task", "tiny_task:Tiny", "--save-model"]
    model_files = [tmp_path / f"{name}.safetensors" for name in ("new", "old", "joined", "fetched")]
    workers = [
        processes.loscar(*worker, str(model_files[0]), "--name", "worker-new", cwd=SCRIPTS),
        start_python310(processes, "-m", "loscar_cli", *worker, str(model_files[1]), "--name", "worker-3.10"),
        start_python310(processes, "-c", JOINING_SCRIPT, join_url, str(model_files[2])),
    ]

    def run_command(*arguments: str) -> str:
        command = start_python310(processes, "-m", "loscar_cli", *arguments, join_url)
        assert command.wait() == 0, command.err
        return command.out

    def all_workers_train() -> bool:
        for process in workers:
            assert process.popen.poll() is None, process.err
        status = json.loads(run_command("status", "--json"))
        num_active = sum(member["state"] == "active" for member in status["members"])
        return num_active == len(workers) and status["round"] >= status["first_round"] + 5

    wait_until(all_workers_train, "all workers train", deadline_s=120)
    server.signal(signal.SIGKILL)
    server.wait()
    processes.server(*flags, "--linger", "5m", listen=server.address)
    wait_until(all_workers_train, "all workers train with the restarted server", deadline_s=120)
    run_command("stop")
    for process in workers:
        assert process.wait() == 0, process.err
    run_command("fetch", "--output", str(model_files[3]))

    expected, *others = map(load_file, model_files)
    for model in others:
        torch.testing.assert_close(model, expected, rtol=0, atol=0)


def test_traceback_shows_the_hint_of_an_error(processes: Processes) -> None:
    script = start_python310(
        processes, "-c", "import loscar; raise loscar.ConfigError('bad').with_hint('Do ' + 'this')"
    )
    assert script.wait() == 1
    assert script.err.endswith("ConfigError: bad\nDo this\n")
