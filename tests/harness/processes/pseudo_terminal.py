"""Runs a `loscar` command on a pseudo-terminal of a given size."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import select
import struct
import subprocess
import sys
import termios
import time
from types import TracebackType

from typing_extensions import Self

from tests.harness.processes.commands import DEADLINE_S, kill_tree

_CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """Context manager that runs a command and kills its remaining processes on exit.

    Args:
        arguments: Arguments of `loscar`.
        columns: Width of the terminal.
        lines: Height of the terminal.
        environment: Environment variables to set.
    """

    def __init__(self, *arguments: str, columns: int, lines: int, **environment: str) -> None:
        self._arguments = arguments
        self._environment = {"TERM": "xterm", **environment}
        self._size = (lines, columns)
        self.text = ""
        """Output since the last match, without cursor and color escape sequences."""

    def __enter__(self) -> Self:
        self._master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", *self._size, 0, 0))
        environment = {k: v for k, v in os.environ.items() if k not in ("COLUMNS", "LINES", "NO_COLOR")}
        self._popen = subprocess.Popen(
            [sys.executable, "-m", "loscar_cli", *self._arguments],
            stdin=slave,
            stdout=slave,
            stderr=slave,
            env=environment | self._environment,
            start_new_session=True,
        )
        os.close(slave)
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        kill_tree(self._popen)
        os.close(self._master)

    def read_until(self, pattern: str, deadline_s: float = DEADLINE_S) -> None:
        """Read until `pattern` matches, and discard the output up to the end of the match."""
        end = time.monotonic() + deadline_s
        while not (match := re.search(pattern, self.text)):
            assert time.monotonic() < end, f"{pattern!r} is not in {self.text[-3000:]!r}"
            if not self._read():
                match = re.search(pattern, self.text)
                assert match, self.text[-3000:]
                break
        self.text = self.text[match.end() :]

    def wait(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait for the exit status, reading the output so that the command does not block."""
        end = time.monotonic() + deadline_s
        while self._popen.poll() is None:
            assert time.monotonic() < end, self.text[-3000:]
            self._read()
        return self._popen.wait()

    def _read(self) -> bool:
        ready, _, _ = select.select([self._master], [], [], 0.2)
        if not ready:
            return True
        try:
            data = os.read(self._master, 1 << 16)
        except OSError:  # Linux reports a closed terminal this way.
            return False
        self.text += _CONTROL.sub("", data.decode(errors="replace"))
        return bool(data)
