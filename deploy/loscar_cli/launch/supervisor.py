"""Runs a server and its workers side by side, until their run has finished or is paused."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from loscar_cli.launch.local_server import LocalServer
from loscar_cli.launch.run_history import VACANCY_FILE
from loscar_cli.launch.run_monitor import RunMonitor, monitor_run
from loscar_cli.log_format import announce
from loscar_cli.monitor.run_state import OUTAGE_REASONS
from loscar_core.server.status import RunStatus
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.auth import ClientSecurity

MAX_ABSENCE_S = 120.0
"""The server waits this long for the return of its last worker."""

QUIET_STOP_S = 3.0

CONNECT_TIMEOUT_S = 12.0
POLL_INTERVAL_S = 0.1


class Workers(Protocol):
    """The workers that a command has started. `ScriptWorkers` describes the members."""

    stop_signal: signal.Signals | None

    @property
    def status_before_others(self) -> int | None: ...

    def started(self, seed: int | None) -> AbstractContextManager[None]: ...

    async def train(self, monitor: RunMonitor) -> int: ...

    def stop(self, number: signal.Signals) -> None: ...

    async def close(self) -> None:
        """Wait for the workers that need the server in order to end."""


class Outcome(NamedTuple):
    """The exit status of the training command, and the run's last status.

    `run` is None if a signal has arrived before the server was ready, or another `launch` has taken the run over.
    """

    exit_status: int
    run: RunStatus | None


async def supervise(
    server: LocalServer,
    workers: Workers,
    *,
    address: str,
    run_dir: Path,
    seed: int | None,
    on_ready: Callable[[dict[str, str]], None],
    advise: Callable[[int], list[str]],
    reconnect_wait_s: float = 0.0,
) -> Outcome:
    """Start the server and the workers, print the run's progress, and stop the server when nobody trains anymore.

    Args:
        address: The server's address for this machine, in the syntax of `parse_server`.
        seed: The seed of the scripts, or None if each must read different batches.
        on_ready: Receives the addresses that the server announces, before the workers join.
        advise: Returns the lines to print if the first worker exits with the given status while others train on.
        reconnect_wait_s: Seconds for which the workers of an earlier server may still appear.

    Raises:
        LoscarError: If the server fails, or the command cannot be started or never joins.
    """
    vacancy = run_dir / VACANCY_FILE
    with workers.started(seed):
        # The scripts import PyTorch while the server starts.
        starting = asyncio.create_task(server.start())
        while not (starting.done() or workers.stop_signal):
            await asyncio.wait([starting], timeout=POLL_INTERVAL_S)
        if not starting.done() or starting.exception():
            await workers.close()
            if workers.stop_signal:
                return Outcome(128 + workers.stop_signal, None)  # The server exits with this process.
        addresses = starting.result()

        supervision = asyncio.create_task(server.supervise(), name="server")
        supervision.add_done_callback(lambda _: workers.stop(signal.SIGTERM))
        try:
            async with monitor_run(parse_server(address), ClientSecurity(), CONNECT_TIMEOUT_S) as monitor:
                on_ready(addresses)
                reconnected_s = time.monotonic() + reconnect_wait_s

                # Train until the first worker has exited.
                training = asyncio.create_task(workers.train(monitor))
                while not (training.done() or workers.status_before_others):
                    await asyncio.wait([training], timeout=POLL_INTERVAL_S)
                status = workers.status_before_others or await training

                # If that worker has failed, the other workers still need the server.
                if await _serve_other_workers(monitor, workers, vacancy, advise(status), reconnected_s):
                    announce(f"Another `loscar launch` continues {run_dir.name}.")
                    workers.stop(signal.SIGTERM)
                    return Outcome(await training, None)
                return Outcome(await training, monitor.status)
        finally:
            await workers.close()
            await _stop_server(server, supervision)
            vacancy.unlink(missing_ok=True)


async def _serve_other_workers(
    monitor: RunMonitor, workers: Workers, vacancy: Path, advice: list[str], reconnected_s: float
) -> bool:
    """After this machine's command has failed, wait until the others have finished or left, or a signal arrives.

    Args:
        reconnected_s: The `time.monotonic()` until which workers of an earlier server may still appear.

    Returns:
        Whether another `launch` has asked for the run meanwhile, by deleting the file `vacancy`.
    """

    def has_other_workers() -> bool:
        if workers.status_before_others:
            return True
        last_departures = {left.name: left for left in monitor.status.departures}.values()
        absent = [left.name for left in last_departures if left.reason in OUTAGE_REASONS and left.ago_s < MAX_ABSENCE_S]
        return not {*absent, *(member.name for member in monitor.status.members)} <= set(monitor.own_names)

    def is_over() -> bool:
        return monitor.is_finished or workers.stop_signal is not None  # The server's exit stops the workers too.

    while not (is_over() or has_other_workers()) and time.monotonic() < reconnected_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
    if is_over() or not has_other_workers():
        return False
    vacancy.touch()
    announce("The script has ended here, and the other workers continue. Ctrl+C saves the run and pauses it.", *advice)
    while has_other_workers() and not is_over():
        if not vacancy.exists():
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    await monitor.summarize()
    return False


async def _stop_server(server: LocalServer, supervision: asyncio.Task[None]) -> None:
    with ShutdownSignalHandler(lambda *_: server.stop()):
        server.stop()
        done, _ = await asyncio.wait([supervision], timeout=QUIET_STOP_S)
        if not done:
            announce("Waiting until the run is saved and the other machines have what they need. Ctrl+C skips this.")
        await supervision
