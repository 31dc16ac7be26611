"""Runs the three-machine walkthrough of docs/guides/docker-compose.md, with this machine playing all three roles.

The machines' containers share no network. Workers connect through the port that the server publishes.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path

import numpy as np
import pytest
from engine import COMMAND_TIMEOUT_S, ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call
from safetensors.numpy import load_file
from stack import Stack, inspect, member

pytestmark = pytest.mark.timeout(1500, method="signal")

SECTION = "## Run on three machines"
OLD_CPU_ENVIRONMENT = {
    "ATEN_CPU_CAPABILITY": "default",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
}
"""Environment that restricts PyTorch and its math libraries to SSE instructions."""


def console_blocks() -> list[tuple[str, list[str]]]:
    """Return the machine and the commands of each console block in the walkthrough."""
    page = (ROOT / "docs" / "guides" / "docker-compose.md").read_text(encoding="utf-8")
    section = page[page.index(f"{SECTION}\n") :].split("\n## ", 1)[0]
    parsed = []
    for body in re.findall(r"^```console\n(.*?)^```$", section, re.MULTILINE | re.DOTALL):
        head, *lines = body.splitlines()
        assert all(line.startswith("$ ") for line in lines)
        parsed.append((head.removeprefix("# on "), [line[2:] for line in lines]))
    return parsed


class Machine:
    """An emulated machine: a directory with the Compose files, a shell environment and a stack of containers."""

    def __init__(self, name: str, directory: Path, programs: Path, stack: Stack, host: str) -> None:
        self.directory, self.stack, self._host = directory / name / "loscar", stack, host
        (self.directory / "deploy").mkdir(parents=True)
        for file in (ROOT / "deploy").glob("compose*.yaml"):
            shutil.copy(file, self.directory / "deploy")
        self._environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith(("LOSCAR_", "COMPOSE_"))},
            "PATH": f"{programs}:{os.environ['PATH']}",
            "COMPOSE_PROJECT_NAME": stack.project,
            "LOSCAR_SERVER_IMAGE": SERVER_IMAGE,
            "LOSCAR_WORKER_IMAGE": WORKER_IMAGE,
            "LOSCAR_PUBLISH": host,
            "LOSCAR_ROUNDS": "100000",
            "LOSCAR_WORKER_ARGS": "--threads 1",  # All workers share this machine.
            "LOSCAR_LINGER": "1s",
        }

    def run(self, line: str) -> str:
        """Run a shell command and return its output. Exported variables persist between commands."""
        line = line.replace("HOST", self._host)
        line = line.replace("compose.gpu.yaml", "compose.worker.yaml")  # This machine may have no GPU.
        result = subprocess.run(
            ["bash", "-c", f"[ ! -f ../env ] || . ../env; {line}\nstatus=$?; export -p > ../env; exit $status"],
            cwd=self.directory, env=self._environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMAND_TIMEOUT_S, check=False,
        )  # fmt: skip
        assert result.returncode == 0, f"{line}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def model(self, run: str = "loscar") -> dict[str, np.ndarray]:
        """Return the model that the worker saved in its volume."""
        worker = self.stack.container("worker")
        shutil.rmtree(self.directory / run, ignore_errors=True)  # `docker cp` would copy into an existing directory.
        call("docker", "cp", f"{worker}:/var/lib/loscar/models/{run}", str(self.directory / run))
        [file] = (self.directory / run).iterdir()
        return load_file(file)


@pytest.fixture
def machines(engine: Engine, stacks: Callable[..., Stack], tmp_path: Path) -> dict[str, Machine]:
    programs = tmp_path / "bin"
    programs.mkdir()
    fake_programs = {
        "scp": f'cp "$1" "{tmp_path}/${{2%%:*}}/${{2#*:}}"',
        # Skip the build, because the images already exist.
        "docker-compose": f'case "$*" in *compose.images.yaml*) ;; *) exec {shutil.which(engine.compose[0])} '
        f'{" ".join(engine.compose[1:])} "$@" ;; esac',
    }
    for name, line in fake_programs.items():
        (programs / name).write_text(f"#!/bin/bash\n{line}\n", encoding="utf-8")
        (programs / name).chmod(0o755)
    bridge = json.loads(call("docker", "network", "inspect", "bridge", "-f", "{{json (index .IPAM.Config 0)}}").stdout)
    # On its first start, an engine reports no gateway and uses the first address of the subnet.
    gateway = bridge.get("Gateway") or str(ip_network(bridge["Subnet"])[1])
    with socket.socket() as probe:
        probe.bind((gateway, 0))
        host = f"{gateway}:{probe.getsockname()[1]}"
    return {name: Machine(name, tmp_path, programs, stacks(), host) for name in ("hub", "box", "gpu")}


def test_documented_commands_train_on_three_machines(machines: dict[str, Machine]) -> None:
    hub, workers = machines["hub"], (machines["box"], machines["gpu"])
    steps = console_blocks()
    assert [name for name, _ in steps] == ["hub", "box", "gpu", "hub"]
    for name, lines in steps[:3]:
        for line in lines:
            machines[name].run(line)
            if name == "hub" and line.endswith("up --detach"):
                hub.stack.wait_until_healthy("server")
    server = hub.stack.container("server")
    model = hub.directory / "old.safetensors"
    command = [sys.executable, "-m", "loscar_cli", "join", "@join-url", "--name", "old", "--threads", "1"]
    with subprocess.Popen(
        [*command, "--task", "digits", "--save-model", str(model)],
        cwd=hub.directory,
        env={**os.environ, **OLD_CPU_ENVIRONMENT},
    ) as old:
        try:
            hub.stack.wait_for_status(
                lambda s: all((m := member(s, n)) is not None and m["contributed"] > 2 for n in ("old", "box", "gpu")),
                "three machines contribute",
            )
            for machine in workers:
                container = machine.stack.container("worker")
                assert machine.stack.execute(container, "loscar-health", "worker").returncode == 0
            hub.stack.wait_for_status(
                lambda s: s["round"] >= 40 and sum(m["steps"] for m in s["members"]) > 9000, "steps"
            )
            secret = (
                (hub.directory / "join-url").read_text(encoding="utf-8").split("loscar://")[1].split(".")[-1].split()[0]
            )
            for container in (server, *(machine.stack.container("worker") for machine in workers)):
                log = hub.stack.logs(container)
                assert secret not in log + json.dumps(inspect(container))
                assert all(json.loads(line)["run"] in (None, "loscar") for line in log.splitlines())
            status, *_ = (hub.run(line) for line in steps[3][1])
            assert all(name in status for name in ("old", "box", "gpu"))
            assert old.wait(COMMAND_TIMEOUT_S) == 0
        finally:
            old.kill()
    fetched = load_file(hub.directory / "model.safetensors")
    ended = [
        hub.stack.wait_for_exit(server),
        *(machine.stack.wait_for_exit(machine.stack.container("worker")) for machine in workers),
    ]
    assert ended == [0, 0, 0]
    final = load_file(model)
    assert final.keys() == fetched.keys()
    for machine in workers:
        assert all(np.array_equal(values, final[name]) for name, values in machine.model().items())

    # A second run uses the same join URL and keeps the files of the first run.
    for machine in (hub, workers[0]):
        machine.run("LOSCAR_RUN_NAME=second docker-compose up --detach")
    hub.stack.wait_for_status(lambda s: s["round"] > 0 and s["phase"] == "running", "the second run starts")
    hub.run("docker-compose exec -T server loscar stop")
    assert workers[0].stack.wait_for_exit(workers[0].stack.container("worker")) == 0
    second = workers[0].model("second")
    assert any(not np.array_equal(values, final[name]) for name, values in second.items())
    assert all(np.array_equal(values, final[name]) for name, values in workers[0].model().items())
