"""Tests the monitor of `loscar launch` and `loscar join` against a server that exits."""

from __future__ import annotations

import asyncio
import signal

from loscar_cli.launch.run_monitor import monitor_run
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.processes.commands import Processes


def test_poll_that_fails_does_not_cancel_the_summary(processes: Processes) -> None:
    """A failed request closes the channel, which cancels every other call on it."""
    server = processes.server()

    async def summarize_while_polling() -> list[BaseException | None]:
        async with monitor_run(server.address, ClientSecurity(), 30) as monitor:
            server.signal(signal.SIGKILL)
            server.wait()
            tasks = [asyncio.create_task(monitor.refresh())]
            while not tasks[0].done():  # A summary begins in each iteration of the event loop.
                tasks.append(asyncio.create_task(monitor.summarize()))
                await asyncio.sleep(0)
            return await asyncio.gather(*tasks, return_exceptions=True)

    assert not any(asyncio.run(summarize_while_polling()))
