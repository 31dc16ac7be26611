"""Tests of scripts that call `loscar.join` or `loscar.attach` themselves under `loscar launch` and `loscar join`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, status_of

PRELUDE = """
from loscar import attach, join  # Before torch, whose import attaches the process.
import json, time, torch

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

def train_step():
    inputs = torch.randn(16, 4)
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True)).backward()
    optimizer.step()
    time.sleep(0.005)  # The training must outlast a few rounds, even on a busy machine.
"""

JOINING = """
with join("elsewhere:1", model, name="mine") as session:
    for _ in range(200):
        train_step()
        session.step()
"""

ATTACHING = """
with attach() as run:
    for _ in range(200):
        train_step()
session = run.session
"""

REPORT = "print(json.dumps([session.name, session.status.splits_work, model.weight.tolist()]))"


def command(loop: str) -> tuple[str, ...]:
    return "--", sys.executable, "-c", PRELUDE + loop


def train_on_two_machines(processes: Processes, directory: Path, *arguments: str) -> list[Process]:
    options = ("--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", "--min-workers", "2", "--name", "a")
    launch = processes.loscar("launch", *options, *arguments, cwd=directory)
    launch.wait_for_output("Dashboard:")
    machines = [launch, processes.loscar("join", "--name", "b", *arguments[arguments.index("--") :], cwd=directory)]
    for machine in machines:
        assert machine.wait() == 0, machine.err
        assert "Finished in" in machine.err
    return machines


@pytest.mark.parametrize("loop", [JOINING, pytest.param(ATTACHING, marks=pytest.mark.slow)], ids=["join", "attach"])
def test_script_that_joins_by_itself_trains_on_two_machines(processes: Processes, tmp_path: Path, loop: str) -> None:
    machines = train_on_two_machines(processes, tmp_path, *command(loop + REPORT))
    names, splits_work, weights = zip(*(json.loads(machine.out) for machine in machines), strict=True)
    can_split = loop is ATTACHING
    assert names == ("a", "b")
    assert set(splits_work) == {can_split}
    assert ("this run does not split its work" not in machines[0].err) == can_split
    assert "keeps its configuration" not in machines[0].err
    for file in (".loscar/run-1/model.safetensors", "loscar-model.safetensors"):
        assert weights[0] == weights[1] == load_file(tmp_path / file)["weight"].tolist()
    assert weights[0][0] == pytest.approx([1] * 4, abs=0.2)


@pytest.mark.slow
def test_task_script_trains_with_mixvr_under_launch(processes: Processes, tmp_path: Path) -> None:
    script = ("--", sys.executable, "-m", "loscar_lab.train_task", "--task", "digits")
    train_on_two_machines(processes, tmp_path, "--method", "mixvr", "--rounds", "6", *script)
    assert load_file(tmp_path / "loscar-model.safetensors")


@pytest.mark.slow
def test_exit_on_finish_ends_a_loop_that_ignores_its_session(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    loop = "join(None, model, optimizer=optimizer)\nwhile True: train_step()"
    worker = processes.loscar("join", server.address, "--exit-on-finish", *command(loop))
    assert worker.wait() == 0, worker.err
    assert status_of(server.address).phase == "finished"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "loop", "message"),
    [
        ((), "train_step()" + JOINING, "before the script's first optimizer step"),
        (("--steps", "200"), JOINING, "this worker would train all of it"),
    ],
    ids=["after a step", "with --steps"],
)
def test_impossible_join_is_explained(processes: Processes, options: tuple[str, ...], loop: str, message: str) -> None:
    server = processes.server("--min-workers", "1", *options)
    worker = processes.loscar("join", server.address, *command(loop))
    assert worker.wait() == ConfigError.exit_code
    assert message in worker.err


WRONG_TYPES = """
import functools, loscar, pytest

wrong = {"metadata": [["a"]], "network": [{"token": "a"}], "extra_buffers": [None, "mean", ["a", 1]], "on_round": [1]}
for call in (functools.partial(join, None, model), attach):
    for name, values in wrong.items():
        for value in values:
            with pytest.raises(loscar.ConfigError, match=f"{name} must be"):
                call(**{name: value})
"""


def test_argument_of_a_wrong_type_is_named_before_it_is_merged_with_the_options(processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    worker = processes.loscar("join", server.address, *command(WRONG_TYPES + JOINING))
    assert worker.wait() == 0, worker.err
