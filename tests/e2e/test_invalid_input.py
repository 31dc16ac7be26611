"""Tests that invalid input fails with one line for the cause, one for the hint, and a documented exit code."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path

import psutil
import pytest

import loscar
from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.reader import RUN_DIR_HINT
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import ConfigError, all_errors
from loscar_core.worker import state_machine as worker_engine
from loscar_lab import train_task
from loscar_lab.tasks import load_task
from loscar_proto.rpc.errors import UNTRUSTED_HINT
from tests.harness.networks.certificates import make_certificates
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, status_of, token_flags

UNUSED_ADDRESS = "127.0.0.1:1"
"""An address without a server. The commands should fail before they connect to it."""

RunFailing = Callable[..., str]
SPECIFIC_HINTS = {
    RUN_DIR_HINT,
    UNTRUSTED_HINT,
    "connect to a name that is in the certificate of the server, or of the proxy that terminates TLS",
    "check the port: a proxy usually serves TLS on port 443",
    "give an address of this machine, or 0.0.0.0 for all interfaces",
    "choose another directory for the run's files",
}
"""Hints that differ from the default hint of their error class."""


@pytest.fixture(autouse=True)
def _restore_process_state(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restore the signal handlers, working directory and environment, because the commands run in this process."""
    monkeypatch.chdir(SCRIPTS)
    for name in ("LOSCAR_TOKEN", "LOSCAR_JOIN", "LOSCAR_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def run_failing(capsys: pytest.CaptureFixture[str]) -> RunFailing:
    """Return a function that runs a command, checks its exit code and hint, and returns the cause."""

    def run(code: int, *arguments: object) -> str:
        children = psutil.Process().children()
        assert main([str(a) for a in arguments]) == code
        captured = capsys.readouterr()
        assert captured.out == ""
        cause, hint = captured.err.splitlines()
        assert cause.startswith("loscar: ")
        hints = {e.hint for e in all_errors() if e.exit_code == code} | SPECIFIC_HINTS
        if code == ConfigError.exit_code:
            hints.add(f"correct this setting; `loscar {arguments[0]} --help-all` describes the options")
        assert hint.removeprefix("  ") in hints
        assert psutil.Process().children() == children
        return cause.removeprefix("loscar: ")

    return run


# --- Values ---


@pytest.mark.parametrize("command", ["run --json", "server --json", "simulate --json"])
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--density 0", "--density must be in (0, 1], got 0"),
        ("--density -1", "--density must be in (0, 1], got -1"),
        ("--density 3", "--density must be in (0, 1], got 3"),
        ("--density nan", "--density must be a finite number, got 'nan'"),
        ("--density much", "--density must be a number, got 'much'"),
        (
            "--wire-dtype float8",
            "--wire-dtype must be one of float32, bfloat16, int8, int4, int2, got 'float8'",
        ),
        ("--selection topk --method dppf", "--selection topk is not for method dppf"),
        ("--selection sweep", "--selection must be one of topk, range, random, all, got 'sweep'"),
        ("--merge blend", "--merge must be one of delay-corrected, overwrite, got 'blend'"),
        ("--method dpf", "method must be one of loscar, paper, dppf, mixvr"),
        ("--method dppf:alpha=2", "method dppf: alpha must be in (0, 1], got 2"),
        ("--method dppf --merge overwrite", "--merge is a setting of --method loscar"),
        ("--method local-sgd --overlap-steps 2", "--overlap-steps 2 is not local-sgd, which has 0"),
        ("--method mixvr:budget=1", "both must be at least 1"),
        ("--final-round sparse", "--final-round must be one of dense, none, got 'sparse'"),
        ("--local-steps 0 --overlap-steps 0", "would average without ever training"),
        ("--local-steps many", "--local-steps must be a number of steps or auto, got 'many'"),
        ("--overlap-steps 1.5", "--overlap-steps must be a number of steps or auto, got '1.5'"),
        ("--duration 10w", "--duration must be a duration such as 15ms (units: us, ms, s, m, h or d), got '10w'"),
        ("--duration=-5s", "--duration must be at least 0, got '-5s'"),
        ("--duration 0s", "--duration must be greater than 0, got '0s'"),
        ("--duration 999999h", "--duration must be at most 30 years, got '999999h'"),
        ("--sync-interval 0ms", "--sync-interval must be greater than 0, got '0ms'"),
        ("--rounds 0", "--rounds must be at least 1, got '0'"),
        ("--rounds 1e30", "--rounds must be at most 9223372036854775807, got '1e30'"),
        ("--rounds inf", "--rounds must be an integer, got 'inf'"),
        ("--max-steps 1.5", "--max-steps must be an integer, got '1.5'"),
        ("--seed -1", "--seed must be at least 0, got '-1'"),
    ],
)
def test_invalid_run_option_is_rejected(run_failing: RunFailing, command: str, options: str, message: str) -> None:
    assert message in run_failing(3, *command.split(), *options.split())


