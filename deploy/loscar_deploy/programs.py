"""Calls `docker`, `kubectl` and other programs, and reports to the user."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

CONFIG_ERROR_STATUS = 3


class DeploymentError(Exception):
    """A setting is invalid, or the deployment has failed. `exit_code` follows docs/reference/exit-codes.md."""

    def __init__(self, message: str, exit_code: int = CONFIG_ERROR_STATUS) -> None:
        super().__init__(message)
        self.exit_code = exit_code


def call(*command: str, **options: Any) -> str:
    """Run a program with further `options` of `subprocess.run`, and return its standard output.

    Raises:
        DeploymentError: If the program is missing, fails or times out. The message is the program's output.
    """
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    try:
        result = subprocess.run(command, encoding="utf-8", errors="replace", **options)
    except FileNotFoundError:
        raise DeploymentError(f"{command[0]} is not installed, or is not on PATH") from None
    except subprocess.TimeoutExpired:
        raise DeploymentError(f"{command[0]} has not replied in time") from None
    if result.returncode:
        output = "".join(filter(None, (result.stdout, result.stderr))).strip()
        raise DeploymentError(output.removeprefix("loscar: ") or f"{command[0]} has exited with {result.returncode}")
    return str(result.stdout or "")


def try_call(*command: str, **options: Any) -> str | None:
    """Run a program like `call`, but return None if it fails."""
    try:
        return call(*command, **options)
    except DeploymentError:
        return None


def announce(text: str, *, is_error: bool = False) -> None:
    """Print a message at once, so that it keeps its place in the log that another process prints."""
    print(text, file=sys.stderr if is_error else sys.stdout, flush=True)
