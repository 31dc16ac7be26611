"""Tests of the command line's help, usage errors and hints."""

from __future__ import annotations

import argparse
import json
import os
import pty
import re
import shlex
import subprocess
import sys

import pytest

from loscar.client.retry_policy import RetryPolicy
from loscar_cli.commands import COMMAND_GROUPS
from loscar_cli.main import build_parser, main
from loscar_cli.tls.join_urls import format_join_help
from loscar_core.errors import ConfigError, ConnectError
from tests.harness.processes.commands import DEADLINE_S

COMMANDS = {name: command for group in COMMAND_GROUPS.values() for name, command in group.items()}
SCREEN_LINES = 36
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


def help_text(capsys: Capture, *arguments: str) -> str:
    with pytest.raises(SystemExit, match=r"^0$"):
        main(arguments)
    return capsys.readouterr().out


def assert_fits_one_screen(text: str) -> None:
    assert len(text.splitlines()) <= SCREEN_LINES, text
    assert max(map(len, text.splitlines())) <= 80, text


def test_main_help_groups_the_commands_and_is_the_default(capsys: Capture) -> None:
    text = help_text(capsys, "--help")
    assert_fits_one_screen(text)
    assert re.findall(r"^  (\w+)  ", text, re.MULTILINE)[:2] == ["launch", "join"]
    assert all(f"\n  {name} " in text for name in COMMANDS)
    assert help_text(capsys) == text


@pytest.mark.parametrize("name", COMMANDS)
def test_help_fits_one_screen_and_has_a_valid_example(name: str, capsys: Capture) -> None:
    text = help_text(capsys, name, "--help")
    assert_fits_one_screen(text)
    assert f"example:\n  loscar {name} " in text
    for example in COMMANDS[name].examples:
        build_parser(name).parse_args(shlex.split(example)[1:])


@pytest.mark.parametrize("name", COMMANDS)
def test_help_all_lists_every_option(name: str, capsys: Capture) -> None:
    words = help_text(capsys, name, "--help-all").replace(",", " ").split()
    [commands] = (a.choices for a in build_parser(name)._actions if isinstance(a, argparse._SubParsersAction))
    flags = {flag for a in commands[name]._actions if a.help != argparse.SUPPRESS for flag in a.option_strings}
    assert flags <= set(words)


@pytest.mark.parametrize(
    ("line", "message", "program"),
    [
        ("sever", "unknown command 'sever' (did you mean server?)", "loscar"),
        ("server --port 50051", "unrecognized arguments: --port (did you mean --listen?)", "loscar server"),
        ("run --log-level x", "--log-level must be one of debug, info, warning, error, got 'x'", "loscar run"),
        ("run --density", "argument --density: expected one argument", "loscar run"),
        ("link", "the following arguments are required: --to", "loscar link"),
    ],
)
def test_usage_error_is_one_message_and_one_hint(line: str, message: str, program: str, capsys: Capture) -> None:
    with pytest.raises(SystemExit, match=r"^2$"):
        main(line.split())
    assert capsys.readouterr().err == f"loscar: {message}\n  see `{program} --help`\n"


def test_hint_refers_to_an_option_only_if_an_option_is_wrong(capsys: Capture) -> None:
    assert main(["simulate", "--workers", "0"]) == ConfigError.exit_code
    assert capsys.readouterr().err.splitlines() == [
        "loscar: --workers must be at least 1, got '0'",
        "  correct this setting; `loscar simulate --help-all` describes the options",
    ]
    assert "option" not in ConfigError.hint


def test_error_of_a_piped_server_is_text_for_a_person_and_json_for_a_supervisor() -> None:
    def error_output(stdin: int) -> str:
        command = [sys.executable, "-m", "loscar_cli", "server", "--density", "7", "--log-format", "auto"]
        return subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=DEADLINE_S).stderr

    master, slave = pty.openpty()
    try:
        assert error_output(slave).startswith("loscar: --density must be in (0, 1], got 7\n")
    finally:
        os.close(master)
        os.close(slave)
    assert json.loads(error_output(subprocess.DEVNULL))["exit_code"] == ConfigError.exit_code


@pytest.mark.parametrize(
    ("addresses", "note"),
    [
        ("192.168.1.20:50051", "192.168.1.20 is a private address"),
        ("100.64.0.7:50051", "100.64.0.7 is a private address"),
        ("[fd00::1]:50051", "fd00::1 is a private address"),
        ("127.0.0.1:50051", "127.0.0.1 is a loopback address"),
        ("192.168.1.20:50051,8.8.8.8:50051", None),
        ("example.org:50051", None),
    ],
)
def test_join_help_points_out_a_private_address(addresses: str, note: str | None) -> None:
    join_url = f"loscar://{addresses}/{'f' * 43}.1.0.{'c' * 22}"
    text = format_join_help(join_url)
    assert shlex.split(text.splitlines()[1]) == [
        f"LOSCAR_JOIN={join_url}",
        "loscar",
        "join",
        "--",
        "python",
        "train.py",
    ]
    assert ("--advertise" in text) == (note is not None)
    assert note is None or note in text


@pytest.mark.parametrize(("target", "is_private"), [("10.0.0.1:1,10.0.0.2:1", True), ("127.0.0.1:1", False)])
def test_connection_error_points_out_a_private_address(target: str, is_private: bool) -> None:
    retry = RetryPolicy(connect_timeout_s=0.0, server_timeout_s=0.0)
    with pytest.raises(ConnectError) as raised:
        retry.on_failure(ConnectError("no reply in time"), target)
    assert ("is a private address" in raised.value.hint) == is_private
    assert ("--nat" in raised.value.hint) == is_private
