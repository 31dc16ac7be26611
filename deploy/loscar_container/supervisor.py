"""Runs the child processes of a container's first process."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any

from loscar_cli.launch.processes import module_command
from loscar_core.system.processes import to_exit_status

STOPPED_STATUS = 128 + signal.SIGTERM


class Supervisor(ExitStack):
    """Passes SIGTERM and SIGINT on to the running command as SIGTERM. Between commands, they raise SystemExit.

    Attributes:
        is_stopping: Whether one of these signals has arrived.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_stopping = False
        self._child: subprocess.Popen[bytes] | None = None
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self.is_stopping = True
        if self._child is None:
            raise SystemExit(STOPPED_STATUS)
        self._child.terminate()

    def terminate_command(self) -> None:
        """Send SIGTERM to the running command, if there is one. Any thread may call this."""
        if (child := self._child) is not None:
            child.terminate()

    def run(self, command: Sequence[str | Path], **options: Any) -> int:
        """Run a command with the `options` of `subprocess.Popen`, and return its exit status as a shell would."""
        if self.is_stopping:
            raise SystemExit(STOPPED_STATUS)
        self._child = child = subprocess.Popen(command, **options)
        while child.returncode is None:
            try:
                pid, status = os.waitpid(-1, 0)  # PID 1 must also reap the processes that a script leaves behind.
            except ChildProcessError:  # `terminate` has found that the command had exited.
                break
            if pid == child.pid:
                child.returncode = os.waitstatus_to_exitcode(status)
        self._child = None
        return to_exit_status(child.wait())

    def start_service(self, module: str, *arguments: str) -> str:
        """Start a Python module that runs until this context ends, and return the line that it prints when ready.

        Raises:
            SystemExit: With the module's exit status, if it fails instead. It has printed its error.
        """
        command = module_command(module, *arguments)
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.callback(process.kill)
        assert process.stdout is not None
        line: str = process.stdout.readline()
        if not line:
            raise SystemExit(to_exit_status(process.wait()))
        return line
