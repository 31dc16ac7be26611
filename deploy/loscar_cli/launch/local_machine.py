"""Carries out a launch's orders for this machine's server and workers, and reports what they do."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from loscar_cli.launch.driver import Driver, Machine
from loscar_cli.launch.events import LOCAL, Event, Exit, LocalAction, LocalState, OfferRun, Order, ServeTraining
from loscar_cli.launch.local_server import LocalServer
from loscar_cli.launch.run_history import PAUSE_FILE, VACANCY_FILE
from loscar_cli.launch.run_monitor import monitor_run
from loscar_cli.launch.script import ScriptWorkers
from loscar_cli.launch.state_machine import Launch
from loscar_cli.log_format import announce
from loscar_cli.run_dir.training_records import record_trainings, release_checkpoints
from loscar_core.project.script_report import Report
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.auth import ClientSecurity

CONNECT_TIMEOUT_S = 12.0
POLL_INTERVAL_S = 0.1


@dataclass
class LocalMachine:
    """A server, and the workers beside it.

    Attributes:
        address: The server's address for this machine, in the syntax of `parse_server`.
        on_ready: Receives the addresses that the server announces, before the workers join.
        advise: Returns the lines to print if the first worker exits with the given status while others train on.
        keeps_checkpoints: Whether a finished training keeps more than its last checkpoint.
    """

    server: LocalServer
    workers: ScriptWorkers
    address: str
    run_dir: Path
    on_ready: Callable[[dict[str, str]], None]
    advise: Callable[[int], list[str]] = field(default=lambda _: [])
    keeps_checkpoints: bool = True

    def __post_init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[Any]] = {}  # In the order in which their errors take precedence.
        self._vacancy = self.run_dir / VACANCY_FILE
        self._is_offered = False
        self._trainings: dict[int, Report] = {}

    async def launch(self, launch: Launch, hosts: Mapping[str, Machine], seed: int | None) -> Exit:
        """Run a launch to its end. `seed` is that of the scripts, or None if each must read different batches.

        Raises:
            LoscarError: If the server fails, or the command cannot be started or never joins.
        """
        driver = Driver(launch, {LOCAL: self, **hosts}, (self.run_dir / PAUSE_FILE, signal.SIGTERM))
        with self.workers.started(seed, on_signal=driver.on_signal):
            self._start("server", self._serve())
            outcome = await driver.run()
            # A signal for the whole process group also ends a server that is still starting.
            for task in self._tasks.values() if "status" in self._tasks or not self.workers.stop_signal else ():
                if not task.cancelled():
                    task.result()
        return outcome

    async def run(self, report: Callable[[Event], None]) -> None:
        self._report = report
        try:
            while True:
                self._observe()
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            self._vacancy.unlink(missing_ok=True)
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def perform(self, order: Order) -> None:
        match order:
            case signal.Signals():
                self.workers.stop(order)
            case LocalAction.TRAIN:
                self._start("training", self._train())
            case OfferRun(status):
                self._vacancy.touch()
                self._is_offered = True
                text = "The script has ended here, and the other workers continue. Ctrl+C saves the run and pauses it."
                announce(text, *self.advise(status))
            case ServeTraining(number, max_awaited):
                if not self.keeps_checkpoints:
                    release_checkpoints(self.run_dir)
                self.server.select_training(number, max_awaited)
                self.server.replace()
            case LocalAction.SUMMARIZE:
                self._monitor.announce_summary()
                self._monitor.is_muted = True
            case LocalAction.STOP_SERVER if "status" in self._tasks:
                self._tasks["status"].cancel()
                self.server.stop()
            case LocalAction.STOP_SERVER:
                self._tasks["server"].cancel()  # It has nothing to save yet, and exits with this process.

    def _start(self, name: str, work: Coroutine[Any, Any, Any]) -> None:
        self._tasks[name] = asyncio.create_task(work, name=name)
        self._tasks[name].add_done_callback(lambda _: self._observe())

    async def _serve(self) -> None:
        self._start("status", self._follow_run(await self.server.start()))
        await self.server.supervise()

    async def _follow_run(self, addresses: dict[str, str]) -> None:
        server = parse_server(self.address)
        async with monitor_run(server, ClientSecurity(), CONNECT_TIMEOUT_S, self._report) as self._monitor:
            self.on_ready(addresses)
            self._report(self._monitor.status)
            await asyncio.Future()

    async def _train(self) -> int:
        status = await self.workers.train(self._monitor)
        self._report(self._monitor.status)  # The summary has refreshed it.
        return status

    def _observe(self) -> None:
        ended = {name: task for name, task in self._tasks.items() if task.done() and not task.cancelled()}
        failed = {name for name, task in ended.items() if task.exception()}
        if (trainings := self.workers.list_trainings()).keys() != self._trainings.keys():
            self._trainings = trainings
            record_trainings(self.run_dir, trainings)
        state = LocalState(
            training=max(trainings, default=0),
            worker_names=frozenset(self.workers.names),
            has_first_exited=self.workers.has_main_exited,
            early_status=self.workers.status_before_others if "training" in self._tasks else None,
            exit_status=ended["training"].result() if "training" in ended.keys() - failed else None,
            is_claimed=self._is_offered and not self._vacancy.exists(),
            has_failed=bool(failed - {"server"}),
            has_server_exited=self._tasks["server"].done(),
        )
        self._report(state)
