"""Tests of the files of a realistic project whose run is stopped and continued under `loscar launch`."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import save_file

from tests.harness.processes.commands import Process, Processes, descendants, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 120

MODEL = """
from torch import nn

def make_model():
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))
"""

SCRIPT = """
import json, os, pickle, shutil, signal, sys
from pathlib import Path

config = json.loads(Path("configs/base.json").read_text())
Path("prepared.bin").write_bytes(bytes(10**6))
sys.path.append("src")

from safetensors.torch import load_file, save_file  # This line is the first to import torch.
import torch
from tagger.model import make_model

def stop_if_asked(place):
    if (how := os.environ.get(f"STOP_{place}")) == "pause":
        raise KeyboardInterrupt
    if how == "fail":
        raise RuntimeError("the script has a bug")
    if how == "hang":
        Path("hanging").touch()
        signal.pause()

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 40
    def __getitem__(self, index):
        return torch.tensor(json.loads(Path(f"data/{index % 2}.json").read_text())) * index / 40

pickle.dumps(torch.save)  # A process pool does that.
torch.load("last.pt")
teacher = load_file("teacher.safetensors")["weight"]
model = make_model()
optimizer = torch.optim.Adam(model.parameters(), config["rate"])
for epoch in range(1, 7):
    for step, x in enumerate(torch.utils.data.DataLoader(Samples(), 4, num_workers=1, multiprocessing_context="fork")):
        stop_if_asked(f"{epoch}_{step}")
        optimizer.zero_grad()
        (model(x) - x @ teacher).square().mean().backward()
        optimizer.step()
    Path(f"out/{epoch}").mkdir(parents=True, exist_ok=True)
    torch.save(model.state_dict(), f"out/epoch-{epoch}.pt")
    save_file(model.state_dict(), f"out/{epoch}/model.safetensors")
    Path("out/partial").write_text(str(model[0].weight.sum().item()))
    os.replace("out/partial", f"out/sum-{epoch}.txt")
    torch.save(model.state_dict(), "last.pt")
model.eval()
stop_if_asked("END")
shutil.copy("out/epoch-1.pt", "chosen.pt")
"""


class Project:
    """A directory whose script, package, configuration and data are in separate subdirectories."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self.directory = directory
        self._processes = processes
        files = {"scripts/train.py": SCRIPT, "src/tagger/model.py": MODEL, "configs/base.json": '{"rate": 0.01}'}
        files |= {"data/0.json": "[1.0, 2, 3, 4]", "data/1.json": "[4.0, 3, 2, 1]", "evaluate.py": ""}
        for name, text in files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
        save_file({"weight": torch.ones(4, 1)}, directory / "teacher.safetensors")
        torch.save("of an earlier run", directory / "last.pt")

    def start(self, *arguments: str, **stops: str) -> Process:
        command = sys.executable, "scripts/train.py"
        return self._processes.loscar(*arguments, "--", *command, cwd=self.directory, **stops)

    def launch(self, *options: str, **stops: str) -> Process:
        return self.start("launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", *options, **stops)

    def run(self, *options: str, **stops: str) -> str:
        """Launch the script, which fails exactly if it is asked to stop, and return the messages."""
        launch = self.launch(*options, **stops)
        assert (launch.wait(WAIT_S) != 0) == bool(stops), launch.err
        return launch.err

    def edit(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        path.write_text(path.read_text().replace(old, new))

    def read_files(self, subdirectory: str) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (self.directory / subdirectory).rglob("*") if path.is_file()}


@pytest.fixture
def project(processes: Processes, tmp_path: Path) -> Project:
    return Project(processes, tmp_path / "project")


@pytest.mark.parametrize(
    "stop",
    [{"STOP_3_5": "pause"}, {"STOP_3_5": "fail"}, {"STOP_END": "fail"}],
    ids=["paused", "crashed", "failed after its training"],
)
def test_edited_module_starts_a_new_run_and_the_old_run_can_still_continue(
    stop: dict[str, str], project: Project
) -> None:
    project.run(**stop)
    old_run = project.read_files(".loscar/run-1")
    project.edit("src/tagger/model.py", "ReLU", "Tanh")
    messages = project.run()
    assert "Not resuming run-1, because src/tagger/model.py has changed" in messages
    assert "Starting run-2" in messages
    assert project.read_files(".loscar/run-1") == old_run

    messages = project.run("--run-name", "run-1", STOP_END="fail")
    assert "Resuming run-1 although src/tagger/model.py has changed" in messages
    assert "Resuming run-1" in project.run()


@pytest.mark.cold_start
def test_files_that_the_script_and_its_loader_have_read_are_named(project: Project) -> None:
    project.run(STOP_3_5="pause")
    project.edit("configs/base.json", "0.01", "0.02")
    project.edit("data/1.json", "4.0", "5.0")
    save_file({"weight": torch.zeros(4, 1)}, project.directory / "teacher.safetensors")
    assert "because configs/base.json, teacher.safetensors and data/1.json have changed" in project.run()


@pytest.mark.parametrize(
    "stop", [pytest.param({"STOP_2_5": "pause"}, marks=pytest.mark.ci), {"STOP_END": "fail"}], ids=["paused", "failed"]
)
def test_continued_run_ends_with_the_true_file_of_each_epoch(stop: dict[str, str], project: Project) -> None:
    """Neither the script's own output nor a file that it does not use prevents the continuation."""
    project.run(**stop)
    files = project.read_files("out")
    (project.directory / "evaluate.py").write_text("edited")
    assert "Resuming run-1" in project.run()
    assert files.items() <= project.read_files("out").items()
    assert not list(project.directory.glob(".loscar/run-1/earlier*/out"))


def test_killed_starts_leave_true_files_and_never_copy_the_prepared_data(project: Project) -> None:
    project.run(STOP_4_5="pause")
    files = project.read_files("out")
    for place in "2_5", "3_5":
        launch = project.launch(**{f"STOP_{place}": "hang"})
        wait_until((project.directory / "hanging").exists, "the script has skipped an epoch", WAIT_S)
        for process in [psutil.Process(launch.pid), *descendants(launch.pid)]:
            process.kill()
        launch.wait(WAIT_S)
        (project.directory / "hanging").unlink()
        assert not list(project.directory.glob(".loscar/**/prepared.bin"))

    project.run()
    assert files.items() <= project.read_files("out").items()
    assert (project.directory / "chosen.pt").read_bytes() == files[project.directory / "out/epoch-1.pt"]
    assert {path.name for path in project.directory.glob(".loscar/run-1/earlier*/**/*")} == {"last.pt"}


def test_machine_with_another_version_of_a_package_is_refused(
    project: Project, processes: Processes, tmp_path: Path
) -> None:
    other = Project(processes, tmp_path / "other")
    other.edit("src/tagger/model.py", "ReLU", "Tanh")
    launch = project.launch("--min-workers", "2")
    join = other.start("join", launch.wait_for_join_url(WAIT_S))
    assert (launch.wait(WAIT_S), join.wait(WAIT_S)) == (0, 3), launch.err + join.err
    assert re.findall(r"^loscar: .*--metadata (\S+)=", join.err, re.MULTILINE) == ["src/tagger/model.py"]
