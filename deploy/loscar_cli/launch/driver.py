"""Passes the events of a launch's machines to its state machine, and carries out the effects."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from rich.live import Live
from rich.text import Text

from loscar_cli.launch.events import Announce, Effect, Event, Exit, Operation, Order, Perform, Tick
from loscar_cli.launch.state_machine import Launch
from loscar_cli.log_format import announce
from loscar_cli.monitor.display import make_console

log = logging.getLogger("loscar")

TICK_INTERVAL_S = 0.05


class Machine(Protocol):
    """This machine or a host."""

    async def run(self, report: Callable[[Event], None]) -> None:
        """Report events until the task is cancelled, and then close all connections."""

    def perform(self, order: Order) -> None:
        """Begin to carry out an order, without reporting an event meanwhile."""


class Driver:
    """Runs a launch in the current event loop.

    Args:
        machines: The machines by name. That of this one is `LOCAL`.
        pause_request: A file whose appearance counts as a signal, and that signal. None ignores such requests.
    """

    def __init__(
        self, launch: Launch, machines: Mapping[str, Machine], pause_request: tuple[Path, signal.Signals] | None
    ) -> None:
        self._pause_request = pause_request
        self._launch = launch
        self._machines = machines
        self._loop = asyncio.get_running_loop()
        self._exit: asyncio.Future[Exit] = self._loop.create_future()
        self._error: OSError | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._table = Live(console=make_console(sys.stderr), auto_refresh=False, transient=True)

    def on_signal(self, number: signal.Signals, _: bool = False) -> None:
        """Report a signal from within its handler, which may have interrupted the state machine."""
        self._loop.call_soon_threadsafe(self._report, number)

    async def run(self) -> Exit:
        """Return the launch's last effect, once all machines have closed their connections."""
        self._tasks = {name: asyncio.create_task(each.run(self._report)) for name, each in self._machines.items()}
        tasks, shown = list(self._tasks.values()), list[str]()
        try:
            while not (await asyncio.wait([self._exit], timeout=TICK_INTERVAL_S))[0]:
                self._report(Tick())
                if self._pause_request is not None and self._pause_request[0].exists():
                    self._pause_request[0].unlink(missing_ok=True)
                    self._report(self._pause_request[1])
                for task in tasks:
                    if task.done() and not task.cancelled():
                        task.result()
                if (lines := self._launch.table) and lines != shown:
                    shown = lines
                    self._table.start()
                    self._table.update(Text("\n".join(lines), no_wrap=True, overflow="ellipsis"), refresh=True)
            if self._error is not None:
                raise self._error
            return self._exit.result()
        finally:
            self._table.stop()
            for task in self._tasks.values():
                task.cancel()
            await asyncio.wait(tasks)

    def _report(self, event: Event) -> None:
        if self._exit.done():
            return
        try:
            effects = self._launch.on_event(event, time.monotonic())
        except Exception as error:  # The machine that has reported the event is not to blame.
            self._exit.set_exception(error)
            return
        if self._table.is_started and not self._launch.table:
            self._table.stop()
        for effect in effects:
            try:
                self._carry_out(effect)
            except OSError as error:  # Even with a full disk, the jobs must stop and the server must save the run.
                if self._error is None:
                    self._error = error
                    self.on_signal(signal.SIGTERM)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Perform(machine, Operation.DISCONNECT):
                self._tasks.pop(machine).cancel()  # A second cancellation would leave its forwarded ports open.
            case Perform(machine, order):
                self._machines[machine].perform(order)
            case Announce(text, None):
                announce(text)
            case Announce(text, int(level)):
                log.log(level, "%s", text)
            case Exit():
                self._exit.set_result(effect)
