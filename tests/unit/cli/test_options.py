"""Tests of options, which are dataclass fields, on the command line."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from loscar_cli import options
from loscar_cli.main import build_parser, main
from loscar_cli.worker_options import TaskOptions, WorkerOptions
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.options import check_bounds, iter_options, option
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.shard import Shard
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_server.config import ServerOptions

CHANGED: dict[type, dict[str, Any]] = {
    RunConfig: {
        "density": 1e-5,
        "selection": SelectionKind.RANGE,
        "wire_dtype": WireDtype.INT8,
        "local_steps": 7,
        "sync_interval_s": 0.0125,
        "duration_s": 90.0,
        "final_round": FinalRound.NONE,
        "seed": 1 << 62,
        "shard": Shard(0, 3),
    },
    ServerLimits: {
        "min_workers": 3,
        "worker_timeout_s": 25.5,
        "divergence_factor": 2.5,
        "max_workers": 10**6,
    },
    ServerOptions: {
        "listen": "[::1]:5",
        "run_name": "-x",
        "event_log": Path("a b"),
        "keep_checkpoints": 1,
        "resume": True,
    },
    WorkerOptions: {"servers": "a:1;b:2", "local_steps": "auto", "overlap_steps": 3},
    TaskOptions: {"slowdown": 1.5, "lr": 1e-4, "download": True},
}


@pytest.mark.parametrize("cls", CHANGED)
def test_options_round_trip_through_command_line(cls: type) -> None:
    changed = replace(cls(), **CHANGED[cls])
    command = "join" if cls in (WorkerOptions, TaskOptions) else "server"
    settings = options.to_settings(changed)
    address = [settings.pop("server")] if "server" in settings else []
    args = build_parser(command).parse_args([command, *address, *options.to_arguments(settings)])
    read = options.read_dataclass_options(cls, args)
    assert read == {field.name: getattr(changed, field.name) for _, field, _ in iter_options(cls)}
    assert options.read_dataclass_options(cls, build_parser(command).parse_args([command])) == {
        field.name: getattr(cls(), field.name) for _, field, _ in iter_options(cls)
    }, "the parsed defaults must equal the dataclass defaults"


@pytest.mark.parametrize(
    ("line", "server", "command"),
    [
        ("a:1 --name w -- python train.py", "a:1", "python train.py"),
        ("--name w a:1 -- python train.py", "a:1", "python train.py"),
        ("--name w -- python train.py", None, "python train.py"),
        ("--name w a:1 --task digits", "a:1", ""),
        (
            "--name w -- env -- python --slot none --help --name x",
            None,
            "env -- python --slot none --help --name x",
        ),
    ],
)
def test_join_separates_address_options_and_command(line: str, server: str | None, command: str) -> None:
    args = build_parser("join").parse_args(["join", *line.split()])
    assert (args.server, args.name, args.command) == (server, "w", command.split())


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("worker -- python train.py", "unknown command 'worker' (did you mean join?)"),
        ("join python train.py --epochs 3", "put `--` before the training command"),
        ("join a:1 python train.py", "put `--` before the training command"),
        ("join a:1 b:2 -- python train.py", "unrecognized arguments: b:2"),
    ],
)
def test_malformed_join_line_is_explained(line: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(line.split())
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "server --join JOIN_URL",
        "server --join=JOIN_URL",
        "join JOIN_URL JOIN_URL",
        "join --tokn SECRET",
        "join --log-level JOIN_URL",
        "--join JOIN_URL join",
        "JOIN_URL",
    ],
)
def test_usage_errors_do_not_print_secrets(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    join_url = "loscar://server.example:50051/fingerprint.SECRET"
    with pytest.raises(SystemExit):
        main(line.replace("JOIN_URL", join_url).split())
    stderr = capsys.readouterr().err
    assert stderr.startswith("loscar: ")
    assert "SECRET" not in stderr


def test_worker_requires_a_command_or_a_task(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOSCAR_LOG_FORMAT", "text")
    assert main(["join", "127.0.0.1:1"]) == ConfigError.exit_code
    message, hint = capsys.readouterr().err.splitlines()
    assert message == "loscar: a worker needs a command or --task"
    assert "-- python train.py" in hint


@pytest.mark.parametrize("number", [0.0, 1.5, float("nan")])
def test_bounds_are_checked_without_command_line(number: float) -> None:
    with pytest.raises(ConfigError, match=r"density must be in \(0, 1\], got "):
        RunConfig(density=number)


def test_nan_is_rejected_for_unbounded_option() -> None:
    @dataclass
    class Unbounded:
        factor: float = option(1.0, "any number")

    with pytest.raises(ConfigError, match=r"factor must be in \(-∞, ∞\), got nan"):
        check_bounds(Unbounded(float("nan")))


def test_repeated_list_keeps_all_entries() -> None:
    arguments = ["--metadata", "a=", "--extra-buffers", "x,y", "--metadata=b=1", "--extra-buffers", "z"]
    args = build_parser("join").parse_args(["join", *arguments, "--name", "first", "--name", "second"])
    assert (args.metadata, args.extra_buffers, args.name) == ("a=,b=1", ["x", "y", "z"], "second")
