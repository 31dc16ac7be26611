"""Runs the server of `loscar launch` or `loscar run` as a child process, and restarts it if it is killed.

Each training of a launched command gets a new process on the same ports.
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import sys
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import SystemRandom
from typing import Any

from loscar_cli.launch.processes import ChildProcess, start_child
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.options import parse_int, to_arguments
from loscar_core.errors import InterruptedRunError, PortInUseError
from loscar_core.project.trainings import find_training_dir, name_training
from loscar_core.system.log_rotation import rotate_if_large
from loscar_proto.rpc.address import check_port_free, is_loopback

log = logging.getLogger("loscar")

PAUSED_EXIT_STATUS = 128 + signal.SIGTERM
MAX_RESTARTS = 5
LOG_ROTATION_INTERVAL_S = 60.0

LASTING_PORTS, MAX_TRIED_PORTS = range(20000, 30000), 100
"""The system gives the ports from 32768 on to any new socket, also while a server is starting or paused."""


def find_free_port(host: str, preferred: int = 0) -> int:
    """Return `preferred` if it is free and not 0, and otherwise a free port that no outgoing connection will take."""
    for port in filter(None, (preferred, *SystemRandom().sample(LASTING_PORTS, MAX_TRIED_PORTS))):
        with suppress(PortInUseError):
            check_port_free(host, port)
            return port
    raise PortInUseError(f"{host} has no free port")


def make_launch_settings(host: str, run_dir: Path, main_worker: str, *, split_work: bool) -> dict[str, Any]:
    """Return the server options of `loscar launch`, apart from its ports and the user's options.

    Args:
        host: The host on which the server listens.
        run_dir: Absolute path of the run's directory, which has the run's name. Its parent receives the join URL.
    """
    return {
        **({"advertise": host} if is_loopback(host) else {}),  # Otherwise the server would issue no join URL.
        "min_workers": 1,
        "main_worker": main_worker,
        "split_work": split_work,
        "run_name": run_dir.name,
        "credentials_dir": str(run_dir.parent),
        "output": str(run_dir),
        "checkpoint_dir": str(run_dir / "checkpoints"),
        "resume": True,
        "linger": "1000h",  # The parent process ends the server, once the scripts have saved their results.
    }


class LocalServer:
    """A `loscar server` process that ends with this process.

    Args:
        settings: The server's options, by name. They must select fixed ports, so that a restart keeps them.
        log_file: File that receives the server's log.

    Attributes:
        was_interrupted: Whether a repeated `stop` has ended the server before it had saved the run.
    """

    _child: ChildProcess
    _output: asyncio.Task[bytes]

    def __init__(self, settings: Mapping[str, Any], log_file: Path) -> None:
        self._settings = settings
        self._changes: dict[str, Any] = {}  # For the current training.
        self._is_starting = self._is_replaced = False
        self._log_file = log_file
        self._stack = AsyncExitStack()
        self._is_stopping = False
        self.was_interrupted = False

    async def start(self) -> Any:
        """Start the server, and return the addresses that `loscar server --json` announces when it is ready."""
        arguments = [*to_arguments({**self._settings, **self._changes}), "--json"]
        self._is_starting, self._is_replaced = True, False
        self._child = await start_child(self._stack, "loscar_cli server", arguments, self._log_file, read_stdout=True)
        addresses = await self._child.read_announcement()
        self._output = asyncio.create_task(self._show_notices(), name="server output")
        self._is_starting = False
        if self._is_stopping or self._is_replaced:  # A signal would have killed the process.
            self._signal(signal.Signals["SIGUSR1"])
        return addresses

    def select_training(self, number: int, max_awaited: int = sys.maxsize) -> None:
        """Let the next process serve a training of a launch, and wait for at most `max_awaited` workers."""
        launch_dir = Path(self._settings["output"])
        directory = find_training_dir(launch_dir, number)
        self._changes = {
            "training": number,
            "run_name": name_training(launch_dir.name, number),
            "output": directory,
            "checkpoint_dir": directory / "checkpoints",
            "min_workers": min(parse_int("--min-workers", str(self._settings["min_workers"])), max_awaited),
        }

    def replace(self) -> None:
        """Let the process save its run and exit, and then start one for the selected training."""
        if not self._is_replaced:
            self._is_replaced = True
            self._signal(signal.Signals["SIGUSR1"])

    def _signal(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            if not self._is_starting:
                self._child.process.send_signal(number)

    async def _show_notices(self) -> bytes:
        """Print the server's messages for the user until it exits. Return its last other line, which has its error."""
        assert self._child.process.stdout is not None
        last_line = b""
        async for line in self._child.process.stdout:
            if line.startswith(b'{"notice"'):
                announce(WarningLine(f"warning: {json.loads(line)['notice']}"))
            else:
                last_line = line
        return last_line

    async def supervise(self) -> None:
        """Return when the server has exited in an orderly way, or after a repeated `stop`.

        Raises:
            LoscarError: If the server has failed, or could not be restarted.
        """
        num_restarts = 0
        while True:
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._child.process.wait(), LOG_ROTATION_INTERVAL_S)
            status = self._child.process.returncode
            if status is None:
                with suppress(OSError):  # A full disk must not end the run.
                    rotate_if_large(self._log_file)
            elif status in (0, PAUSED_EXIT_STATUS):
                if self._is_stopping or not self._is_replaced:
                    return
                num_restarts = 0
                await self.start()
            elif status == InterruptedRunError.exit_code and self._is_stopping:
                self.was_interrupted = True
                return
            elif status > 0 or self._is_stopping or num_restarts == MAX_RESTARTS:
                raise await self._child.read_error("the server failed", await self._output)
            else:
                log.warning("the server was killed; starting it again")
                num_restarts += 1
                await self.start()

    def stop(self) -> None:
        """Ask the server to save the run and exit. Further calls make it exit without waiting."""
        # A service manager may have sent SIGTERM to the server too, and a second SIGTERM would abort its checkpoint.
        number = signal.SIGTERM if self._is_stopping else signal.Signals["SIGUSR1"]
        if self._is_stopping or not self._is_replaced:  # Otherwise it is saving its run already.
            self._signal(number)
        self._is_stopping = True
