"""Tests that a machine which leaves, pauses, crashes or fails costs the run no batches but those it has spoiled."""

from __future__ import annotations

import re
import shutil
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest

from loscar_core.errors import NonFiniteError
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_server.checkpoint import read_checkpoint
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes, descendants, kill_tree, wait_until

pytestmark = pytest.mark.timeout(300)

WAIT_S = 120
STEPS, PER_STEP = 500, 2
ALL_BATCHES = Counter(range(STEPS * PER_STEP))
LAUNCH = "launch", "--name", "main", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"


class Pair:
    """Two machines that train slowly until `hurry` is called.

    Attributes:
        commands: The latest command of each machine, by its name.
    """

    def __init__(self, processes: Processes, directory: Path, *arguments: str) -> None:
        self.homes = {name: directory / name for name in ("main", "other")}
        self._processes = processes
        self._script = "--", sys.executable, "train.py", str(STEPS), *arguments
        for home in self.homes.values():
            home.mkdir()
            (home / "slow").touch()
            (home / "trained").touch()
            shutil.copy(ROOT / "tests/harness/scripts/fallible_script.py", home / "train.py")
        launch = self.launch()
        self._join_url = launch.wait_for_join_url(WAIT_S)
        self.commands = {"main": launch, "other": self.join()}
        self.wait_for_batches("other", 20)

    def launch(self) -> Process:
        return self._processes.loscar(*LAUNCH, *self._script, cwd=self.homes["main"])

    def join(self) -> Process:
        return self._processes.loscar("join", self._join_url, "--name", "other", *self._script, cwd=self.homes["other"])

    def list_trained(self, name: str) -> list[int]:
        return [int(line) for line in (self.homes[name] / "trained").read_text().split()]

    def wait_for_batches(self, name: str, count: int) -> None:
        """Wait until a machine has trained `count` further micro-batches."""
        total = len(self.list_trained(name)) + count
        wait_until(lambda: len(self.list_trained(name)) >= total, lambda: self.commands[name].err, WAIT_S)

    @property
    def trained(self) -> Counter[int]:
        return Counter(self.list_trained("main") + self.list_trained("other"))

    def hurry(self) -> None:
        for home in self.homes.values():
            (home / "slow").unlink()

    def stop(self, name: str, number: signal.Signals) -> None:
        self.commands[name].signal_group(number)
        assert self.commands[name].wait(WAIT_S) == 128 + number, self.commands[name].err


def assert_all_trained(pair: Pair) -> None:
    """A script computes its first step before it joins, so only the later micro-batches must be unique."""
    assert not ALL_BATCHES - pair.trained
    assert max(pair.trained - ALL_BATCHES, default=0) < PER_STEP


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_machine_that_leaves_finishes_its_batches(number: signal.Signals, processes: Processes, tmp_path: Path) -> None:
    pair = Pair(processes, tmp_path)
    pair.stop("other", number)
    pair.hurry()
    assert pair.commands["main"].wait(WAIT_S) == 0
    assert_all_trained(pair)
    assert " 0 never trained" in pair.commands["main"].err


@pytest.mark.parametrize(
    ("number", "returns"),
    [
        (signal.SIGINT, False),
        pytest.param(signal.SIGINT, True, marks=pytest.mark.slow),
        pytest.param(signal.SIGTERM, False, marks=pytest.mark.slow),
    ],
)
def test_pause_saves_all_batches_up_to_one_step(
    number: signal.Signals, processes: Processes, tmp_path: Path, *, returns: bool
) -> None:
    pair = Pair(processes, tmp_path)
    pair.stop("main", number)
    saved = read_checkpoint(max(pair.homes["main"].glob(".loscar/run-1/checkpoints/state-*.safetensors")))
    assert saved.micro_batches.done == ((0, saved.replica.steps * TICKS_PER_STEP),)
    assert pair.trained.keys() == set(range(saved.replica.steps * PER_STEP))

    if not returns:
        pair.stop("other", signal.SIGINT)
    resumed = pair.commands["main"] = pair.launch()
    if returns:
        pair.wait_for_batches("other", 20)
    pair.hurry()
    assert resumed.wait(WAIT_S) == 0, resumed.err
    assert_all_trained(pair)
    assert "never trained" not in resumed.err


@pytest.mark.slow
def test_restart_of_a_crashed_machine_trains_the_batches_that_the_other_has_skipped(
    processes: Processes, tmp_path: Path
) -> None:
    pair = Pair(processes, tmp_path)
    for process in descendants(pair.commands["other"].pid):  # As after a power loss, the server notices nothing yet.
        process.suspend()
    pair.wait_for_batches("main", 120)
    (pair.homes["main"] / "blocked").touch()  # Otherwise the run might end before a busy machine has restarted.
    kill_tree(pair.commands["other"].popen)
    before_crash = pair.list_trained("other")
    lost = set(range(max(pair.trained))) - pair.trained.keys()
    assert lost

    restarted = pair.join()
    wait_until(lambda: lost <= pair.trained.keys(), lambda: restarted.err, WAIT_S)
    (pair.homes["main"] / "blocked").unlink()
    pair.hurry()
    assert (pair.commands["main"].wait(WAIT_S), restarted.wait(WAIT_S)) == (0, 0), pair.commands["main"].err

    # Only batches that the crashed process had computed and not sent are computed again.
    assert not ALL_BATCHES - pair.trained
    assert (pair.trained - ALL_BATCHES).keys() <= {*before_crash, *range(PER_STEP)}


@pytest.mark.parametrize(
    "remedy", ["none", pytest.param("scaler", marks=pytest.mark.slow), pytest.param("skip", marks=pytest.mark.slow)]
)
def test_healthy_machine_trains_the_rest_if_the_losses_of_the_other_stay_nan(
    remedy: str, processes: Processes, tmp_path: Path
) -> None:
    pair = Pair(processes, tmp_path, remedy)
    main, other = pair.commands.values()
    (pair.homes["other"] / "damaged").touch()
    main.wait_for_output("worker other gets no work that another can take", WAIT_S)
    pair.hurry()
    assert main.wait(WAIT_S) == 0, main.err
    assert other.wait(WAIT_S) == (NonFiniteError.exit_code if remedy == "none" else 0), other.err
    # The summary also counts the steps that the machine has trained and could not send.
    (num_lacking,) = re.findall(r"The model lacks about (\d+) of", main.err)
    assert (ALL_BATCHES - pair.trained).total() - PER_STEP <= int(num_lacking)
    assert "main may be diverging" not in main.err
