"""Follows hosts whose server belongs to another command: one on the main host, or one in another terminal."""

from __future__ import annotations

import asyncio
import logging
import signal
from contextlib import suppress

from loscar_cli.hosts.fleet import POLL_INTERVAL_S, Fleet, wait_until
from loscar_cli.launch.run_monitor import monitor_run
from loscar_cli.log_format import announce
from loscar_cli.run_dir.reader import read_statuses
from loscar_core.errors import ConnectError, LoscarError, WorkerFailedError
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_proto.rpc.auth import ClientSecurity

log = logging.getLogger("loscar")

MAX_JOINED_WAIT_S = 30.0
"""Once all hosts have joined, `--detach` waits this long for their first batches. A slow host may never get one."""


class RunWatcher:
    """Watches a fleet until its jobs end, or until the user leaves them alone.

    Ctrl+C stops the jobs. A closed terminal acts like `--detach`, and any other signal ends only this command.

    Args:
        detaches: Whether to return as soon as the hosts train.
    """

    def __init__(self, fleet: Fleet, *, detaches: bool) -> None:
        self._fleet = fleet
        self._launch = fleet.launch
        self._main = fleet.main
        self._detaches = detaches
        self._is_interrupted = False
        self._must_exit = False

    def _on_signal(self, number: signal.Signals, _: bool) -> None:
        self._is_interrupted |= number == signal.SIGINT
        self._launch.is_stopping |= self._is_interrupted
        self._detaches = True
        self._must_exit |= number.name != "SIGHUP"

    def _has_ended(self) -> bool:
        running = self._fleet.list_running()
        return not running if self._main is None else self._main not in running

    def _is_over(self) -> bool:
        return self._must_exit or self._has_ended()

    async def watch(self, *, shows_table: bool) -> int | None:
        """Return the exit status of the main host's command or of the added hosts, or None after detaching.

        Raises:
            ConnectError: If the run may still be going on, but its main host is unreachable.
            WorkerFailedError: If the command has only added hosts, and one of them has failed.
        """
        fleet = self._fleet
        with ShutdownSignalHandler(self._on_signal):
            fleet.start()
            monitoring = asyncio.create_task(self._monitor_server(), name="status")
            try:
                if shows_table:
                    await fleet.wait_for_preparation(self._is_over)
                self._launch.is_prepared = True
                await self._wait_for_training()
                await wait_until(lambda: self._is_over() or self._detaches)
                if not (self._is_interrupted or self._has_ended()):
                    await self._detach()
                    return None
                self._read_final_status()
                await fleet.close()
            finally:
                monitoring.cancel()
                if self._main is not None:
                    self._launch.remove_server_addresses()
        return self._conclude()

    async def _monitor_server(self) -> None:
        """Wait until the run's server has published its addresses here, and follow its status."""
        launch = self._launch
        while True:
            with suppress(LoscarError, OSError):
                async with monitor_run(launch.read_local_url(), ClientSecurity(), connect_timeout_s=0) as monitor:
                    monitor.is_muted = True  # The server's own command prints the run's progress.
                    if monitor.status.run_name == launch.run_dir.name:
                        self._fleet.monitor = monitor
                        launch.read_server_addresses()
                        await asyncio.Future()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _wait_for_training(self) -> None:
        list_running = self._fleet.list_running
        await wait_until(lambda: self._is_over() or all(host.has_joined for host in list_running()))
        await wait_until(lambda: self._is_over() or all(host.has_trained for host in list_running()), MAX_JOINED_WAIT_S)
        if self._main is None and not (self._is_over() or self._detaches):
            announce(f"{self._describe_training()} Ctrl+C removes only the hosts of this command.")

    def _describe_training(self) -> str:
        names = ", ".join(host.name for host in self._fleet.list_running() if host.has_joined)
        return f"{self._launch.run_dir.name} now runs on {names}." if names else "No host has begun to train."

    async def _detach(self) -> None:
        fleet = self._fleet
        description = self._describe_training()
        tunneled = [host.name for host in fleet.list_running() if host.job.uses_tunnel]
        await fleet.detach()
        fleet.announce_problems()
        announce(description)
        if self._main is not None:
            announce(
                "Follow it with `loscar status` or `loscar logs`. Repeat the command to attach, or to fetch its files."
            )
        for name in tunneled:
            log.warning("%s has lost its tunnel, and trains again when you attach. --nat would avoid that", name)

    def _read_final_status(self) -> None:
        if self._main is not None and not self._launch.record.is_active:
            self._fleet.final_status = next(reversed(read_statuses(self._launch.run_dir)), None)

    def _conclude(self) -> int:
        fleet, main = self._fleet, self._main
        self._read_final_status()
        fleet.publish()
        status = 0
        if main is not None:
            if self._launch.record.is_active:
                text = f"{self._launch.run_dir.name} may still be running on {main.name}, and its files are not fetched"
                raise ConnectError(text).with_hint("repeat the command to attach to it again")
            status = main.exit_status
        elif any(host.status.state == "failed" for host in fleet.hosts):
            raise WorkerFailedError(fleet.describe_failures()).with_hint("correct the causes, and repeat the command")
        fleet.announce_problems()
        return 128 + signal.SIGINT if self._is_interrupted else status
