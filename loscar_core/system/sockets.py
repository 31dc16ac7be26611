"""Lists and closes the TCP connections of gRPC through the process's file descriptors.

gRPC for Python can neither list connections nor close a single one; it only limits their total number. To gRPC, a
socket that is shut down here appears to have been closed by the peer.

Windows cannot list a process's sockets. A server there could not close the connections of clients that never
authenticate, which is why it needs WSL.
"""

from __future__ import annotations

import contextlib
import gc
import os
import socket
import sys
from collections.abc import Iterable, Iterator

PeerAddress = tuple[str, int]
"""IP address and port of a connection's remote end."""

MAX_OPEN_FILES = 1 << 16
MACOS_OPEN_MAX = 10240
"""The number of open files that macOS always permits. It may reject more, although its hard limit is infinite."""
RESERVED_FILE_DESCRIPTORS = 128
"""File descriptors kept for checkpoints, logs, metrics and the dashboard."""


def raise_connection_limit() -> int:
    """Raise the limit on open files as far as allowed, and return the number of connections that it permits."""
    soft = MAX_OPEN_FILES
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for target in (_cap_file_limit(hard), MACOS_OPEN_MAX):
            if 0 <= soft < target:
                with contextlib.suppress(OSError, ValueError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
                    soft = target
    num_files = _cap_file_limit(soft)
    return num_files - min(RESERVED_FILE_DESCRIPTORS, num_files // 2)


def _cap_file_limit(limit: int) -> int:
    """Return a resource limit, but at most `MAX_OPEN_FILES`. A negative limit means infinity."""
    return limit if 0 <= limit < MAX_OPEN_FILES else MAX_OPEN_FILES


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


def _list_descriptors() -> Iterable[int]:
    """Return the file descriptors of this process and possibly further numbers, or nothing on Windows."""
    if sys.platform == "win32":
        return ()
    try:
        return map(int, os.listdir("/dev/fd"))
    except OSError:  # Listing the directory needs a free descriptor.
        return range(os.sysconf("SC_OPEN_MAX"))


def list_connections(port: int) -> dict[PeerAddress, int]:
    """Return the file descriptor of each peer that is connected to `port` of this process."""
    connections = {}
    for descriptor in _list_descriptors():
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


_peers_to_close_after_fork: set[PeerAddress] = set()


def close_in_forked_children(peers: Iterable[PeerAddress]) -> None:
    """Make each child that is forked from now on close its copies of the sockets that are connected to `peers`."""
    _peers_to_close_after_fork.update(normalize_peer(*peer) for peer in peers)


def _close_inherited_sockets() -> None:
    """Redirect the descriptors to /dev/null rather than free them, because the child's gRPC may close them too."""
    if not _peers_to_close_after_fork:
        return
    gc.freeze()  # Collecting the parent's gRPC objects would crash, because their threads do not exist here.
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in _list_descriptors():
        with contextlib.suppress(OSError):  # The descriptor is not a connected socket.
            inherited = socket.socket(fileno=descriptor)
            try:
                is_ip = inherited.family in (socket.AF_INET, socket.AF_INET6)
                host, port = inherited.getpeername()[:2] if is_ip else ("", 0)
            finally:
                inherited.detach()
            if normalize_peer(host, port) in _peers_to_close_after_fork:
                os.dup2(devnull, descriptor, inheritable=False)
    os.close(devnull)


if hasattr(os, "register_at_fork"):  # Windows has no fork, and its child processes inherit no sockets.
    os.register_at_fork(after_in_child=_close_inherited_sockets)


def describe_os_error(error: OSError) -> str:
    """Return the operating system's plain message for an error."""
    # On Windows, `errno` is too coarse: a refused connection, for example, would be an "invalid argument".
    if getattr(error, "winerror", None) or not error.errno or error.errno < 0:  # Resolver errors are negative.
        return error.strerror or str(error)
    return os.strerror(error.errno)  # Libraries extend the system's message, so look it up again.
