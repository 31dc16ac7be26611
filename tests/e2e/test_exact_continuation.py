"""Tests that a script which is paused, killed or fails writes the same files as one that runs through."""

from __future__ import annotations

import random
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from loscar_core.errors import ConfigError
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts.stateful import FEATURES, choose_parts, write_script
from tests.harness.scripts.stateful.runtime import EPOCH_STEPS, VALIDATION

pytestmark = pytest.mark.timeout(300)

LAUNCH = "launch", "--name", "w", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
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
    "seed", [pytest.param(seed, marks=[pytest.mark.slow, *[pytest.mark.ci] * (seed == 0)]) for seed in range(16)]
)
def test_generated_script_that_is_stopped_at_random_steps_writes_the_same_files(
    seed: int, processes: Processes, tmp_path: Path
) -> None:
    assert_continues_exactly(processes, tmp_path, write_script(choose_parts(seed)), choose_stops(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "stops",
    [
        pytest.param([f"step:{5 * EPOCH_STEPS}:SIGINT"], id="before an evaluation"),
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


LOOP = """
from tests.harness.scripts.stateful.runtime import *
model = make_model()
optimizer = torch.optim.AdamW(model.parameters(), 0.03)
{setup}
for step in range(60):
    reach("step", step)
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(INPUTS), LABELS)
    {update}
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.slow
def test_scale_that_has_grown_in_the_skipped_steps_does_not_omit_the_step_of_the_snapshot(
    processes: Processes, tmp_path: Path
) -> None:
    setup = 'scaler = torch.amp.GradScaler("cpu", init_scale=2.0**100, growth_interval=2)'
    update = "scaler.scale(loss * 2.0**20).backward(); scaler.step(optimizer); scaler.update()"
    assert_continues_exactly(processes, tmp_path, LOOP.format(setup=setup, update=update), ["step:45:SIGINT"])


@pytest.mark.slow
def test_variable_that_cannot_be_restored_is_named(processes: Processes, tmp_path: Path) -> None:
    update = "loss.backward(); optimizer.step(); kept = torch.eye(2).to_sparse() if is_first_start else None"
    source = LOOP.format(setup="kept, is_first_start = None, os.path.islink('stop')", update=update)
    project = Project(processes, tmp_path / "project", source, ["train.py"])
    project.launch("step:20:SIGINT")
    refused = project.launch()
    assert refused.wait() == ConfigError.exit_code, refused.err
    assert "the variable `kept` of train.py cannot be restored" in refused.err
    assert "--init-from" in refused.err
    assert not (project.directory / "model.pt").exists()


@pytest.mark.slow
def test_skipping_computes_one_evaluation_batch_of_each_shape(processes: Processes, tmp_path: Path) -> None:
    setup = "model[0].register_forward_hook(lambda module, *_: None if module.training else print('evaluated'))"
    update = "loss.backward(); optimizer.step(); print(evaluate(model).item(), file=open('log', 'a'))"
    project = Project(processes, tmp_path / "project", LOOP.format(setup=setup, update=update), ["train.py"])
    project.launch("step:49:SIGINT")
    assert project.launch().out.count("evaluated") == 1 + 11 * len(VALIDATION)
    assert len(set((project.directory / "log").read_text().split())) == 60


@pytest.mark.slow
def test_snapshot_that_cannot_be_written_is_rescued(processes: Processes, tmp_path: Path) -> None:
    """A directory with the snapshot's temporary name fails its write, as a full disk does."""
    obstacle = "os.makedirs(glob.glob('.loscar/run-1/state-*')[0] + '/script-21-w.pt.loscar.part', exist_ok=True)"
    source = LOOP.format(setup="import glob", update=f"loss.backward(); optimizer.step(); {obstacle}")
    project = Project(processes, tmp_path / "project", source, ["train.py"])
    project.launch("step:20:SIGINT")
    assert not list(project.directory.glob(".loscar/run-1/state-*/script-21-w.pt"))
    assert "continuing at step 21 with the optimizer's state of step 21" in project.launch().err


@pytest.mark.slow
def test_script_that_marks_its_crash_in_a_file_does_not_crash_again(processes: Processes, tmp_path: Path) -> None:
    crash = "step != 30 or os.path.exists('crashed') or (open('crashed', 'w').close(), os._exit(1))"
    source = LOOP.format(setup="", update=f"loss.backward(); optimizer.step(); {crash}")
    project = Project(processes, tmp_path / "project", source, ["train.py"])
    assert project.launch("step:10:SIGINT").wait() == 128 + signal.SIGINT
    assert project.launch().wait() == 1
    assert "model.pt" in project.finish()


@pytest.mark.slow
@pytest.mark.parametrize("main_pass_s", ["0.1", "0.5"])
def test_main_worker_among_others_gets_its_variables_and_files_back(
    main_pass_s: str, processes: Processes, tmp_path: Path
) -> None:
    """The best evaluation precedes the pause, because the model overfits. A slow worker skips the pause's last step."""
    setup = """import os, time
best, history = 9.0, []
model[0].weight.register_hook(lambda _: time.sleep(float(os.environ.get("PASS_S", 0.1))))"""
    update = """loss.backward(); optimizer.step()
    if step % 10 == 0:
        history.append(evaluate(model).item())
        print(history[-1], file=open("log", "a"))
        torch.save(history, "history.pt")
        if history[-1] < best:
            best = history[-1]
            torch.save(model.state_dict(), "best.pt")"""
    source = LOOP.format(setup=setup, update=update)
    main, other = (Project(processes, tmp_path / name, source, ["train.py"]) for name in ("main", "other"))
    (main.directory / "stop").symlink_to("step:25:SIGINT")
    command = "--", sys.executable, "train.py"
    launch = processes.loscar(*LAUNCH, "--min-workers", "2", *command, cwd=main.directory, PASS_S=main_pass_s)
    joined = processes.loscar("join", launch.wait_for_join_url(), "--name", "other", *command, cwd=other.directory)
    assert launch.wait(120) == 128 + signal.SIGINT, launch.err
    paused = main.read_files()

    continued = processes.loscar(*LAUNCH, "--min-workers", "2", *command, cwd=main.directory)
    assert (continued.wait(120), joined.wait(120)) == (0, 0), continued.err + joined.err
    files, history = main.read_files(), torch.load(main.directory / "history.pt")
    assert files["log"].startswith(paused["log"])
    assert list(map(float, files["log"].split())) == history
    assert len(history) == 6
    assert files["best.pt"] == paused["best.pt"]
    assert not list(main.directory.glob(".loscar/run-1/earlier*"))