BASE_ARGUMENTS = {
    "run": ["--task", "tiny_task:Tiny"],
    "simulate": ["--task", "tiny_task:Tiny"],
    "compare": ["--task", "tiny_task:Tiny"],
    "server": [],
    "launch": [],
    "join": ["--task", "tiny_task:Tiny", UNUSED_ADDRESS],
    "loadtest": [],
    "invite": [],
}


@pytest.mark.parametrize("command", BASE_ARGUMENTS)
def test_every_duration_and_size_option_uses_the_common_parser(run_failing: RunFailing, command: str) -> None:
    """The test passes a word, because a number without a unit is valid."""
    (commands,) = (a.choices for a in build_parser()._actions if isinstance(a, argparse._SubParsersAction))
    assert set(BASE_ARGUMENTS) == {n for n, sub in commands.items() if any(a.metavar == "TIME" for a in sub._actions)}
    for action in commands[command]._actions:
        if action.metavar in ("TIME", "BYTES"):
            [option] = action.option_strings
            kind = (
                "a duration such as 15ms (units: us, ms, s, m, h or d)"
                if action.metavar == "TIME"
                else "a number of bytes such as 20GB"
            )
            assert f"{option} must be {kind}, got 'soon'" in run_failing(
                3, command, *BASE_ARGUMENTS[command], option, "soon", *(["--", "true"] if command == "launch" else [])
            )


