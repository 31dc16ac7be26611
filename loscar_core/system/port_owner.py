"""Finds out which account serves a TCP port of this machine."""

from __future__ import annotations

import os
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from ipaddress import ip_address
from pathlib import Path

_LINUX_TABLES = Path("/proc/net/tcp"), Path("/proc/net/tcp6")
_ESTABLISHED, _LISTENING = "01", "0A"


class PortOwner(Enum):
    """The account behind a port. The superuser counts as this account, because it can read all files anyway."""

    THIS_ACCOUNT = auto()
    OTHER_ACCOUNT = auto()
    NOBODY = auto()


def find_port_owner(host: str, port: int) -> PortOwner:
    """Return who listens at a loopback address, or has accepted connections there. This may block.

    Linux shows the owner of every socket. macOS shows only this account's sockets, so a port without one counts as
    another account's. On Windows, where the server runs in WSL, every port counts as this account's.
    """
    if sys.platform == "win32":
        return PortOwner.THIS_ACCOUNT
    # gRPC tries both addresses of `localhost`, whatever the system's resolver says. Another account may hold either.
    hosts = {"0.0.0.0", "::", *(("127.0.0.1", "::1") if host == "localhost" else [_format_ip(host)])}
    user_id = os.geteuid()
    if not _LINUX_TABLES[0].exists():
        is_own = not hosts.isdisjoint(_list_own_hosts(port, user_id))
        return PortOwner.THIS_ACCOUNT if is_own else PortOwner.OTHER_ACCOUNT

    owners = {owner for local_host, owner in _iter_linux_sockets(port) if local_host in hosts}
    if owners - {user_id, 0}:
        return PortOwner.OTHER_ACCOUNT
    return PortOwner.THIS_ACCOUNT if owners else PortOwner.NOBODY


def _format_ip(value: str | bytes) -> str:
    """Return the canonical text of an IP address, which is in IPv4's notation if the address maps one."""
    address = ip_address(value)
    return str(getattr(address, "ipv4_mapped", None) or address)


def _iter_linux_sockets(port: int) -> Iterator[tuple[str, int]]:
    """Yield the local IP address and the user ID of each listening or connected socket that has a local port."""
    suffix = f":{port:04X}"
    for table in filter(Path.exists, _LINUX_TABLES):
        for line in table.read_text(encoding="ascii").splitlines():
            if suffix not in line:
                continue
            _, local, _, state, _, _, _, owner, *_ = line.split()
            if local.endswith(suffix) and state in (_ESTABLISHED, _LISTENING):
                # The kernel prints an address as 32-bit words in the machine's byte order.
                words = struct.iter_unpack(">I", bytes.fromhex(local.removesuffix(suffix)))
                yield _format_ip(b"".join(struct.pack("=I", word) for (word,) in words)), int(owner)


def _list_own_hosts(port: int, user_id: int) -> list[str]:
    """Return the local IP address of each socket that has a local port and belongs to a process of `user_id`."""
    import psutil

    hosts: list[str] = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if sys.platform != "win32" and process.uids().effective == user_id:
                # psutil 6 has renamed the method.
                list_sockets = getattr(process, "net_connections", None) or process.connections
                addresses = (entry.laddr for entry in list_sockets("tcp") if entry.laddr)
                hosts += [_format_ip(host) for host, local_port in addresses if local_port == port]
    return hosts
