"""Tests that common mistakes fail promptly with a specific exit code, a cause and a hint."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from torch import nn

import loscar
from loscar_cli.main import main
from loscar_cli.run_dir import writer as run_writer
from loscar_cli.run_dir.reader import RUN_DIR_HINT
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import (
    AuthenticationError,
    ConfigError,
    ConnectError,
    PortInUseError,
    ResourceError,
)
from loscar_core.server.status import RunStatus
from loscar_proto.rpc.address import check_port_free, parse_address
from loscar_proto.rpc.errors import from_status
from tests.harness.networks.certificates import make_certificates
from tests.harness.processes.commands import DEADLINE_S, Process, Processes, descendants

TINY = ["--task", "tests.harness.scripts.tiny_task:Tiny"]


def error_cause(process: Process, code: int) -> str:
    """Check that the process failed with `code`, a cause and a hint, and return the cause."""
    assert process.wait() == code, process.err
    assert "Traceback" not in process.err
    cause, hint = process.err.strip().splitlines()[-2:]
    assert cause.startswith("loscar: ")
    assert hint.startswith("  ")
    return cause.removeprefix("loscar: ")


# --- Addresses ---


@pytest.fixture
def busy_address() -> Iterator[str]:
    """Yield an address on which another socket is listening."""
    with socket.create_server(("127.0.0.1", 0)) as holder:
        yield f"127.0.0.1:{holder.getsockname()[1]}"


def test_help_works_without_unicode(processes: Processes) -> None:
    """A command must not fail because the terminal's encoding lacks a character, such as a dash."""
    for encoding in ("latin-1", "ascii"):
        process = processes.shell("loscar server --help", PYTHONIOENCODING=encoding)
        assert process.wait() == 0, process.err
        assert "--advertise HOST[:PORT][,...]" in process.out


def test_closed_port_is_reported(processes: Processes) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
        message = error_cause(processes.loscar("status", address), 4)
    assert message == f"{address}: nothing listens there (Connection refused)"


def test_port_of_another_program_is_reported(processes: Processes, tmp_path: Path) -> None:
    page = processes.python("-m", "http.server", "0", "--bind", "127.0.0.1", cwd=tmp_path)
    page.wait_for_output("Serving HTTP on")
    address = "127.0.0.1:" + page.out.partition("port ")[2].split()[0]
    for command in ("status", "doctor"):
        process = processes.loscar(command, address)
        assert process.wait() == 4
        assert f"{address}: the program on this port does not speak gRPC: is it another program's port?" in (
            process.out + process.err
        )


@pytest.mark.parametrize(
    ("details", "message"),
    [
        (
            "errors resolving no.invalid:1: [field:hostname lookup error:address lookup failed for no.invalid:1: "
            "Domain name not found]",
            "no.invalid:1: the host name cannot be resolved (Domain name not found)",
        ),
        (
            "failed to connect to all addresses; last error: UNKNOWN: ipv6:%5B::1%5D:5: Failed to connect to remote "
            "host: Connection refused",
            "[::1]:5: nothing listens there (Connection refused)",
        ),
        ("Deadline Exceeded", "no reply in time: a firewall may block the port, or it is another program's port"),
        (
            "failed to connect to all addresses; last error: UNAVAILABLE: ipv4:127.0.0.1:5: recvmsg:Connection reset "
            "by peer (104)",
            "127.0.0.1:5: the server closed the connection; it may require TLS (Connection reset)",
        ),
        ("Socket closed", "Socket closed"),
        ("anything else", "anything else"),
    ],
)
def test_grpc_errors_are_explained(details: str, message: str) -> None:
    error = from_status(grpc.StatusCode.UNAVAILABLE, details)
    assert isinstance(error, ConnectError)
    assert str(error).startswith(message)


def test_url_is_rejected_as_an_address() -> None:
    with pytest.raises(ConfigError, match=r"expected HOST:PORT without http://\n"):
        parse_address("http://server:50051", "server")


def test_certificate_that_is_not_yet_valid_suggests_checking_the_clock(processes: Processes, tmp_path: Path) -> None:
    """Either the issuer's clock is days ahead, or this machine's clock is behind."""
    make_certificates(tmp_path, ["127.0.0.1"], starts_in_days=2)
    pair = ["--tls-cert", str(tmp_path / "server.pem"), "--tls-key", str(tmp_path / "server-key.pem")]
    server = processes.server(*pair)
    status = processes.loscar("status", server.address, "--tls-ca", str(tmp_path / "ca.pem"))
    message = error_cause(status, 11)
    assert message.startswith("the server's certificate is not valid yet: is this machine's clock right? ("), message
    with pytest.raises(AuthenticationError, match="is this machine's clock right"):
        loscar.join(
            server.address,
            nn.Linear(2, 2),
            network=loscar.NetworkOptions(tls_ca=str(tmp_path / "ca.pem"), connect_timeout_s=20.0),
        )


