"""One connection of the system's OpenSSH client, which carries calls to the agent, rsync, and tunnels to the server.

The user's configuration applies, and no option here concerns host keys. Everything secret travels through the agent's
standard input.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import tempfile
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import resources
from pathlib import Path
from typing import IO, Any, get_args

import msgspec

from loscar_cli.hosts.config import HostConfig
from loscar_cli.hosts.remote.messages import REPLY_PREFIX, Ping, Reply, Request, decode, encode
from loscar_cli.hosts.remote.workspace import FULL_DISK_HINT, LEASE_S, HostError, is_full_disk
from loscar_cli.launch.local_server import find_free_port
from loscar_proto.rpc.join_url import JoinUrl

OPTIONS = (
    "-T",
    "-oBatchMode=yes",  # Several hosts cannot share the terminal for their prompts.
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",  # The user's interactive session may hold these ports already.
    "-oServerAliveInterval=10",
    "-oServerAliveCountMax=3",
)
CONNECT_TIMEOUT_S = 20
KEEPALIVE_INTERVAL_S = 10.0
EXIT_TIMEOUT_S = 2.0
MAX_REPLY_BYTES = 1 << 30

AGENT_MODULES = (
    *(f"loscar_core.project.{name}" for name in ("trainings", "used_files")),
    "loscar_proto.formats.version",
    "loscar_proto.migration.workspaces",
    *(f"loscar_cli.launch.{name}" for name in ("job_state", "pins", "virtual_environment")),
    *(f"loscar_cli.hosts.remote.{name}" for name in ("workspace", "messages", "installation", "tunnel", "job")),
    *(f"loscar_cli.hosts.remote.{name}" for name in ("whole_files", "survey", "agent")),
)
"""The modules that run on a host. Each imports only the standard library and the modules before it."""

OLD_PYTHON_STATUS = 9
SHELL_ERROR_STATUSES = 126, 127

LOADER = f"""
import types
if sys.version_info < (3, 10):
    sys.stderr.write("LOSCAR needs Python 3.10 or newer, but %s is %s" % (sys.executable, sys.version.split()[0]))
    sys.exit({OLD_PYTHON_STATUS})
for name, source in json.loads(sys.stdin.readline()):
    module = sys.modules[name] = types.ModuleType(name)
    package = name.rpartition(".")[0]
    sys.modules.setdefault(package, types.ModuleType(package))
    exec(compile(source, name, "exec"), vars(module))
module.serve()
"""
"""Starts the agent without writing a file. Its syntax must be valid in every version of Python."""

BOOTSTRAP = "import sys; sys.path = list(filter(None, sys.path)); import json; exec(json.loads(sys.stdin.readline()))"
"""The remote command, which has one line so that every login shell accepts it. It ignores the user's own modules."""

SSH_REMEDIES = {
    "IDENTIFICATION HAS CHANGED": "the host's key has changed: find out why, and then follow the advice of `ssh {}`",
    "Host key verification failed": "connect once with `ssh {}`, and check the host's key",
    "Permission denied": "install your key with `ssh-copy-id {}`, and if it has a passphrase, load it with `ssh-add`",
    "": "check that the host is running and reachable, and that `ssh {}` works without a prompt",
}
"""OpenSSH has one exit status for all errors, so a phrase of its message selects the advice, and nothing else."""

OnFile = Callable[[int], None] | None


class SessionEndedError(HostError):
    """The connection has failed or the agent has exited. A new session may succeed."""


class UnreachableError(SessionEndedError):
    """The host has not answered, as opposed to refusing a key or having an unknown one."""


