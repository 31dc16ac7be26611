"""Starts real processes for tests, waits for conditions, and kills the processes when the test ends."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar
from urllib.request import Request, urlopen

import grpc
import psutil

from loscar_core.server.status import DepartureStatus, RunStatus
from loscar_core.system.private_files import read_owner_key
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.channel import STATUS_METHOD
from loscar_proto.rpc.owner_token import CHALLENGE_HEADER, HEALTH_CHECK_METHOD, sign_challenge
from tests.harness.paths import SCRIPTS
from tests.harness.processes.preloaded_cli import ForkedCommand

DEADLINE_S = 45.0
"""Default timeout. It is generous so that a loaded machine does not fail tests."""


def wait_until(condition: Callable[[], Any], what: str | Callable[[], str], deadline_s: float = DEADLINE_S) -> Any:
    """Poll `condition` until it returns a true value, and return that value.

    If `what` is a function, it describes the condition at the moment at which the wait expires.
    """
    end = time.monotonic() + deadline_s
    pause_s = 0.002
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise AssertionError(f"not within {deadline_s:g} s: {what() if callable(what) else what}")
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, 0.02)  # Most waits are short, and the long ones should not keep a core busy.


@cache
def _token_directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="loscar-tokens-")


def token_flags(token: str) -> tuple[str, str]:
    """Return the options that give a command this token, in a file that exists until the test process exits."""
    path = Path(_token_directory().name) / token.encode().hex()
    if not path.exists():  # A running command may be reading the file.
        path.write_text(token, encoding="utf-8")
    return "--token-file", str(path)


def free_port() -> int:
    """Return a port of 127.0.0.1 on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


def descendants(pid: int) -> list[psutil.Process]:
    """Return all descendants of a process as `psutil` objects, which are safe against pid reuse."""
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.NoSuchProcess:
        return []


def alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def kill_tree(popen: subprocess.Popen[Any] | ForkedCommand) -> None:
    """Kill a process and its descendants. Skip a process that has exited, because its pid may have been reused."""
    if popen.poll() is None:
        children = descendants(popen.pid)
        popen.kill()
        popen.wait()
        for child in children:
            with suppress(psutil.NoSuchProcess):  # A child may exit with its parent.
                child.kill()


