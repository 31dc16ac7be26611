"""This machine's part in a launch whose server belongs to another command: on the main host, or in another terminal."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.launch.driver import TICK_INTERVAL_S, Driver, Machine
from loscar_cli.launch.events import LOCAL, Event, Exit, Order
from loscar_cli.launch.run_history import PAUSE_FILE
from loscar_cli.launch.run_monitor import monitor_run
from loscar_cli.launch.state_machine import Launch
from loscar_core.errors import LoscarError
from loscar_core.project.trainings import split_training
from loscar_core.system.signals import ShutdownSignalHandler
from loscar_proto.rpc.auth import ClientSecurity


class WatchingMachine(NamedTuple):
    """Reports the run's status, once its server has published its addresses here."""

    fleet: FleetFiles

    async def launch(self, launch: Launch, hosts: Mapping[str, Machine]) -> Exit:
        """Run a launch to its end."""
        # The request of `loscar pause` is not for a command that only adds hosts.
        pause_request = (self.fleet.run_dir / PAUSE_FILE, signal.SIGINT) if self.fleet.dashboard else None
        driver = Driver(launch, {LOCAL: self, **hosts}, pause_request)
        try:
            with ShutdownSignalHandler(driver.on_signal):
                return await driver.run()
        finally:
            if self.fleet.dashboard:
                self.fleet.remove_server_addresses()

    async def run(self, report: Callable[[Event], None]) -> None:
        while True:
            with suppress(LoscarError, OSError):
                async with monitor_run(self.fleet.read_local_url(), ClientSecurity(), 0, report) as monitor:
                    monitor.is_muted = True  # The server's own command prints the run's progress.
                    if split_training(monitor.status.run_name)[0] == self.fleet.run_dir.name:
                        report(monitor.status)
                        await asyncio.Future()
            await asyncio.sleep(TICK_INTERVAL_S)

    def perform(self, order: Order) -> None:
        raise AssertionError(f"a machine without a server has got the order {order}")
