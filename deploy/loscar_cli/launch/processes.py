"""Child processes that end with their parent.

Each child runs in a session of its own, so that Ctrl+C reaches only the parent, which then ends the run in order. Its
standard input is a pipe that the parent never writes to: when the parent dies, the pipe closes and the child ends
itself. Its settings are in a configuration file.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from loscar_cli.log_format import FORMAT_ENV_VAR
from loscar_proto.system.atomic_files import write_atomic
from loscar_proto.system.log_rotation import rotate_if_large

TERMINATE_TIMEOUT_S = 10.0


@dataclass
class ChildProcess:
    """One child process and its log file."""

    name: str
    process: asyncio.subprocess.Process
    log: Path

    @property
    def returncode(self) -> int | None:
        return self.process.returncode

    async def wait(self) -> None:
        await self.process.wait()

    def last_error(self) -> str:
        """The last error line in the child's log, or else its last line."""
        with contextlib.suppress(OSError):
            lines = [line for line in self.log.read_text(errors="replace").splitlines() if line.strip()]
            said = [line for line in lines if line.startswith("loscar: ")]
            if said or lines:
                return (said or lines)[-1].removeprefix("loscar: ")
        return "its log is empty"


class ChildProcesses:
    """All children of one run."""

    def __init__(self) -> None:
        self.all: list[ChildProcess] = []

    async def start(
        self, program: str, settings: Mapping[str, Any], log: Path, *, read_stdout: bool = False
    ) -> ChildProcess:
        """Start `python -m PROGRAM --exit-with-parent --config FILE`; the child is named after its log.

        Args:
            program: such as "loscar_cli server".
            settings: contents of the configuration file, which is written beside the log.
            log: gets standard error, and standard output unless it is read.
        """
        log.parent.mkdir(parents=True, exist_ok=True)
        config = log.with_suffix(".toml")
        write_atomic(config, tomli_w.dumps(settings))
        environment = dict(os.environ, PYTHONUNBUFFERED="1", OMP_NUM_THREADS=os.environ.get("OMP_NUM_THREADS", "1"))
        environment[FORMAT_ENV_VAR] = "text"  # `last_error` reads it
        with log.open("ab") as file:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *program.split(), "--exit-with-parent", "--config", str(config)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE if read_stdout else file,
                stderr=file,
                start_new_session=True,
                env=environment,
            )
        child = ChildProcess(log.stem, process, log)
        self.all.append(child)
        return child

    def rotate_logs(self) -> None:
        """Rotate the logs that have grown too large."""
        for child in self.all:
            with contextlib.suppress(OSError):  # A full disk must not end the run.
                rotate_if_large(child.log)

    async def stop_all(self) -> None:
        """Terminate all running children; kill those that do not end in time."""
        left = [c for c in self.all if c.returncode is None]
        for child in left:
            with contextlib.suppress(ProcessLookupError):
                child.process.terminate()
        if not left:
            return
        waits = {asyncio.create_task(c.process.wait()) for c in left}
        _, pending = await asyncio.wait(waits, timeout=TERMINATE_TIMEOUT_S)
        if pending:
            self.kill_all()
            await asyncio.wait(pending)

    def kill_all(self) -> None:
        """Kill all running children."""
        for child in self.all:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.process.kill()


def init_child_process() -> dict[str, Any]:
    """Called by a child that is not a `loscar` command: returns its settings, and ties it to its parent."""
    exit_with_parent()
    return tomllib.loads(Path(sys.argv[-1]).read_text(encoding="utf-8"))


def exit_with_parent() -> None:
    """Called by a child: end this process when its standard input closes, first by SIGTERM."""

    def watch() -> None:
        with contextlib.suppress(OSError, ValueError):
            while os.read(0, 4096):
                pass
        os.kill(os.getpid(), signal.SIGTERM)
        # for a child that is still ending after that time
        threading.Event().wait(TERMINATE_TIMEOUT_S)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="parent", daemon=True).start()
