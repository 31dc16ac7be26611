"""Tests the commands that take the name of a run on this machine."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, wait_until
from tests.harness.scripts.sweep_project import count_passes, write_project

WAIT_S = 120
pytestmark = pytest.mark.timeout(3 * WAIT_S)

HOSTILE = "</script><b>[red]\x1b[2J$(touch hacked)"


class Project:
    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes = processes
        self.path = write_project(directory / "main")

    def start(self, *arguments: str) -> Process:
        return self._processes.loscar(*arguments, cwd=self.path)

    def run(self, *arguments: str, status: int = 0) -> str:
        process = self.start(*arguments)
        assert process.wait(WAIT_S) == status, process.out + process.err
        return process.out if "--json" in arguments else process.out + process.err

    def launch(self, rate: str, *options: str, arguments: tuple[str, ...] = ()) -> Process:
        addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
        return self.start("launch", *addresses, *options, "--", sys.executable, "train.py", "--lr", rate, *arguments)

    def launch_slowly(self, rate: str, *options: str, arguments: tuple[str, ...] = ()) -> Process:
        self.path.with_name(f"slow-{rate}").write_bytes(bytes(5))
        launch = self.launch(rate, *options, arguments=arguments)
        wait_until(lambda: count_passes(self.path, rate) > 5, "the script trains", WAIT_S)
        return launch


@pytest.fixture
def project(processes: Processes, tmp_path: Path) -> Project:
    return Project(processes, tmp_path)


@pytest.mark.ci
def test_runs_are_listed_paused_resumed_compared_and_removed_by_name(project: Project) -> None:
    git = "git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a; git rev-parse HEAD"
    commit = subprocess.check_output(git, shell=True, cwd=project.path, text=True)
    assert "has no runs" in project.run("runs")
    launch = project.launch_slowly("0.01", arguments=("--note", HOSTILE))
    assert "steps/s" in project.run("status", "run-1", "--verbose")
    assert "still going on" in project.run("rm", "run-1", "--yes", status=ConfigError.exit_code)
    assert re.search(r"run-1 is paused at step \d+", project.run("pause", "run-1"))
    assert launch.wait(WAIT_S) != 0
    assert "`loscar resume run-1` continues it" in project.run("status")
    assert "nothing to stop" in project.run("stop")
    assert "nothing to free" in project.run("clean", "--yes")
    project.run("fetch", "run-1")
    assert load_file(project.path / "model.safetensors")

    # A later run does not get in the way of the paused one.
    assert project.launch("0.03").wait(WAIT_S) == 0
    project.path.with_name("slow-0.01").unlink()
    project.run("resume", "run-1")
    assert "nothing to resume" in project.run("resume", "run-1")
    assert "run-1 has finished" in project.run("attach", "run-1")
    assert "run finished" in project.run("logs", "run-2")
    assert "the runs are: run-2, run-1" in project.run("status", "run-3", status=ConfigError.exit_code)

    first, second = json.loads(project.run("runs", "--json"))
    assert (first["name"], first["state"], first["steps"], first["command"][-1]) == ("run-1", "finished", 80, HOSTILE)
    assert commit.startswith(second["commit"])
    assert json.loads((project.path / second["directory"] / "summary.json").read_text())["loss"] == second["loss"] > 0
    assert "\x1b" not in project.run("runs")

    project.run("report", "run-1", "run-2")
    page = (project.path / ".loscar/comparison.html").read_text()
    state = json.loads(re.search(r'id="saved-state".*?>(.*?)</script>', page)[1])
    assert state["headings"][:4] == ["run", "--lr", "--note", "state"]
    assert [run["cells"][1:3] for run in state["runs"]] == [["0.01", HOSTILE], ["0.03", "–"]]
    assert all(run["losses"] for run in state["runs"])

    assert "nothing was removed" in project.run("clean", status=ConfigError.exit_code)
    project.run("clean", "--yes")
    assert not list(project.path.glob(".loscar/*/checkpoints"))
    project.run("fetch", "run-2", "--output", "copy.safetensors")
    final = project.path / ".loscar/run-2/model.safetensors"
    assert (project.path / "copy.safetensors").read_bytes() == final.read_bytes()
    project.run("rm", "run-2", "--yes")
    assert [entry["name"] for entry in json.loads(project.run("runs", "--json"))] == ["run-1"]
    assert (project.path / "out/0.03.pt").exists()
    assert not (project.path / "hacked").exists()


def test_run_with_a_secret_is_not_resumed_with_its_placeholder(project: Project) -> None:
    launch = project.launch_slowly("0.01", "--output", "runs", arguments=("--api-key", "abcdef123456"))
    attached = project.start("attach", "--output", "runs")
    attached.wait_for_output("the run is running", WAIT_S)
    project.run("pause", "--output", "runs")
    assert (launch.wait(WAIT_S), attached.wait(WAIT_S)) == (143, 0), attached.err
    assert "--api-key HIDDEN" in project.run("resume", "--output", "runs", status=ConfigError.exit_code)
    records = [project.path / "runs/launch.json", project.path / "runs/run-1/trainings.json"]
    assert all("abcdef123456" not in path.read_text() for path in records)


@pytest.mark.slow
def test_thousand_runs_are_listed_although_one_is_damaged(project: Project) -> None:
    assert project.launch("0.01").wait(WAIT_S) == 0
    output = project.path / ".loscar"
    history = json.loads((output / "launch.json").read_text())
    for number in range(2, 1001):
        shutil.copytree(output / "run-1", output / f"run-{number}")
        history["runs"][f"run-{number}"] = history["runs"]["run-1"]
    (output / "launch.json").write_text(json.dumps(history))
    (output / "run-7/fleet.json").write_text("{")
    assert len(json.loads(project.run("runs", "--json"))) == 999
    assert "run-1000 has finished" in project.run("status")
    assert "970 earlier ones, run-971" in project.run("logs", "other", status=ConfigError.exit_code)


def test_python_m_loscar_is_the_command_line(processes: Processes) -> None:
    process = processes.python("-m", "loscar", "runs", "--output", "nowhere")
    assert process.wait() == ConfigError.exit_code
    assert "nowhere is not a directory" in process.err
