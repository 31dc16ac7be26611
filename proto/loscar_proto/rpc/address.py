"""Parsing and checking of server addresses."""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
from pathlib import Path

from loscar_core.errors import ConfigError, ConnectError, JoinUrlError, LoscarError, PortInUseError
from loscar_core.options import DEFAULT_SERVER
from loscar_core.system.files import read_user_text
from loscar_core.system.sockets import describe_os_error
from loscar_proto.rpc.join_url import SCHEME, JoinUrl, JoinUrlIssuer, is_join_url

LAUNCH_DIR = Path(".loscar")
"""Directory in which `loscar launch` keeps its credentials and runs by default."""


def parse_address(text: str, option: str) -> tuple[str, int]:
    """Parse HOST:PORT or [IPV6]:PORT. Raises a `ConfigError` that names `option` if the address is malformed."""
    if "://" in text:
        raise ConfigError(f"{option} {text!r}: expected HOST:PORT without {text.partition('://')[0].strip()}://")
    if "," in text or ";" in text:
        raise ConfigError(f"{option} {text!r}: expected a single HOST:PORT")

    host, _, port_text = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"{option} {text!r}: put an IPv6 host in brackets: [{host}]:{port_text}")
    is_valid_port = re.fullmatch("[0-9]+", port_text) and int(port_text) <= 65535
    if not (host and is_valid_port):
        raise ConfigError(f"{option} {text!r}: expected HOST:PORT with a port up to 65535, such as 127.0.0.1:50051")

    try:
        host.encode("idna")  # The resolver applies the same encoding.
    except UnicodeError:
        raise ConfigError(f"{option} {text!r}: {host} is not a valid host name") from None
    return host, int(port_text)


def parse_servers(servers: str | None) -> tuple[str, ...]:
    """Parse the servers of a run, one per shard and separated by semicolons. A server is HOST:PORT or a join URL.

    Args:
        servers: Server list, or `@FILE` to read a join URL from a file. None selects the result of
            `find_default_server`, or else `DEFAULT_SERVER`.

    Raises:
        ConfigError: The list contains a malformed address.
    """
    option = "server"
    if servers is None:
        option = "LOSCAR_JOIN"
        servers = find_default_server() or DEFAULT_SERVER
    if not isinstance(servers, str):
        raise ConfigError(f"{option} must be a string, got {type(servers).__name__}")
    if servers.startswith("@"):
        servers = _read_join_url(Path(servers[1:]))
    return tuple(_parse_server(server.strip(), option) for server in servers.split(";"))


def find_default_server() -> str | None:
    """Return `LOSCAR_JOIN`, or else `@FILE` for the run that was launched in this directory, or else None."""
    local_url = LAUNCH_DIR / JoinUrlIssuer.LOCAL_URL_FILE
    return os.environ.get("LOSCAR_JOIN") or (f"@{local_url}" if local_url.exists() else None)


def parse_server(server: str | None) -> str:
    """Parse a server list like `parse_servers`, and return its only server. Raises `ConfigError` if it has several."""
    first, *others = parse_servers(server)
    if others:
        raise ConfigError("server: expected a single server")
    return first


def _read_join_url(path: Path) -> str:
    """Return the first join URL in a file, or the semicolon-separated URLs of a sharded run.

    Surrounding text, such as the rest of the output of `loscar invite`, is ignored.

    Raises:
        ConfigError: The file cannot be read or contains no join URL.
    """
    try:
        parsed = re.search(rf"{SCHEME}[^\s'\"]+", read_user_text(path))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    if parsed is None:
        raise ConfigError(f"{path}: the file contains no join URL")
    return parsed[0]


def _parse_server(text: str, option: str) -> str:
    if not is_join_url(text):
        parse_address(text, option)
        return text
    try:
        url = JoinUrl.parse(text)
    except ConfigError as error:
        raise ConfigError(f"{option}: {error}").with_hint(error.hint) from None
    for address in url.split(","):
        parse_address(address, option)
    return url


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def local_host(host: str) -> str:
    """Return the host at which this machine reaches its own server that listens on `host`."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)


def check_port_free(host: str, port: int) -> None:
    """Raise `PortInUseError` if the address cannot be bound. gRPC itself only logs the reason."""
    try:
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise make_listen_error("", host, port, error) from None

    errors = []
    for family, socket_type, protocol, _, address in candidates:
        try:
            with socket.socket(family, socket_type, protocol) as probe:
                # Like gRPC, ignore lingering connections of a server that has exited.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise make_listen_error("", host, port, error) from None
            errors.append(error)
    # A host name may also resolve to addresses that this machine lacks, such as IPv6 ones, which is harmless.
    if len(errors) == len(candidates):
        raise make_listen_error("", host, port, errors[0])


def make_listen_error(option: str, host: str, port: int, error: OSError) -> PortInUseError:
    """Return the error, with a hint, for a failure to listen on an address.

    The message is prefixed with `option`, the name of the option that supplied the address, unless it is empty.
    """
    prefix = f"{option}: " if option else ""
    listen_error = PortInUseError(f"{prefix}cannot listen on {format_address(host, port)}: {describe_os_error(error)}")
    match error.errno:
        case errno.EADDRNOTAVAIL:
            return listen_error.with_hint("give an address of this machine, or 0.0.0.0 for all interfaces")
        case errno.EACCES:
            return listen_error.with_hint("ports below 1024 require privileges: choose a higher port")
    return listen_error


def explain_unreachable(error: LoscarError, target: str) -> LoscarError:
    """Return `error`, with a hint on the kind of address if `target`, HOST:PORT or a `JoinUrl`, has not answered."""
    if isinstance(target, JoinUrl) and target.is_local and isinstance(error, ConnectError | JoinUrlError):
        return error.with_hint(
            "the run is not being served on this machine. To continue a paused run, repeat its `loscar launch` or "
            f"`loscar server` command. This address is from the file {JoinUrlIssuer.LOCAL_URL_FILE}; for a run on "
            "another machine, pass its join URL"
        )
    if error.hint != ConnectError.hint:  # A more specific cause is known.
        return error

    # Users often pass on an address that only the server's own machine or network can reach.
    hosts = [parse_address(address, "server")[0] for address in target.split(",")]
    if all(map(is_loopback, hosts)):
        prefix = "" if isinstance(target, JoinUrl) else "no join URL was given, and "
        return error.with_hint(
            f"{prefix}{target} is this machine: check that the server runs here. If it runs on another machine, pass "
            "its join URL, which `loscar launch` prints there, or set LOSCAR_JOIN"
        )
    if all(is_private(host) or is_loopback(host) for host in hosts):
        return error.with_hint(
            f"check that the server runs and that no firewall blocks it. {target} is a private address, so from "
            "another network, add --nat on the server's machine and use the new join URL, or see "
            "docs/networking.md"
        )
    return error


def is_private(host: str) -> bool:
    """Return whether `host` is an IP address of a LAN or VPN, which cannot be reached from the internet."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return not address.is_global and not address.is_loopback


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
