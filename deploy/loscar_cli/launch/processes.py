"""Starts child processes that exit when their parent does.

Each child runs in its own POSIX session, so that Ctrl+C reaches only the parent, which then stops the run gracefully.
A child's standard input is a pipe that the parent never writes to. When the parent dies, the pipe closes and the child
terminates itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loscar_cli.launch.virtual_environment import RUN_MODULE
from loscar_cli.log_format import FORMAT_ENV_VAR
from loscar_core.errors import LoscarError, WorkerFailedError, all_errors
from loscar_core.system.processes import terminate_self

TERMINATE_TIMEOUT_S = 10.0


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module of this installation in a new Python process."""
    return [sys.executable, "-c", RUN_MODULE, module, *arguments]


@dataclass
class ChildProcess:
    """One child process and its log file."""

    name: str
    process: asyncio.subprocess.Process
    log: Path

    async def read_announcement(self) -> Any:
        """Wait for the line of JSON that a child with `read_stdout` prints when it is ready, and return its value.

        Raises:
            LoscarError: The error with which the child has exited instead.
        """
        assert self.process.stdout is not None
        line = await self.process.stdout.readline()
        if not line or line.startswith(b'{"error"'):
            raise await self.read_error(f"the {self.name} did not start", line)
        return json.loads(line)

    async def stop(self) -> None:
        """Terminate the child if it is running, and kill it if it has not exited after `TERMINATE_TIMEOUT_S`."""
        if self.process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            self.process.terminate()
            try:
                await asyncio.wait_for(self.process.wait(), TERMINATE_TIMEOUT_S)
            except asyncio.TimeoutError:
                self.process.kill()
        await self.process.wait()

    async def read_error(self, context: str, line: bytes = b"") -> LoscarError:
        """Wait for the child's exit, and return its error with `context` before the message.

        A `loscar` command with `--exit-with-parent` prints its error as JSON. Pass that `line` if it was read already.
        """
        output = b"" if self.process.stdout is None else await self.process.stdout.read()
        await self.process.wait()
        report = {"error": f"it has exited with the status {self.process.returncode}", "hint": f"see {self.log}"}
        with contextlib.suppress(ValueError):  # A crash leaves only a traceback in the log.
            report |= json.loads(line or output)
        return child_error(f"{context}: {report['error']}", self.process.returncode).with_hint(report["hint"])


def child_error(text: str, status: int | None) -> LoscarError:
    """Return an error whose exit code is the failed child's `status`, or WorkerFailedError if there is none."""
    # Subclasses share their base class's code. The reversed order lets the base class win.
    error_types = {cls.exit_code: cls for cls in reversed(all_errors()) if cls.exit_code != LoscarError.exit_code}
    return error_types.get(status or 0, WorkerFailedError)(text)


async def start_child(
    stack: contextlib.AsyncExitStack, program: str, arguments: Sequence[str], log: Path, *, read_stdout: bool = False
) -> ChildProcess:
    """Start `python -m PROGRAM --exit-with-parent ARGUMENTS`. The child is named after its log file.

    Args:
        stack: Stops the child when it is closed.
        program: Module name and leading arguments, such as "loscar_cli server".
        arguments: Further arguments. Other users of this machine can read them, so they must hold no secret.
        log: File that receives the child's output.
        read_stdout: If true, standard output goes to a pipe instead of the log.
    """
    log.parent.mkdir(parents=True, exist_ok=True)
    # The children share this machine's cores, so each gets one compute thread by default.
    environment = dict(os.environ, PYTHONUNBUFFERED="1", OMP_NUM_THREADS=os.environ.get("OMP_NUM_THREADS", "1"))
    environment[FORMAT_ENV_VAR] = "text"  # A person reads this log, although it is no terminal.
    with log.open("ab") as file:
        process = await asyncio.create_subprocess_exec(
            *module_command(*program.split(), "--exit-with-parent", *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE if read_stdout else file,
            stderr=file,
            start_new_session=True,
            env=environment,
        )
    child = ChildProcess(log.stem, process, log)
    stack.push_async_callback(child.stop)
    return child


def init_child_process() -> dict[str, Any]:
    """Make a child other than `loscar` exit with its parent, and return the JSON object in its last argument."""
    exit_with_parent()
    settings: dict[str, Any] = json.loads(sys.argv[-1])
    return settings


def exit_with_parent() -> None:
    """Start a thread that terminates this process when its standard input closes: by SIGTERM, then by SIGKILL."""

    def watch() -> None:
        with contextlib.suppress(OSError, ValueError):
            while os.read(0, 4096):
                pass
        terminate_self(TERMINATE_TIMEOUT_S)

    threading.Thread(target=watch, name="parent", daemon=True).start()
