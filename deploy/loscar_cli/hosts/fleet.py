"""The hosts that one command follows, and their combination with this machine's workers."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rich.live import Live
from rich.text import Text

from loscar_cli.hosts.remote_host import HostPhase, RemoteHost
from loscar_cli.hosts.shared_launch import SharedLaunch
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.monitor.display import make_console
from loscar_cli.monitor.status_text import format_host_problems
from loscar_cli.run_dir.reader import read_hosts
from loscar_core.errors import WorkerFailedError
from loscar_core.project.script_report import FailureRecord
from loscar_core.server.status import RunStatus
from loscar_core.system.signals import ShutdownSignalHandler

if TYPE_CHECKING:
    from loscar_cli.launch.run_monitor import RunMonitor
    from loscar_cli.launch.script import ScriptWorkers

log = logging.getLogger("loscar")

POLL_INTERVAL_S = 0.05
STATUS_INTERVAL_S = 0.2

MAX_PREPARATION_WAIT_S = 1200.0
"""The main worker waits this long for the first other host. A short script would otherwise end without the hosts."""

MAX_STRAGGLER_WAIT_S = 60.0
"""Once one host is ready, it waits only this long for the others, which can also join later."""

MAX_EPILOGUE_S = 5.0
"""After the main worker's script has ended, the other scripts get this long. Nobody needs their results."""

MAX_SILENCE_S = 5.0
"""A server that has not answered for this long cannot take further workers."""

QUIET_STOP_S = 3.0


class Fleet:
    """Runs a task for each host, and publishes the hosts' states.

    Attributes:
        main: The host that has the server, or None if this command does not follow one.
        monitor: Follows the run's server, once that is known.
        final_status: The run's last status, if a main host has ended without a monitor's seeing it.
    """

    def __init__(self, launch: SharedLaunch, hosts: Sequence[RemoteHost]) -> None:
        self.launch = launch
        self.hosts = hosts
        self.main = next((host for host in hosts if host.is_main), None)
        self._others = [host for host in hosts if not host.is_main]
        self.monitor: RunMonitor | None = None
        self.final_status: RunStatus | None = None
        self._tasks: dict[RemoteHost, asyncio.Task[None]] = {}
        self._table = Live(console=make_console(sys.stderr), auto_refresh=False, transient=True)
        self._has_warned = False

    @property
    def status(self) -> RunStatus:
        return self.final_status or (RunStatus() if self.monitor is None else self.monitor.status)

    def list_running(self) -> list[RemoteHost]:
        return [host for host, task in self._tasks.items() if not task.done()]

    def start(self) -> None:
        """Begin to prepare or to follow all hosts."""
        self._tasks = {host: asyncio.create_task(host.run(), name=host.name) for host in self.hosts}
        self._watching = asyncio.create_task(self._watch(), name="hosts")

    async def _watch(self) -> None:
        while True:
            self.publish()
            self._warn_if_start_is_blocked()
            await asyncio.sleep(STATUS_INTERVAL_S)

    def publish(self) -> None:
        """Update the hosts' states for the terminal, and through their files for the server."""
        monitor = self.monitor
        self.launch.is_finished = self.status.phase == "finished"
        self.launch.accepts_workers = (
            bool(monitor and monitor.silence_s < MAX_SILENCE_S) and not self.launch.is_finished
        )
        for host, task in self._tasks.items():
            host.update_status(self.status, has_ended=task.done())
        lines = Text("\n".join(format_table(self.hosts)), no_wrap=True, overflow="ellipsis")
        self._table.update(lines, refresh=self._table.is_started)

    def _warn_if_start_is_blocked(self) -> None:
        running, status = self.list_running(), self.status
        num_machines = len(running) + (self.launch.record.main_host is None)
        is_blocked = (
            len(running) < len(self.hosts) and status.elapsed_s < 0 and (status.min_workers or 1) > num_machines
        )
        if is_blocked and self.launch.accepts_workers and not (self._has_warned or self.launch.is_stopping):
            self._has_warned = True
            log.warning(
                "the run still waits for %d workers. To start with fewer, lower --min-workers", status.min_workers
            )

    async def wait_for_preparation(self, is_over: Callable[[], bool]) -> None:
        """Show a line for each host until enough of them are installed, and then let the main worker begin."""
        main, workers = self.main, self._others

        def are_settled() -> bool:
            return is_over() or not any(host.is_preparing for host in workers)

        with self._table:
            if main is not None:
                await wait_until(lambda: is_over() or not main.is_preparing)
            await wait_until(lambda: are_settled() or any(host.job.device for host in workers), MAX_PREPARATION_WAIT_S)
            await wait_until(are_settled, MAX_STRAGGLER_WAIT_S)
        self.publish()
        self.launch.is_prepared = True
        if not is_over():
            announce(*format_table(self.hosts))

    async def close(self) -> None:
        """End the hosts' jobs while the server still runs, and wait for a main host's files."""
        if self.status.phase == "finished":
            await self._let_hosts_finish(splits_work=bool(self.status.config["split_work"]))

        self.launch.is_stopping = True
        for host in self.list_running():
            if host.outage and not host.is_main:
                log.warning("%s is unreachable. Its processes stop by themselves, and its files stay there", host.name)
            if host.outage or host.phase in (HostPhase.CONNECTING, HostPhase.COPYING):
                self._tasks[host].cancel()

        loop = asyncio.get_running_loop()
        notice = loop.call_later(QUIET_STOP_S, self._announce_waiting)

        def abandon(*_: object) -> None:
            loop.call_soon_threadsafe(self._cancel)

        with ShutdownSignalHandler(abandon):
            await wait_until(lambda: all(host.is_main for host in self.list_running()))
            self.launch.is_stopping_server = True
            await wait_until(lambda: not self.list_running())
        notice.cancel()
        self._watching.cancel()

    def _announce_waiting(self) -> None:
        names = ", ".join(host.name for host in self.list_running())
        announce(f"Waiting for {names}. Ctrl+C skips this; the next launch fetches any missing files.")

    async def detach(self) -> None:
        """Close the SSH connections, and leave the hosts' jobs running."""
        self.publish()
        self._watching.cancel()
        if (main := self.main) is not None:
            states = read_hosts(self.launch.run_dir)
            await wait_until(lambda: main.sent_states == states, QUIET_STOP_S)
        self._cancel()
        await wait_until(lambda: not self.list_running())

    def _cancel(self) -> None:
        for task in self._tasks.values():
            task.cancel()

    def announce_problems(self) -> None:
        announce(*map(WarningLine, format_host_problems(host.status for host in self.hosts)))

    def describe_failures(self) -> str:
        return "; ".join(f"{host.name}: {host.status.reason}" for host in self.hosts)

    async def _let_hosts_finish(self, *, splits_work: bool) -> None:
        """After the end of the run, wait for the work on the hosts that is still of use, or for a signal."""

        def list_busy() -> list[RemoteHost]:
            return [] if self.launch.is_stopping else [host for host in self.list_running() if not host.outage]

        def list_needed() -> list[str]:
            # With only short runs, a slow host would never complete its installation. And without split work, each
            # script may save results of its own.
            return [host.name for host in list_busy() if host.is_preparing or not splits_work]

        await wait_until(lambda: not list_busy(), MAX_EPILOGUE_S)
        if names := list_needed():
            announce(f"Waiting for the installation or the script on {', '.join(names)}. Ctrl+C skips this.")
        await wait_until(lambda: not list_needed())
        if not splits_work:
            for host in self._others:
                if host.job.device:
                    announce(f"The files of {host.name} are in {host.project} there.")


