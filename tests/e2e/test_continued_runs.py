"""Tests of two machines that stop, continue and join under `loscar launch` and `loscar join`."""

from __future__ import annotations

import os
import random
import re
import signal
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ConfigError, DivergedError, IncompleteRunError
from loscar_core.project.trainings import SCRIPT_PENDING_FILE
from tests.harness.processes.commands import Process, Processes, descendants, wait_until
from tests.harness.scripts import continued_script
from tests.harness.scripts.continued_script import EPOCH_STEPS, EPOCHS, PATIENCE, STEPS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

WAIT_S = 120


class Machine:
    """A directory in which `continued_script.py` runs up to a given step."""

    process: Process

    def __init__(self, processes: Processes, directory: Path, kind: str = "plain", *arguments: str) -> None:
        pytest.importorskip({"trainer": "transformers", "lightning": "pytorch_lightning"}.get(kind, "torch"))
        directory.mkdir()
        self.directory = directory
        self.command = sys.executable, continued_script.__file__, kind, *arguments
        self._processes = processes

    def start(self, *arguments: str) -> None:
        options = ["--name", self.directory.name]
        if arguments[0] == "join":
            options += "--metadata", "1=,2="  # Some tests vary the script's arguments.
        self.process = self._processes.loscar(*arguments, *options, "--", *self.command, cwd=self.directory)

    def launch(self, *options: str) -> str:
        self.start("launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0", *options)
        return self.process.wait_for_join_url(WAIT_S)

    def allow(self, step: int | str = STEPS) -> None:
        (self.directory / "new-limit").symlink_to(str(step))
        (self.directory / "new-limit").replace(self.directory / "limit")

    def wait_at(self, step: int) -> None:
        def has_arrived() -> bool:
            assert self.process.popen.poll() is None, self.process.err
            return (self.directory / f"waiting-{step}").exists()

        wait_until(has_arrived, f"{self.directory.name} reaches step {step}", WAIT_S)

    def stop(self, *, loses_power: bool) -> None:
        if loses_power:
            for process in [psutil.Process(self.process.pid), *descendants(self.process.pid)]:
                process.kill()
        else:
            os.killpg(self.process.pid, signal.SIGINT)
        assert self.process.wait(WAIT_S) != 0
        assert "Finished" not in self.process.err

    def result(self, *statuses: int) -> Any:
        assert self.process.wait(WAIT_S) in (0, *statuses), self.process.err
        return torch.load(self.directory / "result.pt")


@pytest.mark.parametrize(("kind", "seed"), [("plain", 0), ("plain", 1), ("trainer", 4), ("lightning", 5)])
def test_summary_is_true_after_a_random_schedule_of_stops_and_joins(
    kind: str, seed: int, processes: Processes, tmp_path: Path
) -> None:
    generator = random.Random(seed)
    first, second = (Machine(processes, tmp_path / name, kind) for name in "ab")
    running: list[Machine] = []
    has_lost_unobserved_worker = False
    # The last steps are held back, so that a restarted machine does not find the run finished.
    for step in [*sorted(generator.sample(range(7, STEPS - 10, EPOCH_STEPS), 2)), STEPS - 2]:
        first.allow(step)
        second.allow(step)
        if first not in running:
            url = first.launch("--checkpoint-every", "1s", "--recovery-timeout", "3s")
            running.append(first)
        if second not in running and generator.random() < 0.8:
            second.start("join", url)
            running.append(second)
        for machine in running:
            machine.wait_at(step)
        if step < STEPS - 2:
            stopped = running.pop(generator.randrange(len(running)))
            loses_power = generator.random() < 0.3
            has_lost_unobserved_worker |= loses_power and stopped is first and second in running
            stopped.stop(loses_power=loses_power)
    first.allow()
    second.allow()

    result = first.result(IncompleteRunError.exit_code)
    assert result["steps"] == STEPS
    num_absent = int((result["model"]["marks"].abs() < 1e-4).sum())
    num_reported = sum(map(int, re.findall(r"The model lacks (?:about )?(\d+) of", first.process.err)))
    # A server cannot count the unsent batches of a worker that has died with it, or that this test has held for long.
    if has_lost_unobserved_worker or "stood still at the end" in first.process.err:
        assert num_absent <= num_reported or "trained samples is an estimate" in first.process.err, first.process.err
        assert num_absent <= num_reported + STEPS // 5, first.process.err
    else:
        assert num_absent <= num_reported, first.process.err
    assert num_reported <= num_absent + STEPS // 5, first.process.err
    assert ("Finished" in first.process.err) == (num_reported == 0)
    assert (first.process.wait() == 0) == (num_reported <= 1)


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_early_stopping_ends_all_trainers_with_the_model_of_the_launching_machine(
    kind: str, processes: Processes, tmp_path: Path
) -> None:
    first = Machine(processes, tmp_path / "a", kind, "4")
    second = Machine(processes, tmp_path / "b", kind, "1")  # Its own evaluations would stop it sooner.
    second.start("join", first.launch("--min-workers", "2"))
    assert first.result()["steps"] == (4 + PATIENCE) * EPOCH_STEPS
    torch.testing.assert_close(second.result()["model"], first.result()["model"], rtol=0, atol=0)
    assert "Finished" in first.process.err


