"""Tests of the systemd units: their syntax, their command lines, and their restart policies."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from configparser import ConfigParser
from pathlib import Path

import pytest
from certificates import make_certificates
from paths import HARNESS
from processes import Processes, wait_until

from loscar_cli import options
from loscar_cli.main import build_parser
from loscar_core import errors
from loscar_core.errors import LoscarError, all_errors

UNITS = Path(__file__).resolve().parent.parent.parent / "deploy" / "systemd"
NAMES = ("loscar-server.service", "loscar-worker@.service")
EXAMPLES = {"loscar-server.service": "server.env.example", "loscar-worker@.service": "worker.env.example"}
PROGRAM = "/opt/loscar/bin/loscar"
USAGE = 2
pytestmark = pytest.mark.long
# Errors after which a restart with the same files would fail in the same way, or do harm.
FATAL: dict[str, set[type[LoscarError]]] = {
    "loscar-server.service": {
        errors.ConfigError,
        errors.RunMismatchError,
        errors.AuthenticationError,
        errors.ServerLostError,  # The run continues on another server.
    },
    "loscar-worker@.service": {
        errors.ConfigError,
        errors.ModelMismatchError,
        errors.VersionMismatchError,
        errors.RunMismatchError,
        errors.UnknownTaskError,
        errors.DataMissingError,
        errors.AuthenticationError,
        errors.ProtocolError,
        errors.NonFiniteError,
        errors.SupersededError,  # Two processes would take the name from each other forever.
        errors.ReplicaDivergedError,
        errors.ModelChangedError,
    },
}
# Errors that a restart from a checkpoint may fix.
RECOVERABLE: set[type[LoscarError]] = {
    LoscarError,
    errors.ConnectError,
    errors.PortInUseError,
    errors.RejectedError,
    errors.SessionFailedError,
    errors.ResourceError,
}
# Errors that the unit's process never raises.
NOT_RAISED: dict[str, set[type[LoscarError]]] = {
    "loscar-server.service": FATAL["loscar-worker@.service"] | {errors.WorkerFailedError, errors.ModelUnavailableError},
    "loscar-worker@.service": {errors.WorkerFailedError, errors.ModelUnavailableError},
}
REQUESTED_EXIT_CODES = {errors.InterruptedRunError.exit_code, 128 + signal.SIGTERM}


def unit(name: str) -> ConfigParser:
    """Parse a unit file. The values of a repeated setting are joined by newlines."""

    class Joined(dict[str, object]):
        def __setitem__(self, key: str, value: object) -> None:
            if isinstance(value, list) and key in self:
                value = [*self[key], *value]  # type: ignore[misc]
            super().__setitem__(key, value)

    text = (UNITS / name).read_text(encoding="utf-8").replace("\\\n", " ")
    parser = ConfigParser(
        dict_type=Joined, strict=False, interpolation=None, delimiters=("=",), comment_prefixes=("#", ";")
    )
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string(text)
    return parser


def settings(file: Path) -> dict[str, str]:
    """Return the assignments in an environment file."""
    lines = [line for line in file.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)


def expanded(name: str, instance: str, environment: Mapping[str, str]) -> list[str]:
    """Expand ExecStart as systemd does: ${X} is one word and $X is split at spaces. Every X must be set."""
    words: list[str] = []
    for word in shlex.split(unit(name)["Service"]["ExecStart"].replace("%i", instance)):
        if re.fullmatch(r"\$\w+", word):
            words += environment[word[1:]].split()
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda match: environment[match[1]], word))
    return words


@pytest.mark.parametrize("name", NAMES)
def test_systemd_accepts_the_unit(name: str, tmp_path: Path) -> None:
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("no systemd-analyze on this machine")
    # Replace the path of the program, which need not be installed on this machine.
    path = tmp_path / name
    path.write_text((UNITS / name).read_text(encoding="utf-8").replace(PROGRAM, sys.executable), encoding="utf-8")
    result = subprocess.run(
        [analyze, "verify", "--man=no", str(path)], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout + result.stderr == ""


@pytest.mark.parametrize("name", NAMES)
def test_the_command_line_with_the_example_settings_is_accepted(name: str) -> None:
    environment = settings(UNITS / EXAMPLES[name])
    environment |= {"STATE_DIRECTORY": "/var/lib/loscar/x", "CREDENTIALS_DIRECTORY": "/run/credentials/x"}
    program, *words = expanded(name, "w0", environment)
    assert program == PROGRAM
    args = build_parser().parse_args(words)
    assert args.token_file == Path("/run/credentials/x/token")
    if words[0] == "server":
        options.read_run_config(args)
        options.read_server_limits(args)
        options.parse_seconds("--linger", args.linger)
        assert (args.resume, args.insecure, args.run_name) == (True, False, "example")
    else:
        assert (words[0], args.name, args.run_name) == ("join", "w0", "example")
        assert args.checkpoint is not None


@pytest.mark.parametrize("name", NAMES)
def test_runs_with_different_names_use_different_files(name: str) -> None:
    given = settings(UNITS / EXAMPLES[name]) | {"STATE_DIRECTORY": "/var/lib/loscar/x", "CREDENTIALS_DIRECTORY": "/run"}
    one, other = (
        {word for word in expanded(name, "w0", given | {"LOSCAR_RUN_NAME": run}) if word.startswith("/var/lib")}
        for run in ("first", "second")
    )
    assert one
    assert one.isdisjoint(other)


@pytest.mark.parametrize("name", NAMES)
def test_example_settings_match_the_unit_and_have_no_secrets(name: str) -> None:
    section = unit(name)["Service"]
    read = set(re.findall(r"\$\{?(\w+)", section["ExecStart"])) - {"STATE_DIRECTORY", "CREDENTIALS_DIRECTORY"}
    given = set(settings(UNITS / EXAMPLES[name]))
    assert read <= given
    assert given - read <= {"LOSCAR_DATA_DIR"}, "only variables that loscar reads itself may be unused"
    # The unit loads exactly the credentials that it uses.
    loaded = {line.partition(":")[0] for line in section["LoadCredential"].split("\n")}
    assert loaded == set(re.findall(r"\$\{CREDENTIALS_DIRECTORY\}/([\w.-]+)", section["ExecStart"]))


@pytest.mark.parametrize("name", NAMES)
def test_restart_policy_matches_the_exit_codes(name: str) -> None:
    section = unit(name)["Service"]
    assert section["Restart"] == "on-failure"
    prevented = {int(code) for code in section["RestartPreventExitStatus"].split()}
    assert prevented == {USAGE, *(cls.exit_code for cls in FATAL[name])}
    # A worker that lost its server has saved a checkpoint.
    recoverable = RECOVERABLE | ({errors.ServerLostError} - FATAL[name])
    assert not prevented & {cls.exit_code for cls in recoverable}
    # A new exit code must be added to one of the tables above.
    known = FATAL[name] | recoverable | NOT_RAISED[name] | {errors.InterruptedRunError}
    known |= {errors.IncompleteRunError, errors.LimitMissedError}  # Only `launch` and the load test raise these.
    assert {cls.exit_code for cls in all_errors()} == {cls.exit_code for cls in known}
    assert {int(code) for code in section["SuccessExitStatus"].split()} == REQUESTED_EXIT_CODES
    assert section["KillSignal"] == "SIGTERM"


def test_start_limit_stops_crash_loops_but_not_a_worker_waiting_for_its_server() -> None:
    worker = unit("loscar-worker@.service")
    window_s = options.parse_seconds("StartLimitIntervalSec", worker["Unit"]["StartLimitIntervalSec"])
    pause_s = options.parse_seconds("RestartSec", worker["Service"]["RestartSec"])
    burst = int(worker["Unit"]["StartLimitBurst"])
    connect_s = options.parse_seconds("--connect-timeout", re.findall(r"--connect-timeout (\S+)", "\n".join(
        worker["Service"].values()))[0])  # fmt: skip
    assert burst * pause_s < window_s < burst * (pause_s + connect_s)


def test_units_train_with_tls_and_survive_sigterm(tmp_path: Path, processes: Processes) -> None:
    """The test runs the units' command lines, with plain directories for credentials and state."""
    credentials = tmp_path / "credentials"
    make_certificates(credentials, ["127.0.0.1"])
    (credentials / "token").write_text("a long random text\n", encoding="utf-8")
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        listen = f"127.0.0.1:{probe.getsockname()[1]}"
    common = {"LOSCAR_RUN_NAME": "unit", "CREDENTIALS_DIRECTORY": str(credentials)}
    states = {}
    for role in ("server", "worker"):
        states[role] = tmp_path / role
        states[role].mkdir()

    def start(name: str, role: str, **environment: str) -> list[str]:
        return expanded(name, "w0", {**common, "STATE_DIRECTORY": str(states[role]), **environment})[1:]

    server = processes.loscar(
        *start("loscar-server.service", "server", LOSCAR_LISTEN=listen, LOSCAR_ARGS="--start-delay 0s --linger 0s")
    )
    worker = processes.loscar(
        *start(
            "loscar-worker@.service", "worker", LOSCAR_SERVERS=listen, LOSCAR_TASK="tiny_task:Tiny",
            LOSCAR_ARGS="--step-time 5ms --checkpoint-every 1s",
        ),
        cwd=HARNESS,
    )  # fmt: skip
    worker.wait_for_output("joined run")
    wait_until((states["worker"] / "unit.state").exists, "the worker saves a checkpoint")
    kill = getattr(signal, unit("loscar-worker@.service")["Service"]["KillSignal"])
    worker.signal(kill)
    assert worker.wait() == 0, worker.err
    server.wait_for_output("w0 left")
    restarted = processes.loscar(*worker.arguments[3:], cwd=HARNESS)
    restarted.wait_for_output("resumes from")
    # `systemctl restart` of the server.
    server.signal(getattr(signal, unit("loscar-server.service")["Service"]["KillSignal"]))
    assert server.wait() in REQUESTED_EXIT_CODES, server.err
    assert "paused run" in server.err
    server = processes.loscar(*server.arguments[3:])
    restarted.wait_for_output("connected again")
    assert "resuming run" in server.err
    flags = [listen, "--token-file", str(credentials / "token"), "--tls-ca", str(credentials / "ca.pem")]
    stop = processes.loscar("stop", *flags)
    assert stop.wait() == 0, stop.err
    assert restarted.wait() == 0, restarted.err
    assert server.wait() == 0, server.err
    assert (states["worker"] / "unit.safetensors").is_file()
    assert list((states["server"] / "checkpoints" / "unit").glob("*.safetensors"))