class FleetWorkers:
    """Takes the place of `ScriptWorkers` in `supervise`, if this machine is the main worker of a fleet.

    Attributes:
        error: After `close`, the error with which the launch must end, because no host has survived until its first
            step. It is None if the main worker's exit status already shows a failure.
    """

    def __init__(self, fleet: Fleet, local: ScriptWorkers) -> None:
        self.error: WorkerFailedError | None = None
        self.stop_signal: signal.Signals | None = None
        self._fleet = fleet
        self._local = local
        self._guard: asyncio.Task[None] | None = None
        self._needs_hosts = False  # Whether the launch counts as failed if all hosts have.

    @property
    def failure(self) -> FailureRecord | None:
        return self._local.failure

    @property
    def status_before_others(self) -> int | None:
        return self._local.status_before_others

    @property
    def has_main_exited(self) -> bool:
        return self._local.has_main_exited

    @contextmanager
    def started(self, seed: int | None) -> Iterator[None]:
        """Start this machine's workers, and begin to prepare all hosts."""
        with self._local.started(seed, on_signal=self.stop):
            self._fleet.start()
            yield

    def stop(self, number: signal.Signals) -> None:
        """Ask all workers to leave the run."""
        self.stop_signal = self.stop_signal or number
        self._fleet.launch.is_stopping = True
        self._local.stop(number)

    async def train(self, monitor: RunMonitor) -> int:
        """Wait until the hosts are prepared, train, and return the exit status of this machine's command."""
        self._fleet.monitor = monitor
        self._fleet.launch.read_server_addresses()
        await self._fleet.wait_for_preparation(self._is_over)
        self._guard = asyncio.create_task(self._stop_when_all_failed(monitor))
        await asyncio.wait([self._guard], timeout=None if self._have_all_failed() else 0)
        status = await self._local.train(monitor)
        self._needs_hosts |= status == 0
        return status

    def _is_over(self) -> bool:
        return self.stop_signal is not None or self.has_main_exited

    def _have_all_failed(self) -> bool:
        """Return whether every host has failed before its first step."""
        hosts = self._fleet.hosts
        have_failed = all(host.status.state == "failed" and not host.has_trained for host in hosts)
        return bool(hosts) and have_failed and not self._fleet.list_running()

    async def _stop_when_all_failed(self, monitor: RunMonitor) -> None:
        """Pause the run if this machine would train alone. After the run's end, its script may save its results."""
        await wait_until(self._have_all_failed)
        await monitor.refresh()  # A host may have trained since the last status.
        self._fleet.publish()
        if self._have_all_failed() and not (self._is_over() or monitor.is_finished):
            self._needs_hosts = True
            self.stop(signal.SIGTERM)

    async def close(self) -> None:
        """End the hosts' jobs, and tell the user which hosts have failed or never trained."""
        if self._guard is not None:
            self._guard.cancel()
        await self._fleet.close()
        self._fleet.publish()
        if self._needs_hosts and self._have_all_failed():
            text = f"every host has failed before its first step. {self._fleet.describe_failures()}"
            hint = "correct the causes as advised above, or omit --hosts to train only on this machine"
            self.error = WorkerFailedError(text).with_hint(hint)
        else:
            self._fleet.announce_problems()


def format_table(hosts: Sequence[RemoteHost]) -> list[str]:
    """Return the lines of a table with each host's device, versions and state."""
    rows = [["host", "device", "Python", "PyTorch", "state"]]
    for host in hosts:
        state = f"{host.status.state}, main worker" if host.is_main else host.status.state
        cells = host.job.device, host.python_version, host.job.torch_version
        rows.append([host.name, *(cell or "–" for cell in cells), (host.is_preparing and host.progress) or state])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


async def wait_until(condition: Callable[[], object], timeout_s: float = float("inf")) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
