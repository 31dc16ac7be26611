"""The I/O thread of a worker process, which runs an asyncio event loop.

gRPC supports only one event loop per process, so all sessions share this one. The first session starts it, and it stops
when the process exits.

A forked child, such as a DataLoader worker, inherits the sockets to the servers. It closes them immediately, because a
server would otherwise not notice when the parent dies.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import socket
import threading
from collections.abc import Callable
from typing import TypeVar

from loscar_proto.system.event_loops import new_event_loop
from loscar_proto.system.sockets import close_in_forked_children

T = TypeVar("T")

STOP_TIMEOUT_S = 5.0

CALL_TIMEOUT_S = 600.0
"""How long `call_on_io_thread` waits. With a large model, the I/O thread can be busy for a long time."""


class EventLoopThread:
    """An event loop that runs on a daemon thread until stopped."""

    def __init__(self) -> None:
        self.loop = new_event_loop()
        self.pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="loscar", daemon=True)
        self._thread.start()
        atexit.register(self.stop)

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    def stop(self) -> None:
        """Stop the loop and join its thread. Does nothing in a forked child, which has neither."""
        if os.getpid() == self.pid and self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(STOP_TIMEOUT_S)


_lock = threading.Lock()
_shared: EventLoopThread | None = None


def get_shared_loop() -> asyncio.AbstractEventLoop:
    """Return the process's event loop, and start it if necessary. A forked child gets a new loop."""
    global _shared
    with _lock:
        if _shared is None or _shared.pid != os.getpid():
            _shared = EventLoopThread()
        return _shared.loop


def call_on_io_thread(function: Callable[[], T]) -> T:
    """Call a function on the I/O thread, after everything that was scheduled there before, and return its result."""

    async def call() -> T:
        return function()

    return asyncio.run_coroutine_threadsafe(call(), get_shared_loop()).result(CALL_TIMEOUT_S)


async def register_server_address(host: str, port: int) -> None:
    """Remember a server's IP addresses, so that a forked child can recognize and close the sockets to it."""
    with contextlib.suppress(OSError):  # The connection attempt reports the error.
        results = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        close_in_forked_children((str(address[0]), int(address[1])) for *_, address in results)