@pytest.mark.parametrize("command", ["run --json", "simulate --json"])
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--workers 0", "--workers must be at least 1, got '0'"),
        ("--link sloth", "link: unknown item 'sloth': use one of none, lan, wan"),
        ("--link rtt=200", "link: a delay must be 0 s to 60 s, got 100 s (a bare number is seconds)"),
        ("--link wan;lan;none", "link: 3 specs given for 4 workers"),
        ("--slowdown 1,2,3", "--slowdown must be one value, or one for each of the 4 workers, got '1,2,3'"),
        ("--slowdown 1,1,1,x", "--slowdown must be a number, got 'x'"),
        ("--slowdown 0.5", "--slowdown must be at least 1, got '0.5'"),
        ("--slowdown nan", "--slowdown must be a finite number, got 'nan'"),
        ("--step-time fast", "--step-time must be a duration such as 15ms (units: us, ms, s, m, h or d), got 'fast'"),
        ("--batch-size 0", "--batch-size must be at least 1, got '0'"),
        ("--lr nan", "--lr must be a finite number, got 'nan'"),
        ("--device cpu,cpu", "--device must be one value, or one for each of the 4 workers, got 'cpu,cpu'"),
    ],
)
def test_invalid_emulation_option_is_rejected(
    run_failing: RunFailing, command: str, options: str, message: str
) -> None:
    assert message in run_failing(3, *command.split(), *options.split())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--listen here", "--listen 'here': expected HOST:PORT with a port up to 65535"),
        ("--listen 127.0.0.1:99999", "--listen '127.0.0.1:99999': expected HOST:PORT"),
        ("--listen ::1:50051", "put an IPv6 host in brackets: [::1]:50051"),
        (
            "--listen 0.0.0.0:0 --token-file DIR/file",
            "0.0.0.0 can be reached from outside: give --tls-cert and --tls-key",
        ),
        ("--listen 0.0.0.0:0 --checkpoint-dir DIR/file", "DIR/file/join-urls.pem: File exists"),
        ("--advertise a:b", "--advertise 'a:b': expected HOST:PORT"),
        ("--advertise a --token-file DIR/file", "--advertise is for join URLs, which other security options disable"),
        ("--resume", "--resume needs --checkpoint-dir"),
        ("--checkpoint-dir DIR/file", "checkpoints in DIR/file cannot be written: File exists"),
        ("--checkpoint-dir DIR --checkpoint-every 0s", "--checkpoint-every must be greater than 0, got '0s'"),
        ("--event-log DIR", "--event-log DIR cannot be written: Is a directory"),
        ("--min-workers 0", "--min-workers must be at least 1, got '0'"),
        ("--worker-timeout 0s", "--worker-timeout must be greater than 0, got '0s'"),
        ("--divergence-factor 1", "divergence factor must be in (1, ∞), got 1.0"),
        ("--divergence-factor large", "divergence factor must be a number above 1 or 'off', got 'large'"),
        ("--run-name=", "--run-name is empty: give a value or omit the option"),
        ("--token-file DIR/accented", "the token must be printable ASCII"),
        ("--tls-cert DIR/file", "--tls-cert and --tls-key must be given together"),
        ("--tls-cert DIR/file --tls-key DIR/nothing", "--tls-key DIR/nothing: No such file"),
        ("--tls-cert DIR/file --tls-key DIR/file", "are not a matching, unencrypted PEM pair"),
    ],
)
def test_invalid_server_option_is_rejected(run_failing: RunFailing, tmp_path: Path, options: str, message: str) -> None:
    (tmp_path / "file").write_text("no certificate")
    (tmp_path / "accented").write_text("é", encoding="utf-8")
    arguments = ["--listen", "127.0.0.1:0", *options.replace("DIR", str(tmp_path)).split()]
    assert message.replace("DIR", str(tmp_path)) in run_failing(3, "server", "--json", *arguments)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--slot 1e20", "--slot must be at most 4294967295, got '1e20'"),
        ("--slowdown nan", "--slowdown must be a finite number, got 'nan'"),
        ("--slowdown 0", "--slowdown must be at least 1, got '0'"),
        ("--batch-size 0", "--batch-size must be at least 1, got '0'"),
        ("--threads 1e9", "--threads must be at most 4096, got '1e9'"),
        ("--seed 1e30", "--seed must be at most"),
        (
            "--connect-timeout soon",
            "--connect-timeout must be a duration such as 15ms (units: us, ms, s, m, h or d), got 'soon'",
        ),
        ("--name=", "--name is empty: give a value or omit the option"),
        ("--run-name=", "--run-name is empty: give a value or omit the option"),
        ("--token-file DIR/accented", "the token must be printable ASCII"),
        ("--save-model DIR", "--save-model DIR cannot be written: it is a directory"),
        ("--tls-ca DIR/no", "--tls-ca DIR/no: No such file"),
        ("--tls-ca DIR/file", "--tls-ca DIR/file contains no PEM certificate"),
    ],
)
def test_invalid_worker_option_is_rejected(run_failing: RunFailing, tmp_path: Path, options: str, message: str) -> None:
    (tmp_path / "file").write_text("no certificate, no state")
    (tmp_path / "accented").write_text("é", encoding="utf-8")
    arguments = [UNUSED_ADDRESS, "--task", "tiny_task:Tiny", *options.replace("DIR", str(tmp_path)).split()]
    assert message.replace("DIR", str(tmp_path)) in run_failing(3, "join", *arguments)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--partition by-size", "partition must be iid, by-label or dirichlet:ALPHA (finite, above 0), got 'by-size'"),
        (
            "--partition dirichlet:-1",
            "partition must be iid, by-label or dirichlet:ALPHA (finite, above 0), got 'dirichlet:-1'",
        ),
        ("--partition by-label", "--partition by-label needs --num-partitions"),
        ("--lr -1", "the learning rate must be positive and finite, got -1.0"),
        ("--device meta", "--device meta: "),
        ("--device abacus", "--device abacus: "),
    ],
)
def test_task_script_rejects_an_invalid_argument_before_joining(options: str, message: str) -> None:
    with pytest.raises(loscar.ConfigError, match=re.escape(message)):
        train_task.main(["--task", "tiny_task:Tiny", *options.split()])


