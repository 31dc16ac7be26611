"""Lists and closes the server's TCP connections through the process's file descriptors.

gRPC for Python can neither list connections nor close a single one; it only limits their total number. To gRPC, a
socket that is shut down here appears to have been closed by the peer.
"""

from __future__ import annotations

import contextlib
import os
import resource
import socket
from collections.abc import Iterable, Iterator

PeerAddress = tuple[str, int]
"""IP address and port of a connection's remote end."""

MAX_OPEN_FILES = 1 << 16
RESERVED_FILE_DESCRIPTORS = 128
"""File descriptors kept for checkpoints, logs, metrics and the dashboard."""


def raise_connection_limit() -> int:
    """Raise the limit on open files as far as allowed, and return the number of connections that it permits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = hard if 0 <= hard < MAX_OPEN_FILES else MAX_OPEN_FILES
    if 0 <= soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            soft = target
    num_files = soft if 0 <= soft < MAX_OPEN_FILES else MAX_OPEN_FILES
    return num_files - min(RESERVED_FILE_DESCRIPTORS, num_files // 2)


def normalize_peer(host: str, port: int) -> PeerAddress:
    """Return a peer's address without an IPv6 zone or an IPv4-mapped prefix, so that addresses can be compared."""
    return host.partition("%")[0].removeprefix("::ffff:"), port


@contextlib.contextmanager
def _borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor that gRPC owns in a socket object, and leave the descriptor open afterwards."""
    borrowed = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, 0, descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def list_connections(port: int) -> dict[PeerAddress, int]:
    """Return the file descriptor of each peer that is connected to `port` of this process."""
    descriptors: Iterable[str | int]
    try:
        descriptors = os.listdir("/dev/fd")
    except OSError:  # Listing the directory needs a free descriptor.
        descriptors = range(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    connections = {}
    for descriptor in map(int, descriptors):
        # Many descriptors are not connected sockets, and some are closed during the scan.
        with contextlib.suppress(OSError, IndexError), _borrow_socket(descriptor) as connection:
            if connection.getsockname()[1] == port:
                connections[normalize_peer(*connection.getpeername()[:2])] = descriptor
    return connections


def close_connection(descriptor: int, peer: PeerAddress) -> None:
    """Shut down the connection to `peer`, unless its descriptor has been reused for another connection."""
    with contextlib.suppress(OSError, IndexError), _borrow_socket(descriptor) as connection:
        if normalize_peer(*connection.getpeername()[:2]) == peer:
            connection.shutdown(socket.SHUT_RDWR)
