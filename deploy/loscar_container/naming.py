"""Names the worker in a container.

The default host name is the container ID, which changes whenever the container is recreated. The engine's DNS server
knows the container's name, which does not. The system's resolver cannot be used, because it finds the ID in /etc/hosts.
"""

from __future__ import annotations

import contextlib
import re
import socket

import dns.exception
import dns.resolver
import dns.reversename

ENGINE_DNS_SERVER = "127.0.0.11", 53


def container_name(address: str, dns_server: tuple[str, int] = ENGINE_DNS_SERVER) -> str:
    """Return the name of an IP address without its domain, by reverse DNS. Raises DNSException if it has none."""
    host, port = dns_server
    answer = dns.resolver.resolve_at(host, dns.reversename.from_address(address), "PTR", port=port, lifetime=2)
    return str(answer[0]).partition(".")[0]


def find_worker_name() -> str:
    """Return the host name if one was chosen, and otherwise the container's name, such as worker-1 under Compose."""
    name = socket.gethostname()
    if re.fullmatch("[0-9a-f]{12}", name):
        with contextlib.suppress(OSError, dns.exception.DNSException):  # The network may have no DNS server.
            name = shorten_container_name(container_name(socket.gethostbyname(name)))
    return name


def shorten_container_name(name: str) -> str:
    """Remove the Compose project from a name: loscar_worker_1 (Compose 1) and loscar-worker-1 become worker-1."""
    return re.sub(r".*[-_](worker.*)[-_](\d+)$", r"\1-\2", name)