@pytest.mark.parametrize(
    ("address", "message"),
    [("here", "server 'here': expected HOST:PORT"), ("127.0.0.1:1;", "server '': expected HOST:PORT"), ("", "empty")],
)
def test_invalid_server_address_is_rejected(run_failing: RunFailing, address: str, message: str) -> None:
    assert message in run_failing(3, "join", address, "--task", "tiny_task:Tiny")


@pytest.mark.parametrize(
    "command",
    ["simulate --json", "doctor --json", "run --json", "compare --json"],
)
@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("digit", "did you mean digits?"),
        ("nothing.here:factory", "cannot be imported: ModuleNotFoundError: No module named 'nothing'"),
        ("tiny_task:nothing", "cannot be imported: AttributeError: module 'tiny_task' has no attribute 'nothing'"),
        ("tiny_task:broken", "its factory failed: OSError: the factory's own trouble"),
        ("tiny_task:Tiny.hidden", "Tiny.hidden is not callable"),
        ("builtins:list", "its factory returned list, not a loscar_lab.tasks.Task"),
        (":factory", "is not of the form package.module:factory"),
        ("./tiny_task:Tiny", "is not of the form package.module:factory"),
    ],
)
def test_unloadable_task_is_rejected(
    run_failing: RunFailing, capsys: pytest.CaptureFixture[str], command: str, task: str, message: str
) -> None:
    """Commands that launch a run fail before they start a process or write a file."""
    before = list(SCRIPTS.glob("runs/*"))
    if command.startswith("doctor"):  # This command prints its findings to standard output.
        assert main([*command.split(), "--task", task]) == 8
        assert message in capsys.readouterr().out
    else:
        assert message in run_failing(8, *command.split(), "--task", task)
    assert list(SCRIPTS.glob("runs/*")) == before


@pytest.mark.parametrize(
    ("task", "message"),
    [
        ("a9a", "DIR/a9a is missing; put it there from https://"),
        ("cifar10", "DIR/cifar-10-batches-bin is missing; put it there from https://"),
    ],
)
def test_missing_dataset_error_says_where_to_put_it(
    run_failing: RunFailing, tmp_path: Path, task: str, message: str
) -> None:
    assert message.replace("DIR", str(tmp_path)) in run_failing(
        9, "simulate", "--json", "--task", task, "--data-dir", tmp_path
    )


def test_unusable_run_directory_is_rejected(
    run_failing: RunFailing, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").touch()
    assert "file cannot be written: File exists" in run_failing(3, "run", "--json", "--output", tmp_path / "file")
    assert "x cannot be written: Not a directory" in run_failing(
        3, "run", "--json", "--output", tmp_path / "file" / "x"
    )
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "config.toml").touch()
    assert "run already contains config.toml: choose another directory" in run_failing(
        3, "run", "--json", "--output", tmp_path / "run"
    )
    monkeypatch.chdir(tmp_path)
    first, second = RunDirectory(None), RunDirectory(None)
    assert first.path != second.path
    shutil.rmtree("runs")
    Path("runs").touch()
    assert "--output runs cannot be written: " in run_failing(3, "run", "--json")


def test_evaluate_rejects_a_missing_or_invalid_model(run_failing: RunFailing, tmp_path: Path) -> None:
    nowhere, other = tmp_path / "nowhere", tmp_path / "other"
    other.write_text("no model")
    assert run_failing(9, "evaluate", "--json", nowhere) == f"there is no model at {nowhere}"
    assert "is not a run directory: it has no config.toml" in run_failing(9, "evaluate", "--json", tmp_path)
    assert "is not a saved model" in run_failing(3, "evaluate", "--json", other, "--task", "tiny_task:Tiny")


