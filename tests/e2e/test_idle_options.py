"""Tests that a command refuses an option which would have no effect, and a size which cannot fit into memory."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from loscar_cli.launch.run_history import Invocation, RunHistory
from loscar_core.errors import ConfigError, ResourceError
from tests.harness.processes.commands import Processes

JOIN_URL = "@join-url"


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("server --checkpoint-every 1s", "--checkpoint-every needs --checkpoint-dir"),
        ("server --keep-checkpoints 2", "--keep-checkpoints needs --checkpoint-dir"),
        ("server --credentials-dir keys", "on a loopback address need --advertise"),
        ("server --selection all --density 0.1", "--density has no effect with --selection all"),
        (f"join {JOIN_URL} --tls-ca system -- true", "--tls-ca has no effect with a join URL"),
        (f"fetch {JOIN_URL} --token-file token", "--token-file has no effect with a join URL"),
        (f"join {JOIN_URL} --slot 0 --workers 2 -- true", "--slot is one worker's index"),
        ("invite --revoke anna --expires 1h", "--expires is for a new join URL"),
        ("doctor --data-dir data", "--data-dir needs --task"),
        ("loadtest --token-file token", "--token-file needs the address of a running server"),
        ("compare --method overwrite --selection topk", "--selection applies to none of the compared methods"),
        ("run --workers 5000", "--workers must be at most 4096"),
        ("simulate --workers 100000000", "--workers must be at most 100000"),
    ],
)
def test_option_is_refused(command: str, message: str, processes: Processes, tmp_path: Path) -> None:
    process = processes.loscar(*command.split(), cwd=tmp_path)
    assert process.wait() == ConfigError.exit_code, process.err
    assert message in process.err


def test_load_test_of_too_large_a_model_names_the_memory(processes: Processes, tmp_path: Path) -> None:
    process = processes.loscar("loadtest", "--params", "100000G", cwd=tmp_path)
    assert process.wait() == ResourceError.exit_code, process.err
    assert "100,000,000,000,000 parameters needs at least 800" in process.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("server --with-workers", "--with-workers needs --project"),
        ("join --compose", "--compose needs --project"),
        ("join --image-project image", "--image-project needs --project"),
        ("join --project . --with-workers", "--with-workers is for server and prepare, and not for join"),
        ("server --project . --link 200ms", "--link is for join, and not for server"),
        ("prepare --project . --compose", "--compose is for server and join, and not for prepare"),
    ],
)
def test_container_argument_is_refused(arguments: str, message: str, processes: Processes, tmp_path: Path) -> None:
    process = processes.python("-m", "loscar_container", *arguments.split(), cwd=tmp_path, LOSCAR_NAME="box")
    assert process.wait() == ConfigError.exit_code, process.err
    assert message in process.err


def test_join_refuses_what_the_run_would_override(processes: Processes) -> None:
    address = processes.server("--split-work", "--seed", "3").address
    for variable, value, message in (("SEED", "4", "the seed of the run, 3"), ("SYNC_INTERVAL", "1s", "the server's")):
        process = processes.loscar("join", address, "--", "true", **{f"LOSCAR_{variable}": value})
        assert process.wait() == ConfigError.exit_code, process.err
        assert message in process.err


def test_attaching_command_may_omit_but_not_change_an_option(tmp_path: Path) -> None:
    history = RunHistory(tmp_path)
    history.record("run-1", Invocation.describe(["true"], {"density": "0.1"}))
    assert history.select_running(Invocation.describe(["true"], {}), None).name == "run-1"
    with pytest.raises(ConfigError, match=r"was started without --density=0\.2"):
        history.select_running(Invocation.describe(["true"], {"density": "0.2"}), None)


def test_command_that_adds_hosts_cannot_change_the_server(processes: Processes, tmp_path: Path) -> None:
    command = "--", sys.executable, "-c", "import signal; signal.pause()"
    addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
    processes.loscar("launch", *addresses, *command, cwd=tmp_path).wait_for_output("Dashboard:")
    adding = processes.loscar("launch", "--hosts", "a", "--keep-checkpoints", "3", *command, cwd=tmp_path, PATH="")
    assert adding.wait() == ConfigError.exit_code
    assert "--keep-checkpoints cannot change run-1 while it is going on" in adding.err
