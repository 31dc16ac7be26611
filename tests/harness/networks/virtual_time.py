"""Runs the link emulator on real sockets under a clock that advances only while no socket has anything to do."""

from __future__ import annotations

import asyncio
import selectors
import socket
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from loscar_cli.netem import proxy

DELIVERY_WAIT_S = 0.001
"""Real time that the kernel gets to deliver loopback packets before the clock advances."""

MAX_ADVANCE_S = 0.001
"""The clock advances in small steps, so that a packet that the kernel delivers late arrives only slightly late."""


class _AdvancingSelector(selectors.DefaultSelector):
    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = super().select(DELIVERY_WAIT_S if timeout else timeout)
        if timeout and not events:
            self.now_s += min(timeout, MAX_ADVANCE_S)
        return events


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _AdvancingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:
        return socket.getaddrinfo(*args, **kwargs)  # The clock would not wait for a thread.


def run_in_virtual_time(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine for at most 20 virtual seconds. The event loop's `time` returns the virtual time."""
    with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        clock = SimpleNamespace(monotonic=runner.get_loop().time)
        with patch.object(proxy, "time", clock), patch("tests.harness.networks.controlled_link.time", clock):
            runner.run(asyncio.wait_for(main, 20))