class Process:
    """A started process whose output goes to files."""

    def __init__(self, arguments: Sequence[str], log: Path, cwd: Path | None, environment: dict[str, str]) -> None:
        self._out, self._err = log.with_suffix(".out"), log.with_suffix(".err")
        self.arguments = list(arguments)
        self.popen: subprocess.Popen[bytes] | ForkedCommand
        is_script = arguments[0] == sys.executable and arguments[1].endswith(".py")
        if arguments[1:3] == ["-m", "loscar_cli"] or (is_script and "FAST_START" in environment):
            self._out.touch()
            self._err.touch()
            self.popen = ForkedCommand(arguments[1:], self._out, self._err, cwd, environment)
            return
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self.popen = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=cwd,
                env=environment,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def out(self) -> str:
        return self._out.read_text(errors="replace")

    @property
    def err(self) -> str:
        return self._err.read_text(errors="replace")

    @property
    def plain_output(self) -> str:
        """Both streams without color codes, which Compose 1 also writes to a file."""
        return re.sub(r"\x1b\[[\d;]*m", "", self.out + self.err)

    def wait(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait for the process and return its exit code. Fail the test on timeout."""
        try:
            return self.popen.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(
                f"still running after {deadline_s:g} s: {self.arguments[1:]}\n{self.out}\n{self.err}"
            ) from None

    def signal(self, number: signal.Signals) -> None:
        self.popen.send_signal(number)

    def signal_group(self, number: signal.Signals) -> None:
        """Signal the command together with its script, as a terminal or the failure of a machine does."""
        os.killpg(self.pid, number)

    def wait_for_output(self, text: str, deadline_s: float = DEADLINE_S) -> None:
        """Wait until `text` appears in the standard output or standard error of the process."""

        def has_text() -> bool:
            if text in self.plain_output:
                return True
            assert self.popen.poll() is None, f"exited without printing {text!r}:\n{self.out}\n{self.err}"
            return False

        wait_until(has_text, lambda: f"{text!r} from {self.arguments[1:]}:\n{self.out}\n{self.err}", deadline_s)

    def wait_for_join_url(self, deadline_s: float = DEADLINE_S) -> str:
        """Wait until this `loscar launch` has invited other machines, and return the URL in the file that it names."""
        self.wait_for_output("Dashboard:", deadline_s)
        [arguments, *_] = re.findall(r"^ +loscar join (.*)$", self.out + self.err, re.MULTILINE)
        return Path(shlex.split(arguments)[0].removeprefix("@")).read_text(encoding="utf-8").strip()


class Server(Process):
    """A `loscar server` process. `address` is set once it is listening."""

    address = ""

    def wait_listening(self) -> None:
        def line() -> dict[str, Any] | None:
            assert self.popen.poll() is None, f"the server ended:\n{self.err}"
            return json.loads(self.out) if self.out.endswith("\n") else None

        announcement: dict[str, Any] = wait_until(line, "the server listens")
        self.address = announcement["listening"]
        self.run_id = announcement["run_id"]

    def end_run(self) -> None:
        """Send Ctrl+C twice, which ends the run for all workers and then stops the server."""
        self.signal(signal.SIGINT)
        self.wait_for_output("Ctrl+C again ends the run")
        self.signal(signal.SIGINT)


P = TypeVar("P", bound=Process)


class Processes:
    """Starts processes and keeps their log files in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[Process] = []
        directory.mkdir(parents=True, exist_ok=True)

    def start(self, *command: str, cwd: Path | None = None, **environment: str) -> Process:
        return self._start(Process, command, cwd, environment)

    def python(self, *arguments: str, cwd: Path | None = None, **environment: str) -> Process:
        return self._start(Process, [sys.executable, *arguments], cwd, environment)

    def loscar(self, *arguments: str, cwd: Path | None = None, **environment: str) -> Process:
        """Start `loscar` with the given arguments."""
        if arguments[:1] in (("join",), ("launch",)) and cwd in (None, SCRIPTS):
            # A worker writes the final model into its working directory, but its task must remain importable.
            cwd = self._directory
            environment.setdefault("PYTHONPATH", str(SCRIPTS))
        return self._start(Process, [sys.executable, "-m", "loscar_cli", *arguments], cwd, environment)

    def shell(self, text: str, cwd: Path | None = None, **environment: str) -> Process:
        """Run a shell command line, with this environment's `loscar` and `python` first on the path."""
        path = f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin"
        use_exec = re.match(r"loscar |python ", text)  # Replace the shell, so that signals reach the command.
        command = ["bash", "-c", f"exec {text}" if use_exec else text]
        return self._start(Process, command, cwd, {"PATH": path, **environment})

    def server(
        self,
        *flags: str,
        listen: str = "127.0.0.1:0",
        wait: bool = True,
        program: Sequence[str] = ("-m", "loscar_cli"),
    ) -> Server:
        """Start `loscar server`, by default on a free port. `program` gives the Python arguments that run the CLI."""
        arguments = ["server", "--listen", listen, "--json", *flags]
        server = self._start(Server, [sys.executable, *program, *arguments], None, {})
        if wait:
            server.wait_listening()
        return server

    def _start(self, cls: type[P], arguments: Sequence[str], cwd: Path | None, environment: dict[str, str]) -> P:
        env = {k: v for k, v in os.environ.items() if k not in ("LOSCAR_TOKEN", "LOSCAR_JOIN", "LOSCAR_DATA_DIR")}
        env.update(PYTHONUNBUFFERED="1", OMP_NUM_THREADS="1", **environment)
        if "PYTHONPATH" in environment:
            env["PYTHONPATH"] += os.pathsep + os.environ["PYTHONPATH"]
        process = cls(arguments, self._directory / f"{len(self._started)}", cwd, env)
        self._started.append(process)
        return process

    def kill_all(self) -> None:
        """Kill every started process and its descendants."""
        for process in self._started:
            kill_tree(process.popen)


def departures(server: Server, name: str, count: int = 1) -> list[DepartureStatus]:
    """Wait until worker `name` has left `count` times, and return its departures, oldest first."""

    def enough_departures() -> list[DepartureStatus] | None:
        found = [departure for departure in status_of(server.address).departures if departure.name == name]
        return found if len(found) >= count else None

    return wait_until(enough_departures, f"{name} has left {count} times")


def authenticate(channel: grpc.Channel) -> list[tuple[str, str]]:
    """Return the metadata with which this account calls its own server, if that has no other token."""
    _, health_check = channel.unary_unary(HEALTH_CHECK_METHOD).with_call(b"", timeout=DEADLINE_S)
    challenge = dict(health_check.trailing_metadata()).get(CHALLENGE_HEADER)
    return [("authorization", f"Bearer {sign_challenge(read_owner_key() or b'', challenge)}")] if challenge else []


def read_dashboard(link: str) -> dict[str, Any]:
    """Return the state that a dashboard shows, given its link with the token."""
    url, _, token = link.strip().partition("#token=")
    with urlopen(
        Request(f"{url}state.json", headers={"Authorization": f"Bearer {token}"}), timeout=DEADLINE_S
    ) as reply:
        state: dict[str, Any] = json.load(reply)
    return state


def status_of(address: str) -> RunStatus:
    """Fetch the run's status over a blocking channel, as `loscar status` does."""
    with grpc.insecure_channel(address) as channel:
        call = channel.unary_unary(STATUS_METHOD, pb.StatusRequest.SerializeToString, pb.StatusReply.FromString)
        return from_json(call(pb.StatusRequest(), timeout=DEADLINE_S, metadata=authenticate(channel)).json)