# --- Ports ---


@pytest.mark.parametrize("option", ["--metrics", "--dashboard"])
def test_port_in_use_has_the_same_exit_code_for_every_option(
    option: str, busy_address: str, processes: Processes
) -> None:
    server = processes.server(option, busy_address, wait=False)
    assert error_cause(server, 10) == f"{option}: cannot listen on {busy_address}: Address already in use"
    assert "--listen" not in PortInUseError.hint, "the hint must apply to every option"


def test_run_exits_with_the_code_of_its_failed_server(busy_address: str, processes: Processes, tmp_path: Path) -> None:
    run = processes.loscar("run", *TINY, "--dashboard", busy_address, "--output", str(tmp_path / "out"))
    assert error_cause(run, 10).startswith(f"the server did not start: --dashboard: cannot listen on {busy_address}: ")


def test_unavailable_addresses_have_specific_hints(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(PortInUseError) as error:
        check_port_free("192.0.2.1", 5000)
    assert "address of this machine" in error.value.hint

    def deny(*_: Any) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(socket.socket, "bind", deny)
    with pytest.raises(PortInUseError) as denied:
        check_port_free("127.0.0.1", 80)
    assert "below 1024" in denied.value.hint
    assert PortInUseError.hint not in (error.value.hint, denied.value.hint), "the class's default hint must not change"


# --- Files ---


@pytest.mark.parametrize("command", ["evaluate", "report"])
def test_invalid_run_directory_is_reported(command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for path in (tmp_path, tmp_path / "nowhere"):
        assert main([command, str(path)]) == 9
        cause, hint = capsys.readouterr().err.splitlines()
        assert str(path) in cause
        assert hint == f"  {RUN_DIR_HINT}"


def test_full_disk_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = RunDirectory(tmp_path / "out")

    def full(_: object) -> str:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(run_writer, "to_json", full)
    with pytest.raises(ResourceError, match=r"out/metrics\.jsonl cannot be written: No space left on device"):
        directory.append_metrics(RunStatus())


# --- Ctrl+C -------------------------------------------------------------------------------------------------

LOADING = """
import _signal, sys
class Interrupting:
    def find_spec(self, name, path=None, target=None):
        if name == "loscar_cli.main":
            BEFORE
sys.meta_path.insert(0, Interrupting())
from loscar_cli.entry import main
sys.exit(main())
"""


def run_version(before: str) -> subprocess.CompletedProcess[str]:
    """Run `loscar --version`, and execute the statement `before` while the CLI is being imported."""
    code = LOADING.replace("BEFORE", before)
    return subprocess.run(
        [sys.executable, "-c", code, "--version"], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


def test_ctrl_c_while_loading_exits_silently() -> None:
    result = run_version("_signal.raise_signal(_signal.SIGINT)")
    assert (result.returncode, result.stdout, result.stderr) == (-signal.SIGINT, "", "")


def test_sigint_handler_is_restored_after_loading() -> None:
    after = "; import atexit; atexit.register(lambda: print(_signal.getsignal(_signal.SIGINT)))"
    result = run_version("pass" + after)
    assert result.returncode == 0
    assert "default_int_handler" in result.stdout
    with_nohup = subprocess.run(
        ["sh", "-c", "trap '' INT; exec \"$0\" \"$@\"", sys.executable, "-m", "loscar_cli", "--version"],
        capture_output=True, text=True, timeout=DEADLINE_S, check=True,
    )  # fmt: skip
    assert with_nohup.stdout.startswith("loscar ")


IMPORTING = """
import signal, sys
class Dying:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)
class Interrupting:
    def find_spec(self, name, path=None, target=None):
        if name == "MODULE":
            sys.meta_path.remove(self)
            print("MODULE", flush=True)
            Dying()
sys.meta_path.insert(0, Interrupting())
from loscar_cli.entry import main
sys.exit(main())
"""
"""Script that raises SIGINT while MODULE is imported, in a destructor, where Python ignores exceptions."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "command"),
    [
        ("loscar_cli.netem.proxy", "run"),
        ("uvloop", "run"),
        ("torch", "run --task tests.harness.scripts.tiny_task:Tiny"),
        ("torch", "simulate --task tests.harness.scripts.tiny_task:Tiny"),
        ("uvloop", "server --listen 127.0.0.1:0"),
        ("grpc", "join --task digits 127.0.0.1:1 --connect-timeout 1s"),
    ],
)
def test_ctrl_c_during_a_lazy_import_is_not_lost(
    module: str, command: str, processes: Processes, tmp_path: Path
) -> None:
    process = processes.python("-c", IMPORTING.replace("MODULE", module), *command.split(), cwd=tmp_path)
    assert process.wait() == 130, process.err
    assert (process.out.split(), process.err) == ([module], "")
    assert not descendants(process.pid)
    assert not any(tmp_path.glob("runs/*/logs/*"))
