"""Lists and ends the connections to this server, by the process's open files.

gRPC for Python can neither list connections nor end one, and limits only their total number. To gRPC, a socket that is
shut down here looks like one that the peer has closed.
"""

from __future__ import annotations

import contextlib
import os
import resource
import socket
from collections.abc import Iterable, Iterator

PeerAddress = tuple[str, int]
"""(host address, port) of a connection's other end."""

MAX_OPEN_FILES = 1 << 16
RESERVED_FILE_DESCRIPTORS = 128
"""File descriptors kept for checkpoints, logs, metrics and the dashboard."""


def raise_connection_limit() -> int:
    """Raise this process's limit of open files as far as allowed; returns how many connections fit into it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = hard if 0 <= hard < MAX_OPEN_FILES else MAX_OPEN_FILES
    if 0 <= soft < most:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
            soft = most
    files = soft if 0 <= soft < MAX_OPEN_FILES else MAX_OPEN_FILES
    return files - min(RESERVED_FILE_DESCRIPTORS, files // 2)


def normalize_peer(host: str, port: int) -> PeerAddress:
    """A peer as the system reports it: without an interface name, and IPv4 addresses not mapped to IPv6."""
    return host.partition("%")[0].removeprefix("::ffff:"), port


@contextlib.contextmanager
def _socket_of(descriptor: int) -> Iterator[socket.socket]:
    """A socket object on gRPC's descriptor, which stays open afterwards."""
    borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def list_connections(port: int) -> dict[PeerAddress, int]:
    """The peers that are connected to a port of this process, with their descriptors."""
    descriptors: Iterable[str | int]
    try:
        descriptors = os.listdir("/dev/fd")
    except OSError:  # no free descriptor to list them with
        descriptors = range(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    found = {}
    for descriptor in map(int, descriptors):
        # Most descriptors are something else, and some are closed meanwhile.
        with contextlib.suppress(OSError, IndexError), _socket_of(descriptor) as connection:
            if connection.getsockname()[1] == port:
                found[normalize_peer(*connection.getpeername()[:2])] = descriptor
    return found


def close_connection(descriptor: int, peer: PeerAddress) -> None:
    """End a connection, unless the descriptor has been reused for another one."""
    with contextlib.suppress(OSError, IndexError), _socket_of(descriptor) as connection:
        if normalize_peer(*connection.getpeername()[:2]) == peer:
            connection.shutdown(socket.SHUT_RDWR)