class SshSession:
    """A connection to one host, with a running agent. Create it with `open_session`.

    Attributes:
        address: The host's name or IP address, as the user's SSH configuration resolves it.
    """

    def __init__(
        self, host: HostConfig, address: str, control_path: str, process: Process, errors: IO[bytes], scratch: Path
    ) -> None:
        self.address = address
        self._host = host
        self._control_path = control_path
        self._process = process
        self._errors = errors
        self._scratch = scratch

    def send(self, line: str) -> None:
        """Write a line to the agent. If the session has ended, the next call reports that."""
        assert self._process.stdin is not None
        with suppress(OSError, RuntimeError):
            self._process.stdin.write(f"{line}\n".encode())

    async def call(self, request: Request[Reply]) -> Reply:
        """Send a request to the agent, and return its reply. Raises HostError or SessionEndedError."""
        assert self._process.stdout is not None
        self.send(encode([type(request).__name__, request]))
        while (line := await self._process.stdout.readline()).endswith(b"\n"):
            # The login shell's start-up files may print text of their own.
            if text := line.partition(REPLY_PREFIX.encode())[2]:
                reply, error = decode(text)
                if error:
                    raise HostError(*error)
                (reply_type,) = get_args(request.__orig_bases__[0])  # type: ignore[attr-defined]
                return msgspec.convert(reply, reply_type)  # type: ignore[no-any-return]
        raise self._explain_exit(await self._process.wait())

    def _explain_exit(self, status: int) -> HostError:
        messages = _read_text(self._errors)
        cause = " ".join(messages.splitlines()[-3:]) or "the SSH session has ended"
        if status in (OLD_PYTHON_STATUS, *SHELL_ERROR_STATUSES):
            return HostError(cause, "install Python 3.10 or newer there, or give its path as `python` in a hosts file")
        phrase = next(phrase for phrase in SSH_REMEDIES if phrase in messages)
        return (SessionEndedError if phrase else UnreachableError)(cause, SSH_REMEDIES[phrase].format(self._host.ssh))

    def _make_command(self, *options: str) -> list[str]:
        """Return the command for a further channel of this connection."""
        return ["ssh", *OPTIONS, *options, "-oControlMaster=no", "-S", self._control_path, "--", self._host.ssh]

    @asynccontextmanager
    async def _forwarding(self, *request: str) -> AsyncIterator[str | None]:
        reply = await _control(self._control_path, "forward", *request)
        try:
            yield reply
        finally:  # The connection may be the user's own, which outlasts this session.
            await _control(self._control_path, "cancel", *request)

    @asynccontextmanager
    async def forwarding_to_here(self, address: str) -> AsyncIterator[int]:
        """Yield a loopback port of the host that leads to HOST:PORT here, or 0 if the host forbids forwarding."""
        async with self._forwarding("-R", f"127.0.0.1:0:{address}") as port:
            yield int(port or 0)

    @asynccontextmanager
    async def forwarding_to_host(self, local: str, remote: str) -> AsyncIterator[None]:
        """Let the address `local` of this machine lead to `remote` on the host. Both are HOST:PORT."""
        async with self._forwarding("-L", f"{local}:{remote}") as reply:
            if reply is None:
                await self.call(Ping())  # A lost connection is no fault of the port.
                raise HostError(f"SSH cannot listen on {local}", "stop the program that uses this port")
            yield

    async def can_reach(self, remote: str) -> bool:
        """Return whether SSH can connect to HOST:PORT on the host. A forwarding is granted even if sshd forbids it."""
        is_reached = await _read_output(*self._make_command("-W", remote))
        await self.call(Ping())  # A lost connection is no fault of sshd.
        return is_reached is not None

    @asynccontextmanager
    async def forwarding_server(self, url: str, port: int) -> AsyncIterator[str]:
        """Yield a join URL with this machine's `port`, or any free one for 0, for a URL that works on the host."""
        local, remote = f"127.0.0.1:{find_free_port('127.0.0.1', port)}", JoinUrl.parse(url)
        async with self.forwarding_to_host(local, remote):
            yield url.replace(remote, local, 1)

    async def upload(self, source: Path, paths: Iterable[str], target: Path, on_file: OnFile = None) -> None:
        """Copy the changed `paths` in `source` to the host's directory `target`, and pass each size to `on_file`."""
        existing = (path for path in paths if os.path.lexists(source / path))  # The script may be running here.
        if error := await self._rsync(target, [f"{source.absolute()}/", "host:."], existing, on_file):
            hint = "check the files' permissions, and that the host's login shell prints nothing when it runs a command"
            raise HostError(f"the project cannot be copied: {error}", FULL_DISK_HINT if is_full_disk(error) else hint)

    async def download(self, source: Path, paths: Iterable[str], target: Path, on_file: OnFile = None) -> None:
        """Copy `paths` from the host's directory `source` into `target`, and pass each size to `on_file`."""
        if error := await self._rsync(source, ["--safe-links", "host:.", f"{target.absolute()}/"], paths, on_file):
            hint = f"free disk space here, or move files out of {source} on the host, and repeat the command"
            raise HostError(f"its results cannot be fetched: {error}", hint)

    async def _rsync(self, directory: Path, arguments: Sequence[str], paths: Iterable[str], on_file: OnFile) -> str:
        """Run rsync, and return its error or an empty string. Raises SessionEndedError."""
        # The versions of rsync disagree on quotes, and none accepts an SSH URL. So a script is the remote shell. It
        # drops the name of the host and of the program, and starts rsync in the directory.
        program = shlex.join(["sh", "-c", 'cd "$0" && exec rsync "$@"', str(directory)])
        script = self._scratch / "remote-shell"
        script.write_bytes(os.fsencode(f'shift 2\nexec {shlex.join([*self._make_command(), program])} "$@"\n'))
        command = ["rsync", f"--rsh=sh {script}", f"--timeout={LEASE_S}"]
        command += ["--links", "--times", "--perms", "--chmod=Du+w", "--compress", "--force"]
        command.append("--partial-dir=.loscar-partial")  # A new session continues an interrupted file.
        # With --progress, rsync writes every second, so it ends at once if this process is killed.
        command += ["--from0", "--files-from=-", "--out-format=%i %l", "--progress", *arguments]

        with tempfile.TemporaryFile() as listing, tempfile.TemporaryFile() as errors:
            listing.writelines(b"./" + os.fsencode(path) + b"\0" for path in sorted(paths))
            listing.seek(0)
            async with _running(command, stdin=listing, stderr=errors) as process:
                assert process.stdout is not None
                async for line in process.stdout:
                    if on_file and (transfer := re.match(rb"[<>]f\S* +(\d+)", line)):
                        on_file(int(transfer[1]))
                if await process.wait() == 0:
                    return ""
            messages = _read_text(errors)

        await self.call(Ping())  # A lost connection is no error of rsync.
        return " ".join(messages.splitlines()[:3]) or "rsync has failed"


