"""Tests of deploy/ray-job/job.py on a real Ray cluster with three nodes on this machine.

The cluster (`ray_nodes`) and the job run in their own processes, so the test process never imports Ray.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

from tests.harness.doc_pages import ROOT
from tests.harness.processes.commands import Process, Processes, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(find_spec("ray") is None, reason="needs Ray, which `make test-extra NAME=long` installs"),
]

TIMEOUT_S = 200.0

SCRIPT = """
import os, signal, subprocess, sys, time
from pathlib import Path

directory, mode = Path(sys.argv[1]), sys.argv[2]
if mode == "stubborn":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
subprocess.Popen(["sleep", "600"])  # A helper process that the script forgets.
try:
    (directory / "first").touch(exist_ok=False)
    is_first = True
except FileExistsError:
    is_first = False
if is_first and mode == "fail-early":
    raise RuntimeError("the dataset is missing")

import torch

model = torch.nn.Linear(2, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(10**6 if mode == "stubborn" else 200):
    optimizer.zero_grad()
    (model.weight - 3).square().sum().backward()
    optimizer.step()
    time.sleep(0.005)
    if step == 20:
        (directory / f"training-{os.getpid()}").touch()
        if mode == "fail-all" or (is_first and mode == "fail-late"):
            raise RuntimeError("out of memory")
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[dict[str, str]]:
    """Start a head node without CPUs and two nodes with one CPU each. Yield the environment of a job."""
    with tempfile.TemporaryDirectory(prefix="lr-", dir="/tmp") as directory:  # Paths of Unix sockets must be short.
        environment = {
            "RAY_TMPDIR": directory,
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Otherwise Ray replaces 127.0.0.1 with another address.
            "RAY_AUTH_TOKEN": secrets.token_hex(32),  # Otherwise Ray creates a token in the home directory.
            "LOSCAR_TEST_CLUSTER": directory,  # Marks all processes of the cluster and its jobs.
        }
        command = [sys.executable, "-m", "tests.harness.processes.ray_nodes", "0", "1", "1"]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | environment, text=True
        ) as nodes:
            yield environment | {"RAY_ADDRESS": nodes.stdout.readline().strip()}


class Job:
    """The job with two workers, which run `SCRIPT` in one of its modes."""

    def __init__(self, processes: Processes, cluster: dict[str, str], directory: Path, mode: str, *flags: str) -> None:
        self.model = directory / "model.safetensors"
        self._marker = cluster["LOSCAR_TEST_CLUSTER"]
        self._directory = directory
        (directory / "train.py").write_text(SCRIPT)
        worker_args = f"--worker-args=--save-model {directory / 'local.safetensors'}"
        self.process: Process = processes.python(
            *(str(ROOT / "deploy" / "ray-job" / "job.py"), "--workers", "2", "--output", str(self.model), worker_args),
            *(*flags, "--", sys.executable, str(directory / "train.py"), str(directory), mode),
            LOSCAR_TOKEN="the token of another run",
            **cluster,
        )

    def wait_until_training(self) -> None:
        wait_until(lambda: len(list(self._directory.glob("training-*"))) == 2, "both scripts train", TIMEOUT_S)

    def started_processes(self) -> list[psutil.Process]:
        """Return the running `loscar` commands of the job and their descendants, including orphans."""
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                environment = process.environ()
                if environment.get("LOSCAR_TEST_CLUSTER") == self._marker and "LOSCAR_JOIN" in environment:
                    found.append(process)
        return found

    def wait(self) -> int:
        """Return the job's exit status once no process of it is left."""
        status = self.process.wait(TIMEOUT_S)
        wait_until(lambda: not self.started_processes(), "all processes of the job have ended")
        return status


def test_job_trains_a_script_and_saves_the_model(processes: Processes, cluster: dict[str, str], tmp_path: Path) -> None:
    job = Job(processes, cluster, tmp_path, "normal")
    assert job.wait() == 0, job.process.err
    np.testing.assert_allclose(load_file(job.model)["weight"], 3, atol=0.05)
    assert "(finished)" in job.process.out
    assert "loscar://" not in job.process.out + job.process.err


def test_run_continues_if_one_script_fails(processes: Processes, cluster: dict[str, str], tmp_path: Path) -> None:
    job = Job(processes, cluster, tmp_path, "fail-late")
    assert job.wait() == 0, job.process.err
    assert "the run continues without worker-" in job.process.err
    assert job.model.exists()


@pytest.mark.parametrize(
    ("mode", "flags", "message"),
    [
        ("normal", ["--cpus", "2", "--placement-timeout", "1"], r"no room for 2 workers with 2 CPUs and 0 GPUs each"),
        ("normal", ["--server-args=--rounds 0"], r"--rounds must be at least 1.*the server did not start"),
        ("fail-early", [], r"worker-\d exited with status 1:.*the dataset is missing.*the run cannot continue"),
        ("fail-all", [], r"worker-\d exited with status 1:.*out of memory.*the run cannot continue"),
    ],
    ids=["resources", "server", "fail-early", "fail-all"],
)
def test_failed_job_reports_the_cause(
    processes: Processes, cluster: dict[str, str], tmp_path: Path, mode: str, flags: list[str], message: str
) -> None:
    job = Job(processes, cluster, tmp_path, mode, *flags)
    assert job.wait() == 1
    assert re.search(message, job.process.err, re.DOTALL), job.process.err
    assert not job.model.exists()


def test_server_requires_the_join_url_and_ends_with_a_killed_job(
    processes: Processes, cluster: dict[str, str], tmp_path: Path
) -> None:
    """The scripts ignore SIGTERM, and must end too."""
    job = Job(processes, cluster, tmp_path, "stubborn")
    job.wait_until_training()
    command_lines = [" ".join(process.cmdline()) for process in job.started_processes()]
    assert sum(line == "sleep 600" for line in command_lines) == 2
    assert not any("loscar://" in line for line in command_lines)
    [url_file] = re.findall(r"use @(\S+)", job.process.out)
    status = processes.loscar("status", "--json", f"@{url_file}")
    forged = processes.loscar("status", Path(url_file).read_text().strip()[:-22] + 22 * "A")
    assert (status.wait(), forged.wait()) == (0, 11)
    assert {member["name"] for member in json.loads(status.out)["members"]} == {"worker-0", "worker-1"}
    job.process.signal(signal.SIGKILL)
    job.wait()
    shutil.rmtree(Path(url_file).parent)