def test_invalid_options_of_other_commands_are_rejected(run_failing: RunFailing, tmp_path: Path) -> None:
    assert "port 0 cannot be connected to" in run_failing(3, "link", "--to", "127.0.0.1:0")
    assert "unknown item 'sloth'" in run_failing(3, "link", "sloth", "--to", UNUSED_ADDRESS)
    assert "server 'x': expected HOST:PORT" in run_failing(3, "status", "--json", "x")
    assert not list(tmp_path.iterdir())
    tiny = ["simulate", "--json", "--task", "tiny_task:Tiny"]
    assert "churn must be in [0, 1], got 2" in run_failing(3, *tiny, "--churn", "2")


@pytest.mark.parametrize(
    ("package", "command", "extra"),
    [
        ("torch", "simulate", "worker"),
        ("prometheus-client", "server --metrics 127.0.0.1:0", "metrics"),
        ("tensorboard", "run --report-to tensorboard", "tensorboard"),
        ("wandb", "run --report-to wandb", "wandb"),
    ],
)
def test_missing_package_error_names_the_extra_to_install(
    package: str, command: str, extra: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:  # fmt: skip
    distribution = metadata.distribution
    monkeypatch.setattr(metadata, "distribution", lambda name: distribution("nothing" if name == package else name))
    monkeypatch.chdir(tmp_path)
    (tmp_path / package).mkdir()  # A directory with the package's name must not count as the package.
    assert main(command.split()) == 3
    needs, hint = capsys.readouterr().err.splitlines()
    assert needs.endswith(f" needs {package}")
    assert hint == f"  in your clone of LOSCAR, run: pip install '.[{extra}]'"


# --- Ports and servers ---


def test_port_in_use_is_reported(run_failing: RunFailing) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        assert run_failing(10, "server", "--json", "--listen", address) == (
            f"cannot listen on {address}: Address already in use"
        )
        assert f"{address}: Address already in use" in run_failing(
            10, "link", "--to", UNUSED_ADDRESS, "--listen", address
        )
    assert "Cannot assign requested address" in run_failing(10, "server", "--insecure", "--listen", "192.0.2.1:5000")


def worker(server: Server, *options: str) -> list[str]:
    return ["join", server.address, "--task", "tiny_task:Tiny", "--connect-timeout", "20s", *options]


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--task digit", 8, "did you mean digits?"),
        ("--task a9a --data-dir nowhere", 9, "nowhere/a9a is missing; put it there from https://"),
        ("--num-partitions 4 --slot 4", 3, "there is no slot 4 of 4 workers"),
        ("--local-steps 0 --overlap-steps 0", 3, "would average without ever training"),
    ],
)
def test_error_in_the_task_script_ends_join(processes: Processes, options: str, code: int, message: str) -> None:
    join = processes.loscar(*worker(processes.server("--min-workers", "1"), *options.split()))
    assert join.wait() == code
    assert message in join.err
    assert "Traceback" not in join.err


