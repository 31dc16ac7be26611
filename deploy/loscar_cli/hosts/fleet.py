"""The workers of `loscar launch --hosts`: those on the hosts, and this machine's unless a host is the main worker."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from importlib import metadata
from typing import TYPE_CHECKING

from loscar_cli.hosts.remote_host import HostPhase, RemoteHost, SharedLaunch
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.monitor.status_text import format_host_problems
from loscar_cli.run_dir.reader import HOSTS_FILE
from loscar_core.errors import WorkerFailedError
from loscar_core.server.status import HostStatus, RunStatus
from loscar_core.system.atomic_files import BestEffortWrites, write_json
from loscar_core.system.script_report import SCRIPT_PENDING_FILE, FailureRecord
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_proto.rpc.address import is_loopback, parse_address
from loscar_proto.rpc.join_url import JoinUrl

if TYPE_CHECKING:
    from loscar_cli.launch.run_monitor import RunMonitor
    from loscar_cli.launch.script import ScriptWorkers

log = logging.getLogger("loscar")

POLL_INTERVAL_S = 0.05
STATUS_INTERVAL_S = 0.2

MAX_PREPARATION_WAIT_S = 1200.0
"""This machine's script waits this long for the first host. A short script would otherwise end without the hosts."""

MAX_STRAGGLER_WAIT_S = 60.0
"""Once one host is ready, it waits only this long for the others, which can also join later."""

MAX_EPILOGUE_S = 5.0
"""After the main worker's script has ended, the other scripts get this long. Nobody needs their results."""

QUIET_STOP_S = 3.0


