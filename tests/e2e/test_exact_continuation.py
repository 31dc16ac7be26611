"""Tests that a script which is paused, killed or fails writes the same files as one that runs through."""

from __future__ import annotations

import random
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts.stateful import FEATURES, choose_parts, write_script
from tests.harness.scripts.stateful.runtime import EPOCH_STEPS

pytestmark = pytest.mark.timeout(300)

LAUNCH = "launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "train.py"


class Project:
    """A directory with a script, which `loscar launch` starts."""

    def __init__(self, processes: Processes, directory: Path, source: str, command: Sequence[str]) -> None:
        directory.mkdir()
        (directory / "train.py").write_text(source, encoding="utf-8")
        self.directory = directory
        self._processes = processes
        self._command = command

    def launch(self, stop: str = "") -> Process:
        """Run the script until its end, or until `stop`, which `runtime` explains."""
        if stop:
            (self.directory / "stop").symlink_to(stop)
        launch = self._processes.loscar(
            *LAUNCH, "--", sys.executable, *self._command, cwd=self.directory, FAST_START="1"
        )
        launch.wait(120)
        assert not (self.directory / "stop").is_symlink(), launch.plain_output
        return launch

    def finish(self) -> dict[str, bytes]:
        """Run the script to its end, and return its files."""
        launch = self.launch()
        assert launch.wait() == 0, launch.plain_output
        assert not list(self.directory.glob(".loscar/run-1/state-*"))
        return self.read_files()

    def read_files(self) -> dict[str, bytes]:
        names = (path.relative_to(self.directory) for path in self.directory.rglob("*") if path.is_file())
        return {str(name): (self.directory / name).read_bytes() for name in names if name.parts[0] != ".loscar"}


def assert_continues_exactly(
    processes: Processes, directory: Path, source: str, stops: list[str], command: Sequence[str] = ("train.py",)
) -> None:
    expected = Project(processes, directory / "project", source, command).finish()
    (directory / "project").rename(directory / "whole")  # Files may contain their own path.
    stopped = Project(processes, directory / "project", source, command)
    for stop in stops:
        stopped.launch(stop)
    files = stopped.finish()
    assert [name for name in sorted(expected | files) if files.get(name) != expected.get(name)] == []
    assert [path.name for path in stopped.directory.glob(".loscar/run-*")] == ["run-1"]


def read_script(name: str) -> str:
    return (ROOT / f"tests/harness/scripts/stateful/{name}_script.py").read_text(encoding="utf-8")


def choose_stops(seed: int) -> list[str]:
    generator = random.Random(seed)
    steps = sorted(generator.sample(range(2, 8 * EPOCH_STEPS, 2), 3))
    actions = ["SIGINT", generator.choice(["SIGKILL", "error"]), generator.choice(["SIGINT", "SIGTERM"])]
    generator.shuffle(actions)
    return [f"step:{step}:{action}" for step, action in zip(steps, actions, strict=True)]


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow, *[pytest.mark.ci] * (seed < 2)]) for seed in range(16)]
)
def test_generated_script_that_is_stopped_at_random_steps_writes_the_same_files(
    seed: int, processes: Processes, tmp_path: Path
) -> None:
    assert_continues_exactly(processes, tmp_path, write_script(choose_parts(seed)), choose_stops(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "stops",
    [
        pytest.param([f"step:{5 * EPOCH_STEPS}:SIGINT"], marks=pytest.mark.ci, id="before an evaluation"),
        pytest.param(["epoch:4:SIGINT"], id="in an evaluation"),
        pytest.param(["step:2:SIGINT", "step:4:SIGKILL"], id="in the first steps"),
        pytest.param(["step:20:SIGINT", "step:50:error", "step:30:SIGINT"], id="while it repeats steps"),
        pytest.param(["step:40:SIGINT", "step:20:SIGINT", "step:30:SIGKILL"], id="while it skips"),
        pytest.param(["step:20:SIGINT", "end:0:error"], id="after the loop"),
    ],
)
def test_script_with_all_kinds_of_state_continues_exactly(
    stops: list[str], processes: Processes, tmp_path: Path
) -> None:
    assert_continues_exactly(processes, tmp_path, write_script(list(FEATURES)), stops)


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
@pytest.mark.parametrize(
    "stops",
    [
        pytest.param(["step:21:SIGINT", "epoch:6:SIGTERM"], id="pauses"),
        pytest.param(["step:14:SIGINT", "step:40:SIGKILL", "end:0:error"], id="crashes"),
    ],
)
def test_trainer_continues_exactly(trainer: str, stops: list[str], processes: Processes, tmp_path: Path) -> None:
    pytest.importorskip(trainer)
    assert_continues_exactly(processes, tmp_path, read_script(trainer), stops)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "kind"), [("ranks", "ddp"), ("ranks", "fsdp"), ("transformers", "ddp")])
def test_ranks_continue_exactly(script: str, kind: str, processes: Processes, tmp_path: Path) -> None:
    if script == "transformers":
        pytest.importorskip(script)
    stops = ["step:10:SIGINT", "step:23:error"]
    assert_continues_exactly(processes, tmp_path, read_script(script), stops, (*TORCHRUN, kind))