def test_mismatched_worker_is_rejected(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    server = processes.server("--min-workers", "1", "--max-workers", "100")

    def rejection(code: int, task: str = "tiny_task:Tiny", **arguments: object) -> str:
        with pytest.raises(loscar.LoscarError) as raised:
            loscar.join(server.address, load_task(task).make_model(0), **arguments)
        assert raised.value.exit_code == code
        return str(raised.value)

    with loscar.join(server.address, load_task("tiny_task:Tiny").make_model(0), name="first"):
        assert rejection(5, task="tiny_task:Other") == (
            "wrong model: the run's parameters have 0.weight float32[16x12] "
            "where this worker's have 0.weight float32[17x12]"
        )
        other = "00112233445566778899aabbccddeeff"
        assert (
            rejection(7, run_name=other)
            == f"this server holds run {server.run_id}, not the worker's (--run-name {other})"
        )
        assert rejection(3, slot=5000) == "--slot 5000 is outside 0..99"
        assert "a worker's name must be 1 to 200 printable" in rejection(3, name="x" * 201)
        with monkeypatch.context() as patch:
            patch.setattr(worker_engine, "PROTOCOL_VERSION", 99)
            assert rejection(6) == f"the worker speaks protocol 99, this server {PROTOCOL_VERSION}"
        reply = status_of(server.address)
        assert reply.phase == "running"
        assert [m.name for m in reply.members] == ["first"]
        counts = {"ModelMismatchError": 1, "RunMismatchError": 1, "ConfigError": 2, "VersionMismatchError": 1}
        assert dict(reply.rejection_counts) == counts


def test_wrong_token_is_rejected(run_failing: RunFailing, processes: Processes) -> None:
    server = processes.server(*token_flags("right"))
    assert "this run requires a token" in run_failing(11, *worker(server))
    assert "wrong token" in run_failing(11, *worker(server, *token_flags("left")))
    assert server.popen.poll() is None


def test_mismatched_certificates_are_rejected(run_failing: RunFailing, processes: Processes, tmp_path: Path) -> None:
    """The worker does not retry, and does not report the server as unreachable."""
    mine, other = tmp_path / "mine", tmp_path / "other"
    make_certificates(mine, ["localhost"])
    make_certificates(other, ["localhost"])
    flags = ["--tls-cert", str(mine / "server.pem"), "--tls-key", str(mine / "server-key.pem")]
    secure, plain = processes.server(*flags, wait=False), processes.server()
    secure.wait_listening()
    elsewhere = secure.address.replace("127.0.0.1", "localhost")
    untrusted = run_failing(11, "join", elsewhere, "--task", "tiny_task:Tiny", "--tls-ca", str(other / "ca.pem"))
    assert untrusted.startswith(
        "the server's certificate is not trusted by --tls-ca or the join URL (CERTIFICATE_VERIFY"
    )
    renamed = run_failing(11, *worker(secure, "--tls-ca", str(mine / "ca.pem")))
    assert renamed.startswith("the server's certificate is for another name or address (Hostname")
    unsecured = run_failing(11, *worker(plain, "--tls-ca", str(mine / "ca.pem")))
    assert unsecured.startswith("the server does not speak TLS: omit --tls-ca, or")
    swapped = ["--tls-cert", mine / "server.pem", "--tls-key", other / "server-key.pem"]
    assert "are not a matching, unencrypted PEM pair" in run_failing(3, "server", "--listen", "127.0.0.1:0", *swapped)


# --- Standard output ---


@pytest.mark.slow
def test_unwritable_standard_output_gives_no_traceback(processes: Processes) -> None:
    """Standard output is closed from the start, is full, or is closed by its reader."""
    server = processes.server()
    command = [sys.executable, "-m", "loscar_cli", "status", server.address]

    def status(redirection: str, *options: str) -> tuple[int, str]:
        shell = ["sh", "-c", f'exec "$@" {redirection}', "sh", *command, *options]
        result = subprocess.run(shell, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=DEADLINE_S)
        return result.returncode, result.stderr

    assert status(">&-") == (0, "")
    full = "loscar: No space left on device\n  check the free space, the permissions and the limits (ulimit -a) of this"
    assert status(">/dev/full") == (21, f"{full} machine\n")
    assert status(">/dev/full", "--json") == (21, f"{full} machine\n")
    reader, writer = os.pipe()
    os.close(reader)
    for options in ([], ["--json"], ["--watch"]):
        result = subprocess.run([*command, *options], stdout=writer, stderr=subprocess.PIPE, timeout=DEADLINE_S)
        assert (result.returncode, result.stderr) == (141, b"")
    os.close(writer)


def test_target_loss_must_be_finite(run_failing: RunFailing) -> None:
    assert "--target-loss must be a finite number" in run_failing(3, "simulate", "--target-loss", "nan")


def test_target_loss_needs_evaluations(run_failing: RunFailing) -> None:
    assert "--eval-every 0 disables them" in run_failing(3, "simulate", "--target-loss", "1", "--eval-every", "0")
