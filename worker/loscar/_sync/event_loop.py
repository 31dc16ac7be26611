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
import gc
import os
import socket
import threading

import uvloop

STOP_TIMEOUT_S = 5.0


class EventLoopThread:
    """An event loop that runs on a daemon thread until stopped."""

    def __init__(self) -> None:
        self.loop = uvloop.new_event_loop()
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


_server_addresses: set[tuple[str, int]] = set()


async def register_server_address(host: str, port: int) -> None:
    """Remember a server's IP addresses, so that a forked child can recognize and close the sockets to it."""
    with contextlib.suppress(OSError):  # The connection attempt reports the error.
        results = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        _server_addresses.update((str(address[0]), int(address[1])) for *_, address in results)


def _close_inherited_sockets() -> None:
    """Close a forked child's copies of the sockets to the servers.

    The descriptors are redirected to /dev/null rather than freed, because the child's copy of gRPC may close them too.
    """
    if not _server_addresses:
        return
    gc.freeze()  # Collecting the parent's gRPC objects would crash, because their threads do not exist here.
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # The descriptor is not a connected socket.
            inherited = socket.socket(fileno=descriptor)
            try:
                is_ip = inherited.family in (socket.AF_INET, socket.AF_INET6)
                host, port = inherited.getpeername()[:2] if is_ip else ("", 0)
            finally:
                inherited.detach()
            if (host.removeprefix("::ffff:"), port) in _server_addresses:
                os.dup2(devnull, descriptor, inheritable=False)
    os.close(devnull)


os.register_at_fork(after_in_child=_close_inherited_sockets)
