"""Tests of `loscar` as PID 1, to which the kernel delivers only the signals that have a handler."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, sys
os.getpid = lambda: int(sys.argv[1])
import argparse
from loscar_cli import main as cli
class Dying:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
def handler(args):
    print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL, flush=True)
    Dying()
def parser(_):
    found = argparse.ArgumentParser()
    found.add_argument("name")
    found.set_defaults(handler=handler, log_level="info", exit_with_parent=False)
    return found
cli.build_parser = parser
cli.main(["server"])
"""


@pytest.mark.parametrize(("pid", "default", "status"), [(1, "False", 143), (2, "True", -signal.SIGTERM)])
def test_pid_1_handles_sigterm_from_the_start(pid: int, default: str, status: int) -> None:
    """The signal arrives before the command has installed its own handlers.

    It arrives in a destructor, as it can during an import, where Python ignores exceptions.
    """
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(pid)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.stdout.strip(), result.returncode) == (default, status), result.stderr