@asynccontextmanager
async def open_session(host: HostConfig) -> AsyncIterator[SshSession]:
    """Connect to a host and start the agent there. The session's first call reports a failure to connect."""
    settings = dict(re.findall(r"(\S+) (.*)", await _read_output("ssh", "-G", "--", host.ssh) or ""))
    options = list(OPTIONS)
    if settings.get("connecttimeout", "none") == "none":
        options.append(f"-oConnectTimeout={CONNECT_TIMEOUT_S}")

    # The path of a socket must be short, and TMPDIR is long on macOS.
    with tempfile.TemporaryDirectory(prefix="loscar-", dir="/tmp") as scratch, tempfile.TemporaryFile() as errors:
        # The user may have opened a shared connection already, with a password or a second factor.
        control_path = settings.get("controlpath", "")
        if control_path and await _control(control_path, "check") is not None:
            options.append("-oControlMaster=no")
        else:
            control_path = f"{scratch}/control"
            options += ["-oControlMaster=yes", "-oControlPersist=no", "-S", control_path]

        # A session starts in the home directory.
        remote_command = shlex.join([re.sub("^~/", "./", host.python), "-c", BOOTSTRAP])
        async with _running(["ssh", *options, "--", host.ssh, remote_command], stdin=PIPE, stderr=errors) as process:
            session = SshSession(host, settings.get("hostname", ""), control_path, process, errors, Path(scratch))
            session.send(json.dumps(LOADER))
            session.send(json.dumps([(name, _read_source(name)) for name in AGENT_MODULES]))
            keepalive = asyncio.create_task(_keep_alive(session))
            try:
                yield session
            finally:
                keepalive.cancel()


async def _keep_alive(session: SshSession) -> None:
    """Keep the agent from exiting while it gets no calls, as during a long copy."""
    while True:
        await asyncio.sleep(KEEPALIVE_INTERVAL_S)
        session.send("")


def _read_source(module: str) -> str:
    package, _, name = module.rpartition(".")
    return resources.files(package).joinpath(f"{name}.py").read_text(encoding="utf-8")


def _read_text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace").strip()


async def _control(control_path: str, *request: str) -> str | None:
    """Send a request to a shared connection. The user's configuration would add its own forwardings to the request."""
    return await _read_output("ssh", "-F", os.devnull, "-S", control_path, "-O", *request, "host")


async def _read_output(*command: str) -> str | None:
    """Return the standard output of a command, or None if it fails."""
    async with _running(command, stdin=DEVNULL, stderr=DEVNULL) as process:
        output, _ = await process.communicate()
        return None if process.returncode else output.decode(errors="replace").strip()


@asynccontextmanager
async def _running(command: Sequence[str], **streams: Any) -> AsyncIterator[Process]:
    """Run a program during the block. It has its own POSIX session, because it is still needed after Ctrl+C."""
    process = await asyncio.create_subprocess_exec(
        *command, stdout=PIPE, limit=MAX_REPLY_BYTES, start_new_session=True, **streams
    )
    try:
        yield process
    finally:
        if process.stdin is not None:
            process.stdin.close()
        with suppress(ProcessLookupError, asyncio.TimeoutError):
            process.terminate()
            await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_S)
