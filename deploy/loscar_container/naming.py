"""Names the worker in a container.

The default host name is the container ID, which changes whenever the container is recreated. The engine's DNS server
knows the container's name, which does not. The system's resolver cannot be used, because it finds the ID in /etc/hosts.
"""

from __future__ import annotations

import contextlib
import re
import socket
import struct

ENGINE_DNS_SERVER = "127.0.0.11", 53
PTR_RECORD_TYPE = 12


def container_name(address: str, dns_server: tuple[str, int] = ENGINE_DNS_SERVER) -> str:
    """Return the name of an IPv4 address without its domain, by reverse DNS. Raises OSError or ValueError."""
    labels = [*reversed(address.split(".")), "in-addr", "arpa"]
    question = (
        b"".join(bytes([len(label)]) + label.encode() for label in labels)
        + b"\0"
        + struct.pack("!HH", PTR_RECORD_TYPE, 1)
    )
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(2)
        sock.sendto(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + question, dns_server)
        reply = sock.recv(512)
    offset = 12 + len(question)
    # Skip the name of the first record, which is either spelled out or a pointer, and then its 10-byte header.
    while reply[offset : offset + 1] not in (b"", b"\0") and reply[offset] < 192:
        offset += 1 + reply[offset]
    offset += (1 if reply[offset : offset + 1] == b"\0" else 2) + 10
    name = reply[offset + 1 : offset + 1 + reply[offset]].decode() if offset < len(reply) else ""
    if not name:
        raise ValueError("no name for this address")
    return name


def find_worker_name() -> str:
    """Return the host name if one was chosen, and otherwise the container's name, such as worker-1 under Compose."""
    name = socket.gethostname()
    if re.fullmatch("[0-9a-f]{12}", name):
        with contextlib.suppress(OSError, ValueError):  # The network may have no DNS server.
            name = shorten_container_name(container_name(socket.gethostbyname(name)))
    return name


def shorten_container_name(name: str) -> str:
    """Remove the Compose project from a name: loscar_worker_1 (Compose 1) and loscar-worker-1 become worker-1."""
    return re.sub(r".*[-_](worker.*)[-_](\d+)$", r"\1-\2", name)
