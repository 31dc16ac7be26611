"""Tests of `--drift-correction` with real servers."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import loscar
from loscar_cli.main import main
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import DEADLINE_S, Processes, free_address
from tests.harness.scripts import opposing_script
from tests.harness.scripts.opposing_script import OpposingLoop

FLAGS = "--drift-correction", "--min-workers", "1"


def train_until(condition: Callable[[], object], *loops: OpposingLoop) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline_s, [loop.correction for loop in loops]
        for loop in loops:
            loop.step()


def join(address: str, loop: OpposingLoop, name: str) -> loscar.Session:
    return loscar.join(address, loop.model, name=name, optimizer=loop.optimizer)


@pytest.mark.slow
def test_correction_follows_a_join_a_server_crash_and_a_departure(processes: Processes) -> None:
    address = free_address()
    server = processes.server(*FLAGS, "--run-name", "drift", listen=address)
    first, second = OpposingLoop(1), OpposingLoop(-1)
    with join(address, first, "first") as session:
        train_until(lambda: session.round > 10, first)
        assert first.correction == 0

        other = join(address, second, "second")
        train_until(lambda: first.is_corrected and second.is_corrected, first, second)
        server.signal(signal.SIGKILL)
        train_until(lambda: first.correction == second.correction == 0, first, second)
        processes.server(*FLAGS, "--run-name", "drift", listen=address)
        train_until(lambda: first.is_corrected and second.is_corrected, first, second)
        other.close()
        train_until(lambda: first.correction == 0, first)


@pytest.mark.slow
def test_each_shard_corrects_its_own_coordinates(processes: Processes) -> None:
    shards = [processes.server(*FLAGS, "--run-name", "drift", "--shard", f"{index}/2") for index in range(2)]
    loops = OpposingLoop(1), OpposingLoop(-1)
    sessions = [join(";".join(shard.address for shard in shards), loop, f"w{i}") for i, loop in enumerate(loops)]
    train_until(lambda: all(loop.is_corrected for loop in loops), *loops)  # One shard alone would reach only 0.04.
    for session in sessions:
        session.close()


@pytest.mark.slow
def test_launch_corrects_unchanged_scripts(processes: Processes, tmp_path: Path) -> None:
    script = "--", sys.executable, opposing_script.__file__
    options = "--no-split-work", "--drift-correction", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
    launch = processes.loscar("launch", *options, *script, "1", cwd=tmp_path)
    url = launch.wait_for_join_url()
    joiner = processes.loscar("join", url, "--name", "other", *script, "-1", cwd=tmp_path)
    for process in (launch, joiner):
        process.wait_for_output("corrected", deadline_s=120)
        process.wait_for_output("drift correction is active")


def test_loop_without_an_optimizer_is_rejected(processes: Processes) -> None:
    def train() -> None:
        with loscar.join(processes.server(*FLAGS).address, torch.nn.Linear(2, 2)) as session:
            for _ in range(200):
                session.step()

    with pytest.raises(ConfigError, match="--drift-correction has seen no gradient"):
        train()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("launch --drift-correction -- true", "needs --no-split-work"),
        ("server --drift-correction --split-work", "with split work all read the same data"),
        ("server --drift-correction --steps 10", "with split work all read the same data"),
        ("server --drift-correction --method dppf --rounds 9", "cannot be combined with --method dppf"),
        ("server --drift-correction --method mixvr:budget=4", "cannot be combined with --method mixvr"),
    ],
)
def test_conflicting_options_are_rejected(command: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(command.split()) == ConfigError.exit_code
    assert message in capsys.readouterr().err
