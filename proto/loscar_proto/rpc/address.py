"""Parsing and checking of server addresses."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path

from loscar_core.errors import ConfigError, PortInUseError
from loscar_proto.rpc.join_url import (
    JoinUrl,
    is_join_url,
    read_join_url,
)

DEFAULT_SERVER = "127.0.0.1:50051"


def parse_address(text: str, option: str) -> tuple[str, int]:
    """Host and port of HOST:PORT or [IPV6]:PORT; `option` names the source in the ConfigError otherwise."""
    if "://" in text:
        raise ConfigError(f"{option} {text!r}: expected HOST:PORT alone, without {text.partition('://')[0].strip()}://")
    if "," in text or ";" in text:
        raise ConfigError(f"{option} {text!r}: one HOST:PORT at a time here")
    host, colon, port_text = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"{option} {text!r}: put an IPv6 host in brackets: [{host}]:{port_text}")
    if not (colon and host and port_text.isascii() and port_text.isdigit() and int(port_text) <= 65535):
        raise ConfigError(f"{option} {text!r}: expected HOST:PORT with a port up to 65535, such as 127.0.0.1:50051")
    try:
        host.encode("idna")  # as the system's look-up does
    except UnicodeError:
        raise ConfigError(f"{option} {text!r}: {host} cannot be a host's name") from None
    return host, int(port_text)


def parse_servers(servers: str | Sequence[str] | None, option: str = "server") -> tuple[tuple[str, ...], ...]:
    """For each shard its servers, which are tried in turn: HOST:PORT or a `JoinUrl`.

    Args:
        servers: None stands for the environment's LOSCAR_JOIN, else for `DEFAULT_SERVER`; @FILE has a ticket in a file.

    Raises:
        ConfigError: there is no address, or a malformed one.
    """
    if servers is None:
        servers, option = os.environ.get("LOSCAR_JOIN") or DEFAULT_SERVER, "LOSCAR_JOIN"
    if not isinstance(servers, str) and not servers:
        raise ConfigError("no server given")
    text = servers if isinstance(servers, str) else ",".join(servers)
    if text.startswith("@"):
        text = read_join_url(Path(text[1:]))
    # A comma before a single slash stands between the addresses of one ticket.
    shards = [re.split(r",(?![^/]*/(?!/))", shard) for shard in text.split(";")]
    return tuple(tuple(_parse_server(server.strip(), option) for server in shard) for shard in shards)


def parse_server(server: str | None, option: str) -> str:
    """The same for a command that asks a single server."""
    shards = parse_servers(server, option)
    if len(shards) > 1 or len(shards[0]) > 1:
        raise ConfigError(f"{option}: one server at a time here")
    return shards[0][0]


def _parse_server(text: str, option: str) -> str:
    if not is_join_url(text):
        parse_address(text, option)
        return text
    try:
        ticket = JoinUrl.parse(text)
    except ConfigError as error:
        raise ConfigError(f"{option}: {error}") from None
    for address in ticket.split(","):
        parse_address(address, option)
    return ticket


def format_address(host: str, port: int) -> str:
    """HOST:PORT, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def check_port_free(host: str, port: int) -> None:
    """Raises PortInUseError with the reason, which gRPC only logs, if nothing can listen there."""
    found, errors = [], []
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        errors.append(error)
    for family, kind, protocol, _, address in found:
        try:
            with socket.socket(family, kind, protocol) as probe:
                # As gRPC does: connections of an ended server do not keep its port.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            errors.append(error)
    # A name may have an address that this machine does not have, such as an IPv6 one. But none may be taken.
    taken = [error for error in errors if error.errno == errno.EADDRINUSE]
    if taken or len(errors) >= max(1, len(found)):
        raise make_listen_error("", host, port, (taken or errors)[0])


def make_listen_error(option: str, host: str, port: int, error: OSError) -> PortInUseError:
    """The error to raise when nothing can listen there.

    Args:
        option: the option with the address, or empty.
    """
    said = f"{option}: " if option else ""
    found = PortInUseError(f"{said}cannot listen on {format_address(host, port)}: {describe_os_error(error)}")
    match error.errno:
        case errno.EADDRNOTAVAIL:
            return found.with_hint("give an address of this machine, or 0.0.0.0 for all of them")
        case errno.EACCES:
            return found.with_hint("ports below 1024 need a privilege: choose a higher one")
    return found


def describe_os_error(error: OSError) -> str:
    # Libraries add words of their own to the system's; names that are not known have numbers below 0.
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
