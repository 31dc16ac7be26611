"""Tests of options, which are dataclass fields, on the command line and in configuration files."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import tomli_w

from loscar_cli import options
from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.worker_options import TaskOptions, WorkerOptions
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods import METHODS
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
def test_options_round_trip_through_config_file(cls: type, tmp_path: Path) -> None:
    changed = replace(cls(), **CHANGED[cls])
    command = "join" if cls in (WorkerOptions, TaskOptions) else "server"
    file = tmp_path / "options.toml"
    file.write_text(tomli_w.dumps(options.to_settings(changed)), encoding="utf-8")
    args = build_parser(command).parse_args([command, "--config", str(file)])
    read = options.read_dataclass_options(cls, args)
    assert read == {field.name: getattr(changed, field.name) for _, field, _ in iter_options(cls)}
    assert options.read_dataclass_options(cls, build_parser(command).parse_args([command])) == {
        field.name: getattr(cls(), field.name) for _, field, _ in iter_options(cls)
    }, "the parsed defaults must equal the dataclass defaults"


def test_command_line_overrides_config_file(tmp_path: Path) -> None:
    file = tmp_path / "options.toml"
    file.write_text('density = 0.5\nreport-to = ["wandb", "tensorboard"]\ndownload = true\nseed = 3', encoding="utf-8")
    args = build_parser("run").parse_args(["run", "--density", "0.25", f"--config={file}", "--json"])
    assert (args.density, args.seed, args.report_to) == ("0.25", "3", ["wandb", "tensorboard"])
    assert args.download
    assert args.json


@pytest.mark.parametrize(
    ("line", "server", "command"),
    [
        ("a:1 --name w -- python train.py", "a:1", "python train.py"),
        ("--name w a:1 -- python train.py", "a:1", "python train.py"),
        ("--name w -- python train.py", None, "python train.py"),
        ("--name w a:1 --task digits", "a:1", ""),
        (
            "--name w -- env -- python --config none --help --name x",
            None,
            "env -- python --config none --help --name x",
        ),
        ("--config FILE -- python", "b:2", "python"),
        ("--config FILE a:1 -- python", "a:1", "python"),
    ],
)
def test_join_separates_address_options_and_command(
    line: str, server: str | None, command: str, tmp_path: Path
) -> None:
    file = tmp_path / "options.toml"
    file.write_text('server = "b:2"\nname = "w"', encoding="utf-8")
    args = build_parser("join").parse_args(["join", *(str(file) if word == "FILE" else word for word in line.split())])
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


def test_missing_or_invalid_config_file_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "options.toml"
    assert main(["run", "--config", str(file)]) == 3
    assert capsys.readouterr().err.startswith(f"loscar: --config {file}: No such file or directory\n")
    file.write_text("density =")
    assert main(["run", "--config", str(file)]) == 3
    file.write_text("dense = 1")
    with pytest.raises(SystemExit):
        main(["run", "--config", str(file)])
    stderr = capsys.readouterr().err
    assert "see `loscar run --help`" in stderr
    assert "unrecognized arguments: --dense (did you mean --density?)" in stderr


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


@pytest.mark.parametrize("method", METHODS)
def test_run_can_be_repeated_from_its_directory(method: str, tmp_path: Path) -> None:
    first = build_parser("run").parse_args(["run", "--method", method, "--rounds", "3"])
    directory = RunDirectory(tmp_path)
    directory.write_options(first)
    again = build_parser("run").parse_args(["run", "--config", str(directory.config)])
    assert options.read_run_config(again) == options.read_run_config(first)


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
