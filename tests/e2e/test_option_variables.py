"""Tests that every option of `loscar server` and `loscar join` can be set as LOSCAR_ and its name."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from loscar_cli.environment import reject_misspellings
from loscar_cli.main import build_parser
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Processes, status_of


def parse(*arguments: str) -> dict[str, Any]:
    return vars(build_parser(arguments[0]).parse_args(arguments)) | {"from_environment": None}


@pytest.mark.parametrize("command", ["server", "join"])
def test_each_documented_option_equals_its_variable(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / f"docs/reference/cli/{command}.md").read_text(encoding="utf-8")
    documented = re.findall(r"^\| `--([a-z-]+) ?\{?([^`,]*)", page, re.MULTILINE)
    assert len(documented) > 25
    for name, value in documented:
        expected = parse(command, f"--{name}={value}" if value else f"--{name}")
        with monkeypatch.context() as patch:
            patch.setenv(f"LOSCAR_{name.upper().replace('-', '_')}", value or "true")
            assert parse(command) == expected, name


def test_command_line_overrides_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"SEED": "", "ROUNDS": "2", "LINGER": "2", "SPLIT_WORK": "False"}
    for name, value in (variables | {"REPORT_TO": "wandb,tensorboard", "RESUME": "1"}).items():
        monkeypatch.setenv(f"LOSCAR_{name}", value)
    args = parse("server", "--linger", "3")
    assert [args[name] for name in ("seed", "rounds", "linger", "split_work")] == [None, "2", "3", False]
    assert args["resume"] is True
    assert args["report_to"] == ["wandb", "tensorboard"]
    assert parse("server", "--report-to=wandb")["report_to"] == ["wandb"]


def test_launch_and_its_server_ignore_the_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOSCAR_DENSITY", "0.5")
    assert parse("launch")["density"] == parse("server", "--exit-with-parent")["density"] == "auto"


@pytest.mark.smoke
def test_server_and_worker_train_with_variables_alone(processes: Processes) -> None:
    settings = {"LISTEN": "127.0.0.1:0", "JSON": "yes", "ROUNDS": "3", "MIN_WORKERS": "1", "SELECTION": "topk"}
    settings |= {"RUN_NAME": "mine", "NAME": "box", "TASK": "tests.harness.scripts.tiny_task:Tiny"}
    variables = {f"LOSCAR_{name}": value for name, value in settings.items()}
    server = processes.loscar("server", **variables)
    server.wait_for_output('"listening"')
    address = json.loads(server.out)["listening"]
    worker = processes.loscar("join", LOSCAR_JOIN=address, **variables)
    assert worker.wait() == 0, worker.err
    status = status_of(address)
    assert (status.run_name, status.phase, status.config["selection"]) == ("mine", "finished", "topk")
    assert "box joined" in server.err


@pytest.mark.parametrize(
    ("command", "variable", "value", "status", "message"),
    [
        ("server", "LOSCAR_SPLIT_WORK", "maybe", 3, "LOSCAR_SPLIT_WORK must be true or false, got 'maybe'"),
        ("server", "LOSCAR_DENSTY", "0.5", 3, "LOSCAR_DENSTY sets no option (did you mean LOSCAR_DENSITY?)"),
        ("server", "LOSCAR_MIN_WORKERS", "two", 3, "'two' (set by LOSCAR_MIN_WORKERS)"),
        ("server", "LOSCAR_REPORT_TO", "mlflow", 2, "'mlflow' (set by LOSCAR_REPORT_TO)"),
        ("join -- true", "LOSCAR_LR", "0.1", 3, "--lr is for tasks, not for a training command (set by LOSCAR_LR)"),
        ("join 127.0.0.1:9 --connect-timeout 0 -- true", "LOSCAR_SEED", "1", 4, "no server at"),
    ],
)
def test_error_names_the_variable_that_caused_it(
    command: str, variable: str, value: str, status: int, message: str, processes: Processes
) -> None:
    process = processes.loscar(*command.split(), **{variable: value})
    assert process.wait() == status, process.err
    assert message in process.err


def test_no_valid_variable_counts_as_misspelled(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = [parse(command) for command in ("server", "join")]
    others = re.findall(r"LOSCAR_(\w+)", (ROOT / "docs/reference/environment.md").read_text(encoding="utf-8"))
    for name in (*commands[0], *commands[1], *others):
        monkeypatch.setenv(f"LOSCAR_{name.upper()}", "1")
    for names in commands:
        reject_misspellings(names)
