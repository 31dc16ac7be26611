"""Tests that each new run draws a seed and keeps it, and that a script's own seed still decides its result."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from loscar_cli.run_dir.reader import load_options
from loscar_cli.run_dir.seed import DRAWN_SEEDS, choose_seed, derive_hash_seed
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes, status_of

pytestmark = pytest.mark.timeout(300)

WAIT_S = 120
SCRIPT = """
import os, random, signal, sys, numpy, torch
if "own" in sys.argv:
    random.seed(1), numpy.random.seed(1), torch.manual_seed(1)
print("draws", random.random(), numpy.random.rand(), torch.rand(1).item(), hash("word"))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
for step in range(40):
    if step == 20 and "PAUSE" in os.environ:
        os.kill(os.getpid(), signal.SIGINT)
    model(torch.randn(16, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print("weights", model.weight.tolist())
"""


class Project:
    def __init__(self, processes: Processes, directory: Path) -> None:
        self.directory = directory
        self._processes = processes
        directory.mkdir()
        (directory / "train.py").write_text(SCRIPT)

    def launch(self, *options: str, argument: str = "", status: int = 0, **environment: str) -> list[str]:
        """Return the lines that the script has printed."""
        addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
        command = sys.executable, "train.py", argument
        process = self._processes.loscar(
            "launch", *addresses, *options, "--", *command, cwd=self.directory, **environment
        )
        assert process.wait(WAIT_S) == status, process.err
        return process.out.splitlines()


@pytest.fixture
def project(processes: Processes, tmp_path: Path) -> Project:
    return Project(processes, tmp_path / "project")


@pytest.mark.slow
def test_new_run_draws_another_seed_and_a_continued_run_keeps_its_seed(project: Project) -> None:
    [draws] = project.launch(status=130, PAUSE="1")
    assert not project.launch("--run-name", "run-1", "--seed", "7", status=ConfigError.exit_code)
    assert project.launch()[0] == draws
    other = project.launch()[0]
    assert all(a != b for a, b in zip(draws.split()[1:4], other.split()[1:4], strict=True))


@pytest.mark.slow
def test_stored_seed_repeats_a_run(project: Project) -> None:
    first = project.launch()
    assert project.launch("--seed", load_options(project.directory / ".loscar/run-1")["seed"]) == first


@pytest.mark.slow
def test_script_with_its_own_seed_has_the_same_result_in_every_run(project: Project) -> None:
    assert project.launch(argument="own") == project.launch(argument="own")


def test_server_keeps_its_drawn_seed_when_it_restarts_before_its_first_checkpoint(
    processes: Processes, tmp_path: Path
) -> None:
    seeds = []
    for name in ("first", "first", "second"):
        server = processes.server("--split-work", "--output", str(tmp_path / name))
        seeds.append(status_of(server.address).config["seed"])
        server.signal(signal.SIGKILL)
        server.wait()
    assert seeds[0] == seeds[1] != seeds[2]
    assert seeds[0] in DRAWN_SEEDS


@pytest.mark.parametrize(("line", "seed"), [('seed = "0"', 0), ('seed = "5"', 5), ("", 0)])
def test_run_of_an_earlier_release_keeps_its_seeds(line: str, seed: int, tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text(f'method = "loscar"\nlisten = "127.0.0.1:1"\n{line}')
    assert choose_seed(tmp_path, None) == derive_hash_seed(seed) == seed
