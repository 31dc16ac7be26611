"""The walk through three unlike machines in docs/deploy.md: its commands as they stand there, with this one as all of
them. Their containers share no network: they meet at the port that the server publishes."""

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
from engine import COMMAND_S, ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call
from safetensors.numpy import load_file
from stack import Stack, inspect, member

pytestmark = pytest.mark.timeout(1500, method="signal")

SECTION = "## Three unlike machines, step by step"
OLD = {"ATEN_CPU_CAPABILITY": "default", "ONEDNN_MAX_CPU_ISA": "SSE41", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"}
"""No vector instructions beyond SSE for PyTorch and what it computes with."""


def blocks() -> list[tuple[str, list[str]]]:
    """(machine, commands in one line each) of the section's console blocks."""
    page = (ROOT / "docs" / "deploy.md").read_text(encoding="utf-8")
    section = page[page.index(f"{SECTION}\n") :].split("\n## ", 1)[0]
    found = []
    for body in re.findall(r"^```console\n(.*?)^```$", section, re.MULTILINE | re.DOTALL):
        head, *lines = body.splitlines()
        assert all(line.startswith("$ ") for line in lines)
        found.append((head.removeprefix("# on "), [line[2:] for line in lines]))
    return found


class Machine:
    """A shell in a folder with the compose files, and the containers that it starts."""

    def __init__(self, name: str, folder: Path, programs: Path, stack: Stack, host: str) -> None:
        self.folder, self.stack, self._host = folder / name / "loscar", stack, host
        (self.folder / "deploy").mkdir(parents=True)
        for file in (ROOT / "deploy").glob("compose*.yaml"):
            shutil.copy(file, self.folder / "deploy")
        self._environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith(("LOSCAR_", "COMPOSE_"))},
            "PATH": f"{programs}:{os.environ['PATH']}",
            "COMPOSE_PROJECT_NAME": stack.project,
            "LOSCAR_SERVER_IMAGE": SERVER_IMAGE,
            "LOSCAR_WORKER_IMAGE": WORKER_IMAGE,
            "LOSCAR_PUBLISH": host,
            "LOSCAR_ROUNDS": "100000",
            "LOSCAR_WORKER_ARGS": "--threads 1",  # all share this machine
            "LOSCAR_LINGER": "1s",
        }

    def do(self, line: str) -> str:
        """One command; what it said. What it exports stays for the next one."""
        line = line.replace("HOST", self._host)
        line = line.replace("compose.gpu.yaml", "compose.worker.yaml")  # here may be no GPU
        done = subprocess.run(
            ["bash", "-c", f"[ ! -f ../env ] || . ../env; {line}\nstatus=$?; export -p > ../env; exit $status"],
            cwd=self.folder, env=self._environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMAND_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def model(self, run: str = "loscar") -> dict[str, np.ndarray]:
        """What the worker has left in its volume."""
        worker = self.stack.container("worker")
        shutil.rmtree(self.folder / run, ignore_errors=True)  # a copy goes into a folder that is there
        call("docker", "cp", f"{worker}:/var/lib/loscar/models/{run}", str(self.folder / run))
        [file] = (self.folder / run).iterdir()
        return load_file(file)


@pytest.fixture
def machines(engine: Engine, stacks: Callable[..., Stack], tmp_path: Path) -> dict[str, Machine]:
    programs = tmp_path / "bin"
    programs.mkdir()
    stand_ins = {
        "scp": f'cp "$1" "{tmp_path}/${{2%%:*}}/${{2#*:}}"',
        # The images are there.
        "docker-compose": f'case "$*" in *compose.images.yaml*) ;; *) exec {shutil.which(engine.compose[0])} '
        f'{" ".join(engine.compose[1:])} "$@" ;; esac',
    }
    for name, line in stand_ins.items():
        (programs / name).write_text(f"#!/bin/bash\n{line}\n", encoding="utf-8")
        (programs / name).chmod(0o755)
    bridge = json.loads(call("docker", "network", "inspect", "bridge", "-f", "{{json (index .IPAM.Config 0)}}").stdout)
    # An engine that runs for the first time names no gateway, and takes the subnet's first address.
    gateway = bridge.get("Gateway") or str(ip_network(bridge["Subnet"])[1])
    with socket.socket() as probe:
        probe.bind((gateway, 0))
        host = f"{gateway}:{probe.getsockname()[1]}"
    return {name: Machine(name, tmp_path, programs, stacks(), host) for name in ("hub", "box", "gpu")}


def test_the_commands_of_the_page(machines: dict[str, Machine]) -> None:
    hub, workers = machines["hub"], (machines["box"], machines["gpu"])
    to_do = blocks()
    assert [name for name, _ in to_do] == ["hub", "box", "gpu", "hub"]
    for name, lines in to_do[:3]:
        for line in lines:
            machines[name].do(line)
            if name == "hub" and line.endswith("up --detach"):
                hub.stack.is_healthy("server")
    server = hub.stack.container("server")
    model = hub.folder / "old.safetensors"
    command = [sys.executable, "-m", "loscar_cli", "worker", "--join", "@join-url", "--name", "old", "--threads", "1"]
    with subprocess.Popen([*command, "--save-model", str(model)], cwd=hub.folder, env={**os.environ, **OLD}) as old:
        try:
            hub.stack.status_when(
                lambda s: all((m := member(s, n)) is not None and m["contributed"] > 2 for n in ("old", "box", "gpu")),
                "three machines take part",
            )
            for machine in workers:
                container = machine.stack.container("worker")
                assert machine.stack.execute(container, "loscar-health", "worker").returncode == 0
            hub.stack.status_when(lambda s: s["round"] >= 40 and sum(m["steps"] for m in s["members"]) > 9000, "steps")
            secret = (
                (hub.folder / "join-url").read_text(encoding="utf-8").split("loscar://")[1].split(".")[-1].split()[0]
            )
            for container in (server, *(machine.stack.container("worker") for machine in workers)):
                log = hub.stack.logs(container)
                assert secret not in log + json.dumps(inspect(container))
                assert all(json.loads(line)["run"] in (None, "loscar") for line in log.splitlines())
            status, *_ = (hub.do(line) for line in to_do[3][1])
            assert all(name in status for name in ("old", "box", "gpu"))
            assert old.wait(COMMAND_S) == 0
        finally:
            old.kill()
    fetched = load_file(hub.folder / "model.safetensors")
    ended = [hub.stack.ended(server), *(machine.stack.ended(machine.stack.container("worker")) for machine in workers)]
    assert ended == [0, 0, 0]
    final = load_file(model)
    assert final.keys() == fetched.keys()
    for machine in workers:
        assert all(np.array_equal(values, final[name]) for name, values in machine.model().items())

    # The next run, with the same ticket, beside the first one's files.
    for machine in (hub, workers[0]):
        machine.do("LOSCAR_RUN_NAME=second docker-compose up --detach")
    hub.stack.status_when(lambda s: s["round"] > 0 and s["phase"] == "running", "the second run is on")
    hub.do("docker-compose exec -T server loscar stop")
    assert workers[0].stack.ended(workers[0].stack.container("worker")) == 0
    second = workers[0].model("second")
    assert any(not np.array_equal(values, final[name]) for name, values in second.items())
    assert all(np.array_equal(values, final[name]) for name, values in workers[0].model().items())