class Fleet:
    """Takes the place of `ScriptWorkers` in `supervise`.

    Args:
        main: The workers of this machine, or the one of `hosts` that is the main worker.

    Attributes:
        error: After `close`, the error with which the launch must end, because no host has survived until its first
            step. It is None if the main worker's exit status already shows a failure.
    """

    def __init__(self, launch: SharedLaunch, hosts: Sequence[RemoteHost], main: ScriptWorkers | RemoteHost) -> None:
        self._launch = launch
        self._hosts = hosts
        self._main = main
        self._local = None if isinstance(main, RemoteHost) else main
        self._tasks: dict[RemoteHost, asyncio.Task[None]] = {}
        self._monitor: RunMonitor | None = None
        self._watching: asyncio.Task[None] | None = None
        self._published: list[HostStatus] = []
        self._best_effort = BestEffortWrites(HOSTS_FILE)
        self._has_shown_table = False
        self._has_aborted = False
        self._local_status: int | None = None
        self.stop_signal: signal.Signals | None = None
        self.error: WorkerFailedError | None = None

    @property
    def failure(self) -> FailureRecord | None:
        return self._main.failure

    @property
    def status_before_others(self) -> int | None:
        return None if self._local is None else self._local.status_before_others

    @property
    def has_main_exited(self) -> bool:
        return self._tasks[self._main].done() if isinstance(self._main, RemoteHost) else self._main.has_main_exited

    @contextmanager
    def started(self, seed: int | None) -> Iterator[None]:
        """Begin to prepare all hosts, and start this machine's workers."""
        handler = ShutdownSignalHandler(lambda number, _: self.stop(number))
        with handler if self._local is None else self._local.started(seed, on_signal=self.stop):
            for host in self._hosts:
                self._tasks[host] = asyncio.create_task(host.run(), name=host.name)
                self._tasks[host].add_done_callback(lambda _: self._warn_if_start_is_blocked())
            self._publish()
            yield

    def invite(self, join_url: str) -> None:
        """Give the hosts the join URL of the server, which now listens."""
        url = JoinUrl.parse(join_url)
        addresses = [address for address in url.split(",") if not is_loopback(parse_address(address, "server")[0])]
        self._launch.join_url = addresses, f"{url.fingerprint}.{url.token}"

    def stop(self, number: signal.Signals) -> None:
        """Ask all workers to leave the run."""
        self.stop_signal = self.stop_signal or number
        self._launch.is_stopping = True
        if self._local is not None:
            self._local.stop(number)

    async def train(self, monitor: RunMonitor) -> int:
        """Show the hosts once they are prepared, and return the exit status of the main worker's command."""
        self._monitor = monitor
        self._watching = asyncio.create_task(self._watch(monitor), name="hosts")
        self._warn_if_start_is_blocked()
        if isinstance(self._main, RemoteHost):
            return await self._follow_main_host(self._main, monitor)
        await self._wait_for_preparation()
        await self._stop_if_all_failed(monitor)
        self._local_status = await self._main.train(monitor)
        return self._local_status

    async def _watch(self, monitor: RunMonitor) -> None:
        while True:
            self._publish()
            await self._stop_if_all_failed(monitor)
            await asyncio.sleep(STATUS_INTERVAL_S)

    def _publish(self) -> None:
        """Update the hosts' states, and pass the changes to the terminal, and through a file to the server."""
        run = RunStatus() if self._monitor is None else self._monitor.status
        for host, task in self._tasks.items():
            previous = host.status.state
            host.update_status(run, has_ended=task.done())
            if self._has_shown_table and host.status.state in {"starting", "training"} - {previous}:
                announce(f"{host.name}: {host.status.state}")

        statuses = [host.status for host in self._hosts]
        if statuses != self._published:
            with self._best_effort:
                self._launch.run_dir.mkdir(exist_ok=True)
                write_json(self._launch.run_dir / HOSTS_FILE, [asdict(status) for status in statuses])
                self._published = statuses

    def _have_all_failed(self) -> bool:
        """Return whether this machine is the main worker, and every host has failed before its first step."""
        failed = [host for host, task in self._tasks.items() if task.done() and host.status.state == "failed"]
        have_all_failed = bool(failed) and len(failed) == len(self._hosts)
        return self._local is not None and have_all_failed and not any(host.has_trained for host in failed)

    async def _stop_if_all_failed(self, monitor: RunMonitor) -> None:
        """Pause the run if this machine would train alone. After the run's end, its script may save its results."""
        if self._is_over() or monitor.is_finished or not self._have_all_failed():
            return
        await monitor.refresh()  # A host may have trained since the last status.
        self._publish()
        if self._have_all_failed() and not (self._is_over() or monitor.is_finished):
            self._has_aborted = True
            self.stop(signal.SIGTERM)

    async def _follow_main_host(self, main: RemoteHost, monitor: RunMonitor) -> int:
        # Until the script has ended and its files are here, the same command must return to this run.
        pending = self._launch.run_dir / SCRIPT_PENDING_FILE
        if monitor.status.config["split_work"]:
            pending.touch()

        # The host's own output includes the run's progress and summary.
        monitor.own_names = [main.name]
        with monitor.muted():
            await self._wait_for_preparation()
            await _wait_until(self._is_over)
            await monitor.summarize()
        if not self.has_main_exited:
            return 128 + (self.stop_signal or 0)
        if main.exit_status == 0 and self.stop_signal is None:
            pending.unlink(missing_ok=True)
        return main.exit_status

    def _is_over(self) -> bool:
        return self.stop_signal is not None or self.has_main_exited

    async def _wait_for_preparation(self) -> None:
        def is_settled() -> bool:
            return self._is_over() or not any(host.is_preparing for host in self._hosts)

        await _wait_until(lambda: is_settled() or any(host.job.device for host in self._hosts), MAX_PREPARATION_WAIT_S)
        await _wait_until(is_settled, MAX_STRAGGLER_WAIT_S)
        self._publish()
        if not self._is_over():
            announce(*format_table(self._hosts, self._main))
            self._has_shown_table = True

    def _warn_if_start_is_blocked(self) -> None:
        if self._monitor is None or self._is_over() or not any(task.done() for task in self._tasks.values()):
            return
        status = self._monitor.status
        num_machines = sum(not task.done() for task in self._tasks.values()) + (self._local is not None)
        if status.elapsed_s < 0 and (status.min_workers or 1) > num_machines:
            log.warning(
                "the run still waits for %d workers. To start with fewer, lower --min-workers", status.min_workers
            )

    async def close(self) -> None:
        """End the hosts' jobs while the server still runs, wait for the main worker's files, and name failed hosts."""

        def are_done() -> bool:
            return all(task.done() for task in self._tasks.values())

        if self._monitor is not None and self._monitor.is_finished:
            await self._let_hosts_finish(splits_work=bool(self._monitor.status.config["split_work"]))

        self._launch.is_stopping = True
        for host, task in self._tasks.items():
            if host.outage and not task.done():
                log.warning("%s is unreachable. Its processes stop by themselves, and its files stay there", host.name)
            if host.outage or host.phase in (HostPhase.CONNECTING, HostPhase.COPYING):
                task.cancel()
        loop = asyncio.get_running_loop()
        with ShutdownSignalHandler(lambda *_: self._abandon(loop)):
            await _wait_until(are_done, QUIET_STOP_S)
            if busy := [host.name for host, task in self._tasks.items() if not task.done()]:
                announce(
                    f"Waiting for {', '.join(busy)}. Ctrl+C skips this; the next launch fetches any missing files."
                )
            await _wait_until(are_done)
        self._conclude()

    def _conclude(self) -> None:
        """Publish the hosts' last states, and tell the user which hosts have failed or never trained."""
        if self._watching is not None:
            self._watching.cancel()
        self._publish()
        if self._have_all_failed() and (self._has_aborted or self._local_status == 0):
            causes = "; ".join(f"{host.name}: {host.status.reason}" for host in self._hosts)
            self.error = WorkerFailedError(f"every host has failed before its first step. {causes}").with_hint(
                "correct the causes as advised above, or omit --hosts to train only on this machine"
            )
        else:
            announce(*map(WarningLine, format_host_problems(host.status for host in self._hosts)))

    async def _let_hosts_finish(self, *, splits_work: bool) -> None:
        """After the end of the run, wait for the work on the hosts that is still of use, or for a signal."""

        def list_busy() -> list[RemoteHost]:
            running = (host for host, task in self._tasks.items() if not (task.done() or host.outage))
            return [] if self._launch.is_stopping else list(running)

        def list_needed() -> list[str]:
            # With only short runs, a slow host would never complete its installation. And without split work, each
            # script may save results of its own.
            return [host.name for host in list_busy() if host.is_preparing or not splits_work]

        await _wait_until(lambda: not list_busy(), MAX_EPILOGUE_S)
        if names := list_needed():
            announce(f"Waiting for the installation or the script on {', '.join(names)}. Ctrl+C skips this.")
        await _wait_until(lambda: not list_needed())
        if not splits_work:
            announce(
                *(f"The files of {host.name} are in {host.project} there." for host in self._hosts if host.job.device)
            )

    def _abandon(self, loop: asyncio.AbstractEventLoop) -> None:
        for task in self._tasks.values():
            loop.call_soon_threadsafe(task.cancel)


def format_table(hosts: Sequence[RemoteHost], main: object) -> list[str]:
    """Return the lines of a table with each host's device, versions and state."""
    rows = [["host", "device", "Python", "PyTorch", "LOSCAR", "state"]]
    for host in hosts:
        version = metadata.version("loscar") if host.job.device else ""
        state = f"{host.status.state}, main worker" if host is main else host.status.state
        cells = host.name, host.job.device, host.python_version, host.job.torch_version, version, state
        rows.append([cell or "–" for cell in cells])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


async def _wait_until(condition: Callable[[], bool], timeout_s: float = float("inf")) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