@pytest.mark.parametrize(
    ("kind", "has_run_finished", "best_epoch"),
    [("trainer", False, EPOCHS), ("trainer", True, 2), ("lightning", True, EPOCHS), ("lightning", True, 2)],
)
def test_crashed_main_trainer_returns_and_compares_the_final_model_with_its_earlier_best(
    kind: str, has_run_finished: bool, best_epoch: int, processes: Processes, tmp_path: Path
) -> None:
    first, second = (Machine(processes, tmp_path / name, kind, str(best_epoch)) for name in "ab")
    first.allow(12)
    second.allow(STEPS if has_run_finished else STEPS - 4)
    second.start("join", first.launch("--min-workers", "2"))
    first.wait_at(12)
    first.allow("no number, so the script fails")
    if has_run_finished:
        assert first.process.wait(WAIT_S) != 0
    else:
        first.process.wait_for_output("the other workers continue", WAIT_S)
        second.wait_at(STEPS - 4)
    first.allow(STEPS - 4)
    first.start("launch", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0")
    first.wait_at(STEPS - 4)
    first.allow()
    second.allow()

    result, other = first.result(IncompleteRunError.exit_code), second.result()
    # If the crashed process has had time for a snapshot, the list begins with its evaluations.
    assert result["evaluated"] in ([STEPS], [EPOCH_STEPS, STEPS], [EPOCH_STEPS, 2 * EPOCH_STEPS, STEPS])
    assert other["evaluated"] == []
    torch.testing.assert_close(result["model"], other["model"], rtol=0, atol=0)
    best_file = first.directory / result["best_file"]
    assert str(best_epoch * EPOCH_STEPS) in result["best_file"]
    marks = (
        load_file(best_file)["marks"]
        if kind == "trainer"
        else torch.load(best_file, weights_only=False)["state_dict"]["model.marks"]
    )
    assert torch.equal(marks, result["model"]["marks"]) == (best_epoch == EPOCHS)


def test_joiner_validates_after_all_if_its_hook_fails_without_that(processes: Processes, tmp_path: Path) -> None:
    first, second = (Machine(processes, tmp_path / name, "lightning") for name in "ab")
    script = f"import {continued_script.__name__} as s; s.Script(reads_own_history=True).lightning()"
    second.command = sys.executable, "-c", script
    second.start("join", first.launch("--min-workers", "2"))
    assert second.process.wait(WAIT_S) == 0, second.process.err
    assert second.process.err.count("has failed without a validation") == 1
    assert (second.directory / f"snapshot-{STEPS}.pt").exists()
    assert not list(second.directory.rglob("*.ckpt"))


def test_joiner_whose_loop_ends_first_waits_for_the_final_model(processes: Processes, tmp_path: Path) -> None:
    first, second = Machine(processes, tmp_path / "a"), Machine(processes, tmp_path / "b", "plain", "1")
    own_steps = (1 + PATIENCE) * EPOCH_STEPS
    first.allow(own_steps + 2)
    second.allow(own_steps - 1)
    second.start("join", first.launch("--min-workers", "2"))
    second.wait_at(own_steps - 1)
    first.wait_at(own_steps + 2)  # The joiner lags behind the run when its loop ends.
    second.allow()
    second.process.wait_for_output("micro-batches after joining", WAIT_S)
    first.allow()
    main, other = first.result(IncompleteRunError.exit_code), second.result(IncompleteRunError.exit_code)
    assert (main["steps"], other["steps"]) == (STEPS, own_steps)
    torch.testing.assert_close(other["model"], main["model"], rtol=0, atol=0)


def test_joiner_whose_loop_ends_early_without_the_main_worker_fails(processes: Processes, tmp_path: Path) -> None:
    first, second = Machine(processes, tmp_path / "a"), Machine(processes, tmp_path / "b", "plain", "1")
    for machine in (first, second):
        machine.allow(7)
    second.start("join", first.launch("--min-workers", "2", "--steps", str(STEPS)))
    second.wait_at(7)
    first.allow("no number, so the script fails")
    first.process.wait_for_output("the other workers continue", WAIT_S)
    second.allow()
    assert second.process.wait(WAIT_S) == IncompleteRunError.exit_code, second.process.err
    assert "ended without the run's final model" in second.process.err
    assert "now has the final model" not in second.process.err


def test_diverged_run_offers_no_final_model(processes: Processes, tmp_path: Path) -> None:
    machine = Machine(processes, tmp_path / "a")
    script = "import torch\nm = torch.nn.Linear(4, 1)\no = torch.optim.SGD(m.parameters(), 10)\nfor _ in range(200):\n"
    (machine.directory / "train.py").write_text(f"{script}    m(torch.randn(8, 4)).square().sum().backward(), o.step()")
    machine.command = sys.executable, "train.py"
    machine.launch()
    assert machine.process.wait(WAIT_S) == DivergedError.exit_code
    assert "there is no final model" in machine.process.err
    assert "final model is" not in machine.process.err
    assert not list(machine.directory.rglob(SCRIPT_PENDING_FILE))


@pytest.mark.ci
def test_mistyped_joiner_is_refused_although_it_is_ready_first(processes: Processes, tmp_path: Path) -> None:
    first, second = (Machine(processes, tmp_path / name) for name in "ab")
    (first.directory / "asyncio.py").write_text("raise ImportError('the server must not import this file')")
    mistyped = f"import {continued_script.__name__} as s; s.Script(rate=2.0).plain()"
    second.command = sys.executable, "-c", mistyped
    first.allow(0)
    second.start("join", first.launch())
    second.process.wait_for_output("waiting until the main worker, a, begins to train", WAIT_S)
    first.allow(STEPS - 1)
    assert second.process.wait(WAIT_S) == ConfigError.exit_code
    assert "lr is 2.0 instead of 0.02" in second.process.err
    first.allow()
    assert first.result()["model"]["marks"].all()


def test_server_outlives_a_short_absence_of_its_last_worker(processes: Processes, tmp_path: Path) -> None:
    first, second = (Machine(processes, tmp_path / name) for name in "ab")
    for machine in (first, second):
        machine.allow(12)
    second.start("join", first.launch("--worker-timeout", "4s"))
    second.wait_at(12)
    first.allow("no number, so the script fails")
    first.process.wait_for_output("the other workers continue", WAIT_S)
    os.killpg(second.process.pid, signal.SIGSTOP)
    try:
        first.process.wait_for_output("b left", WAIT_S)
    finally:
        os.killpg(second.process.pid, signal.SIGCONT)
    second.allow()
    assert second.result()["steps"] == STEPS


def test_restarted_script_is_still_catching_up_while_it_trains_batches_that_the_others_have_passed(
    processes: Processes, tmp_path: Path
) -> None:
    first, second = (Machine(processes, tmp_path / name) for name in "ab")
    first.allow(12)
    second.allow(12)
    second.start("join", first.launch("--min-workers", "2", "--checkpoint-every", "1s"))
    first.wait_at(12)
    second.wait_at(12)
    first.stop(loses_power=True)
    first.allow(0)
    second.allow(STEPS - 2)  # Without a server, it passes the batches that were assigned to the first machine.
    first.launch("--min-workers", "1", "--recovery-timeout", "3s")
    second.wait_at(STEPS - 2)
    first.allow(STEPS - 2)
    first.wait_at(STEPS - 2)  # Evaluations of the same model would have used up the script's patience.
