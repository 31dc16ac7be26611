"""Starts `loscar` commands in about 0.1 s by forking a process that has already imported everything.

Run as a script, this module is the fork server, which starts no threads and computes nothing. Each connection to its
socket runs one command: the client sends a JSON line, and the server replies with the process id and later with the
exit code.

With the variable FAST_START in its environment, a command forks its training scripts too, as `preloaded_script`
describes. The variable PRELOAD lists further modules to import, and each list has its own fork server.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NoReturn

MODULES = (
    *("loscar_lab.trainer", "loscar.optim.mixvr", "loscar_lab.tasks.registry"),
    *("loscar_server.process", "loscar_server.metrics", "loscar_cli.launch.local_machine"),
    *("loscar_cli.monitor.dashboard.app", "loscar_server.prometheus", "torch.optim", "uvloop"),
    *("loscar_cli.main", "loscar_cli.commands.server", "loscar_cli.commands.join", "numpy.random", "threadpoolctl"),
    *(
        "tests.harness.processes.preloaded_script",
        "loscar._attach.process.script_process",
        "loscar_cli.run_dir.server_writer",
        "encodings.idna",
    ),
    *("multiprocessing.synchronize", "cryptography.x509"),
)
TRAINER_DEPENDENCIES = (
    "torch._dynamo",
    "torch.distributed.tensor",
    "scipy.optimize",
    "scipy.signal",
    "matplotlib.pyplot",
)
"""These take most of the time that Lightning and Transformers need to start, and need not be installed.

The script imports the trainers themselves, because they must find the patches of the start-up hook.
"""

MAX_FORKS = 8


@cache
def start_fork_server(*libraries: str) -> tuple[str, subprocess.Popen[bytes]]:
    """Start the fork server that also imports `libraries`, and return the path of its socket and its process.

    The server exits when its standard input closes, which happens when this process exits.
    """
    path = os.path.join(tempfile.mkdtemp(prefix="loscar-warm-"), "socket")
    # These variables are read when the interpreter starts or a library is imported.
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "GRPC_VERBOSITY": "NONE", "PYTHONHASHSEED": "0"}
    environment.update(PYTHONUNBUFFERED="1", REAL_DYNAMO="1")
    environment.pop("FAST_START", None)  # It belongs to the current test, which the server outlives.
    command = [sys.executable, __file__, path, *libraries]
    server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
    assert server.stdout is not None
    assert server.stdout.readline() == b"ready\n"
    return path, server


class ForkedCommand:
    """A forked `loscar` command with the subset of the `subprocess.Popen` interface that tests need."""

    _start_lock = threading.Lock()

    def __init__(self, arguments: Sequence[str], out: Path, err: Path, cwd: Path | None, env: dict[str, str]) -> None:
        with self._start_lock:
            path, _ = start_fork_server(*env.get("PRELOAD", "").split())
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.connect(path)
        self._replies = self._connection.makefile("r")
        directory = str(cwd or Path.cwd())
        request = {"arguments": arguments, "out": str(out), "err": str(err), "cwd": directory, "environment": env}
        self._connection.sendall(json.dumps(request).encode() + b"\n")
        self.pid = int(self._replies.readline())
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._connection], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired("loscar", timeout or 0)
            self.returncode = int(self._replies.readline())
            self._replies.close()
            self._connection.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_command(request: dict[str, Any]) -> NoReturn:
    """Turn this fork into a freshly started `loscar` command or script."""
    os.setsid()
    for target, path, flags in (
        (0, os.devnull, os.O_RDONLY),
        (1, request["out"], os.O_WRONLY | os.O_CREAT | os.O_APPEND),
        (2, request["err"], os.O_WRONLY | os.O_CREAT | os.O_APPEND),
    ):
        os.dup2(os.open(path, flags), target)
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["cwd"])
    if request["arguments"][:2] != ["-m", "loscar_cli"]:
        from tests.harness.processes.preloaded_script import run_script

        run_script([sys.executable, *request["arguments"]], request["environment"])
    sys.path[0:1] = [request["cwd"], *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = ["loscar", *request["arguments"][2:]]
    from loscar_cli.entry import main
    from tests.harness.processes.preloaded_script import fork_workers

    if "FAST_START" in os.environ:
        fork_workers(count_python_workers(sys.argv))
    try:
        code = main()
    except SystemExit as exit_request:
        code = exit_request.code if isinstance(exit_request.code, int) else 0
    exit_quickly(code)


def count_python_workers(command: Sequence[str]) -> int:
    """Return the number of Python scripts that a `loscar` command line starts, as far as it shows that."""
    if not {"join", "launch", "run"} & set(command[1:2]):
        return 0
    if "--task" not in command and ("--", sys.executable) not in pairwise(command):
        return 0
    count = dict(pairwise(command)).get("--workers", "1")
    return min(int(count), MAX_FORKS) if count.isdigit() else 0


def exit_quickly(code: int) -> NoReturn:
    """Shut down like the interpreter, but skip module teardown, which would copy all shared pages."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(code)


def kill_on_disconnect(connection: socket.socket, pid: int) -> None:
    """Kill the command if the test process dies while the command is running."""
    select.select([connection], [], [])
    with contextlib.suppress(ChildProcessError):
        # The client also disconnects after it has read the exit code. By then the pid may belong to another process.
        if os.waitpid(pid, os.WNOHANG) == (0, 0):
            os.kill(pid, signal.SIGKILL)


def serve(path: str) -> None:
    """For each connection, fork a supervisor that forks the command and waits for it to exit."""
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(path)
        listening.listen(16)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        print("ready", flush=True)
        while True:
            ready, _, _ = select.select([listening, 0], [], [])
            if 0 in ready:
                shutil.rmtree(os.path.dirname(path))
                return
            connection, _ = listening.accept()
            if os.fork() == 0:
                break
            connection.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with connection, connection.makefile("r") as lines:
        request = json.loads(lines.readline())
        pid = os.fork()
        if pid:
            connection.sendall(f"{pid}\n".encode())
            threading.Thread(target=kill_on_disconnect, args=(connection, pid), daemon=True).start()
            _, status = os.waitpid(pid, 0)
            connection.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
            os._exit(0)
    run_command(request)


if __name__ == "__main__":
    gc.disable()
    for name in TRAINER_DEPENDENCIES:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    for name in (*MODULES, *sys.argv[2:]):
        importlib.import_module(name)
    gc.freeze()  # Garbage collection in the forks would otherwise copy the shared pages.
    gc.enable()
    serve(sys.argv[1])
