"""Starts, signals and inspects processes."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

import psutil

INTERRUPT_GRACE_S = 3.0
ORPHAN_EXIT_TIMEOUT_S = 10.0

SHELLS = frozenset({"bash", "dash", "fish", "ksh", "sh", "zsh"})

WINDOWS_CONTROL_C_EXIT = 0xC000013A
"""The exit code of a Windows process that Ctrl+C or Ctrl+Break has ended."""


def call_in_forked_children(action: Callable[[], None]) -> None:
    """Call `action` at the start of each process that this one forks. Windows has no such processes."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=action)


def read_core_wait_s() -> float:
    """Return the seconds for which the calling thread has waited for a core. Only Linux counts them; elsewhere, 0."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


def start_command(
    command: Sequence[str],
    environment: Mapping[str, str],
    output: IO[bytes] | None = None,
    directory: Path | None = None,
) -> subprocess.Popen[bytes]:
    """Start the program that a shell would find for a command line. Raises `OSError` if that fails.

    With `output`, the program writes to that file instead of the terminal, and has no input. With `directory`, it runs
    there.
    """
    program, *arguments = command
    if sys.platform == "win32":
        # Windows searches the directory of this process's executable before PATH. In a virtual environment, `python`
        # would therefore be the base interpreter, which has none of the environment's packages.
        program = shutil.which(program) or program
    stdin = None if output is None else subprocess.DEVNULL
    return subprocess.Popen(
        [program, *arguments],
        env=environment,
        cwd=directory,
        stdin=stdin,
        stdout=output,
        stderr=output,
    )


def end_shells(root: int, scripts: Collection[int]) -> list[psutil.Process]:
    """Terminate the shells at the top of a process tree, and return the programs that they were waiting for.

    A shell passes no signal on, and would continue with its next command once its child has handled one.

    Args:
        scripts: The IDs of the processes that matter. If any is running, programs without one, such as `tee`, are left
            out, because they end by themselves.
    """
    programs, pending = [], []
    with suppress(psutil.Error):
        pending = [psutil.Process(root)]
    for process in pending:
        with suppress(psutil.Error):
            if Path(process.exe()).name in SHELLS and (children := process.children()):
                process.terminate()
                pending += children
            elif process.pid != root:
                programs.append(process)
    return [program for program in programs if not set(list_process_tree(program.pid)).isdisjoint(scripts)] or programs


def is_running(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def list_related_processes() -> list[int]:
    """Return the IDs of the processes in this one's process group, or only its own on Windows."""
    if sys.platform == "win32":
        return [os.getpid()]
    pids = []
    for pid in psutil.pids():
        with suppress(OSError):
            pids += [pid] * (os.getpgid(pid) == os.getpgrp())
    return pids


def list_written_files(pids: Iterable[int]) -> set[Path]:
    """Return the files that these processes have open for writing. Only Linux omits those that they read."""
    paths: set[Path] = set()
    for pid in pids:
        with suppress(psutil.Error, OSError):
            files = psutil.Process(pid).open_files()
            paths.update(Path(file.path) for file in files if getattr(file, "mode", "") != "r")
    return paths


def forward_signal(
    process: subprocess.Popen[bytes] | psutil.Process, number: signal.Signals, has_received: Callable[[], bool]
) -> None:
    """Send a signal that this process has received to its child, unless the child has received it too.

    `has_received` returns whether the child has reported a SIGINT.
    """

    def send() -> None:
        with suppress(psutil.Error):
            if number != signal.SIGINT or not has_received():
                process.send_signal(number)

    # On Windows, all signals come from the console, which sends them to each of its processes.
    if sys.platform == "win32":
        return
    if number != signal.SIGINT:
        send()
    elif not _is_in_foreground():
        # The sender may have signaled the whole process group, and a second SIGINT would cut the child's exit short.
        timer = threading.Timer(INTERRUPT_GRACE_S, send)
        timer.daemon = True
        timer.start()


def _is_in_foreground() -> bool:
    """Return whether this process receives the signals of its terminal's keys."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return sys.platform == "win32" or os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def terminate_when_unlocked(path: Path) -> None:
    """Terminate this process as soon as no other holds a lock on `path`. Does nothing on Windows or without locks."""
    if sys.platform == "win32":
        return
    import fcntl

    def wait() -> None:
        with suppress(OSError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
            terminate_self(ORPHAN_EXIT_TIMEOUT_S)

    threading.Thread(target=wait, name="loscar-parent", daemon=True).start()


def to_exit_status(returncode: int) -> int:
    """Convert a child's `returncode` to a value for `sys.exit`. A signal becomes 128 plus its number, as in a shell."""
    if returncode == WINDOWS_CONTROL_C_EXIT:
        return 128 + signal.SIGINT
    if returncode >= 1 << 31:  # Windows reports a crash as an unsigned number, but `sys.exit` takes a signed one.
        return returncode - (1 << 32)
    return 128 - returncode if returncode < 0 else returncode


def terminate_self(timeout_s: float) -> None:
    """Send SIGTERM to this process, and kill it if it still runs after `timeout_s`. Windows kills it at once."""
    os.kill(os.getpid(), signal.SIGTERM)
    if sys.platform != "win32":
        time.sleep(timeout_s)
        os.kill(os.getpid(), signal.SIGKILL)


class ProcessUsage(NamedTuple):
    """A process's CPU time, the time for which its main thread has waited for a core, and its resident memory."""

    cpu_s: float
    cpu_wait_s: float
    memory_bytes: int


def read_usage(pid: int) -> ProcessUsage:
    """Return the resources that a process has used so far. The wait is 0 except on Linux."""
    process = psutil.Process(pid)
    wait_ns = 0
    with suppress(OSError):
        wait_ns = int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1])
    times = process.cpu_times()
    return ProcessUsage(times.user + times.system, wait_ns / 1e9, process.memory_info().rss)


def list_process_tree(root: int) -> list[int]:
    """Return the IDs of a process and its descendants, or nothing if it has ended."""
    with suppress(psutil.Error):
        return [root, *(child.pid for child in psutil.Process(root).children(recursive=True))]
    return []
