"""Runs the three-machine walkthrough of docs/guides/docker-compose.md, with this machine playing all three roles.

The machines' containers share no network. Workers connect through the port that the server publishes.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from engine import COMMAND_TIMEOUT_S, ROOT, SERVER_IMAGE, WORKER_IMAGE
from processes import Processes, free_port
from safetensors.torch import load_file
from stack import Stack, docker_gateway, inspect
from user_project import COMMAND, write_project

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
        shutil.copy(ROOT / "Makefile", self.directory)
        for file in (*ROOT.glob("deploy/compose*.yaml"), *ROOT.glob("deploy/*.sh")):
            shutil.copy(file, self.directory / "deploy")
        self._environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith(("LOSCAR_", "COMPOSE_"))},
            "PATH": f"{programs}:{os.environ['PATH']}",
            "COMPOSE_PROJECT_NAME": stack.project,
            "HOME": str(self.directory.parent),
        }
        if name == "hub":
            self._environment |= {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_PUBLISH": host, "LOSCAR_WORKERS": "3"}
        else:
            self._environment |= {"LOSCAR_WORKER_IMAGE": WORKER_IMAGE, "LOSCAR_THREADS": "1", "LOSCAR_LINK": "200ms"}
        self.project = write_project(self.directory.parent / "my-project")

    def run(self, line: str) -> str:
        """Run a shell command and return its output. Exported variables persist between commands."""
        line = line.replace("HOST", self._host).replace("python train.py", COMMAND)
        line = line.replace("compose.gpu.yaml", "compose.worker.yaml")  # This machine may have no GPU.
        result = subprocess.run(
            ["bash", "-c", f"[ ! -f ../env ] || . ../env; {line}\nstatus=$?; export -p > ../env; exit $status"],
            cwd=self.directory, env=self._environment, stdin=subprocess.DEVNULL, capture_output=True, text=True,
            timeout=COMMAND_TIMEOUT_S, check=False,
        )  # fmt: skip
        assert result.returncode == 0, f"{line}\n{result.stdout}\n{result.stderr}"
        return result.stdout + result.stderr


@pytest.fixture
def machines(stacks: Callable[..., Stack], tmp_path: Path) -> dict[str, Machine]:
    scp = tmp_path / "bin/scp"
    scp.parent.mkdir()
    scp.write_text(f'#!/bin/bash\ncp "$1" "{tmp_path}/${{2%%:*}}/${{2#*:}}"\n', encoding="utf-8")
    scp.chmod(0o755)
    host = f"{docker_gateway()}:{free_port()}"
    return {name: Machine(name, tmp_path, scp.parent, stacks(), host) for name in ("hub", "box", "gpu")}


def test_documented_commands_train_on_three_machines(machines: dict[str, Machine], processes: Processes) -> None:
    hub, workers = machines["hub"], (machines["box"], machines["gpu"])
    steps = console_blocks()
    assert [name for name, _ in steps] == ["hub", "box", "gpu"]

    def run_block(name: str, lines: list[str]) -> str:
        return "".join(map(machines[name].run, lines))

    run_block(*steps[0])
    state_dir = hub.directory / "runs/compose/.loscar"
    command = f"loscar join @{state_dir}/join-url --name old -- {COMMAND}"
    (wheel,) = hub.project.glob("*.whl")
    old = processes.shell(command, cwd=hub.project, PYTHONPATH=str(wheel), **OLD_CPU_ENVIRONMENT)
    with ThreadPoolExecutor() as threads:
        outputs = [threads.submit(run_block, *step) for step in steps[1:]]
        assert "Report: " in hub.run("make up")
    assert all("Finished in" in output.result() for output in outputs)
    assert old.wait() == 0, old.err

    final = load_file(state_dir / "run-1/model.safetensors")
    secret = (state_dir / "join-url").read_text(encoding="utf-8").strip().rpartition(".")[2]
    for machine in (hub, *workers):
        torch.testing.assert_close(dict(torch.load(machine.project / "out/model.pt")), final, rtol=0, atol=0)
        (container,) = machine.stack.containers()
        assert secret not in machine.stack.logs(container) + json.dumps(inspect(container))
    statuses = map(json.loads, (state_dir / "run-1/metrics.jsonl").read_text().splitlines())
    assert min(m["rtt_s"] for s in statuses for m in s["members"] if m["name"] == "box" and m["rtt_s"]) > 0.19
