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
from functools import cache
from typing import TypeVar

from loscar_core.system.critical_section import critical_section
from loscar_core.system.event_loops import new_event_loop
from loscar_core.system.sockets import close_in_forked_children

T = TypeVar("T")

STOP_TIMEOUT_S = 5.0

CALL_TIMEOUT_S = 600.0
"""How long `call_on_io_thread` waits. With a large model, the I/O thread can be busy for a long time."""


_lock = threading.Lock()


@cache
def _start_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Run a new event loop on a daemon thread until this process, whose ID is `pid`, exits."""
    loop = new_event_loop()
    loop.call_soon(asyncio.set_event_loop, loop)
    thread = threading.Thread(target=loop.run_forever, name="loscar", daemon=True)
    thread.start()

    @atexit.register
    def stop() -> None:
        if os.getpid() == pid and thread.is_alive():  # A forked child has neither the loop nor the thread.
            loop.call_soon_threadsafe(loop.stop)
            thread.join(STOP_TIMEOUT_S)

    return loop


@critical_section
def get_shared_loop() -> asyncio.AbstractEventLoop:
    """Return the process's event loop, and start it if necessary. A forked child gets a new loop."""
    with _lock:
        return _start_loop(os.getpid())


@critical_section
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
