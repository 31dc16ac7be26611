"""The background event loop of a worker process, on its own thread.

gRPC's asyncio needs a single event loop per process, so all sessions of a process share this one. The first session
starts it; it stops when the process exits.

A forked child (of a DataLoader, for example) inherits the connections. It closes them at once, since otherwise a server
would not notice its parent's death. It also inherits gRPC's objects, but not the threads that these need to be freed.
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

_STOP_S = 5.0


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
            self._thread.join(_STOP_S)


_lock = threading.Lock()
_shared: EventLoopThread | None = None


def get_shared_loop() -> asyncio.AbstractEventLoop:
    """The process's loop, started if necessary; a forked child gets a new one."""
    global _shared
    with _lock:
        if _shared is None or _shared.pid != os.getpid():
            _shared = EventLoopThread()
        return _shared.loop


_connected_to: set[tuple[str, int]] = set()


async def register_server_address(host: str, port: int) -> None:
    """Remember the address of a server, whose connections a forked child has to close."""
    with contextlib.suppress(OSError):  # connecting will report the error
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        _connected_to.update((str(address[0]), int(address[1])) for *_, address in found)


def _let_go() -> None:
    """In a forked child: leave gRPC's objects alone, and close its copies of the connections to servers.

    The descriptors' numbers stay in use, since the child's copy of gRPC may still close them.
    """
    if not _connected_to:
        return
    gc.freeze()  # to collect what the parent has left of gRPC would crash this process
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in map(int, os.listdir("/dev/fd")):
        with contextlib.suppress(OSError):  # not a socket, or not connected
            inherited = socket.socket(fileno=number)
            try:
                internet = inherited.family in (socket.AF_INET, socket.AF_INET6)
                host, port = inherited.getpeername()[:2] if internet else ("", 0)
            finally:
                inherited.detach()
            if (host.removeprefix("::ffff:"), port) in _connected_to:
                os.dup2(nothing, number, inheritable=False)
    os.close(nothing)


os.register_at_fork(after_in_child=_let_go)
