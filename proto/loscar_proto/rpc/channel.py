"""Channels and servers: options, credentials, addresses and method names.

The values of the options were measured: such a channel survives minutes of silence behind NAT, notices a silent peer
within half a minute, and reconnects without a long back-off. Keepalive is for NAT only; members have heartbeats.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from loscar_core.errors import AuthenticationError, ConfigError, ConnectError, PortInUseError, TicketError
from loscar_proto.rpc.join_url import (
    CERTIFICATE_HOSTNAME,
    JoinUrl,
    JoinUrlIssuer,
    compute_fingerprint,
    is_join_url,
    read_join_url,
)

SERVICE_NAME = "loscar.v1.ParameterServer"
TRAIN_METHOD = f"/{SERVICE_NAME}/Train"
STATUS_METHOD = f"/{SERVICE_NAME}/Status"
FETCH_MODEL_METHOD = f"/{SERVICE_NAME}/FetchModel"
STOP_METHOD = f"/{SERVICE_NAME}/Stop"

DEFAULT_SERVER = "127.0.0.1:50051"
HANDSHAKE_TIMEOUT_S = 10.0
"""How long a ticket's server may take to show its certificate."""

MAX_MESSAGE_BYTES = 4 << 20
"""Largest accepted message. Ours have at most 1 MiB of values."""

GrpcOptions = list[tuple[str, int | str]]

NO_PROXY_OPTION = ("grpc.enable_http_proxy", 0)
"""See `uses_proxy`."""

_BOTH: GrpcOptions = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # What may be under way from the start, until gRPC has measured the path: on some paths its measurement gets stuck.
    ("grpc.http2.lookahead_bytes", 16 << 20),
]

CLIENT_OPTIONS: GrpcOptions = [
    *_BOTH,
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.initial_reconnect_backoff_ms", 500),
    # No min_reconnect_backoff_ms: it is the time that a connection attempt has, and far servers need their round trips.
    ("grpc.max_reconnect_backoff_ms", 10_000),
    ("grpc.enable_retries", 0),
    # Otherwise all channels of a process to one address share one connection, and one link's back-pressure.
    ("grpc.use_local_subchannel_pool", 1),
    NO_PROXY_OPTION,
]

SERVER_OPTIONS: GrpcOptions = [
    *_BOTH,
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    # A second server on the same port must fail, not share it.
    ("grpc.so_reuseport", 0),
    # A client that connects and then sends nothing holds a socket for at most this time.
    ("grpc.server_handshake_timeout_ms", 20_000),
    ("grpc.max_connection_idle_ms", 300_000),
    ("grpc.max_concurrent_streams", 1024),
]


@dataclass(frozen=True, slots=True)
class ClientSecurity:
    """A client's credentials, and the authority that it trusts. A ticket's server gets nothing of these.

    Attributes:
        token: the run's token, or None.
        ca: PEM of the authority that signed the server's certificate; None for no TLS.
        certificate, key: the client's own, for mutual TLS.
        insecure: allow the token to travel to another machine without TLS.
    """

    token: str | None = None
    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    insecure: bool = False

    def __post_init__(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise ConfigError("--tls-cert and --tls-key belong together: give both or neither")
        if self.certificate is not None and self.ca is None:
            raise ConfigError("--tls-cert needs --tls-ca: without it there is no TLS")


@dataclass(frozen=True, slots=True)
class ServerSecurity:
    """A server's credentials, and what it demands of clients.

    Attributes:
        token: the run's token, or the issuer of its tickets, or None.
        certificate, key: PEM; None for no TLS.
        client_ca: PEM of the authority that signs clients' certificates, for mutual TLS.
        insecure: allow a public address without TLS and token.
    """

    token: str | JoinUrlIssuer | None = None
    certificate: Path | None = None
    key: Path | None = None
    client_ca: Path | None = None
    insecure: bool = False

    def __post_init__(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise ConfigError("--tls-cert and --tls-key belong together: give both or neither")
        if self.client_ca is not None and self.certificate is None:
            raise ConfigError("--tls-client-ca needs --tls-cert and --tls-key: without them there is no TLS")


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
    found = PortInUseError(f"{said}cannot listen on {format_address(host, port)}: {_reason(error)}")
    match error.errno:
        case errno.EADDRNOTAVAIL:
            return found.with_hint("give an address of this machine, or 0.0.0.0 for all of them")
        case errno.EACCES:
            return found.with_hint("ports below 1024 need a privilege: choose a higher one")
    return found


def _reason(error: OSError) -> str:
    # Libraries add words of their own to the system's; names that are not known have numbers below 0.
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)


def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def check_server_security(host: str, security: ServerSecurity) -> str | None:
    """Refuse to serve other machines without TLS and a token, unless `insecure` allows it.

    Returns:
        What is missing, if `insecure` allows it; else None.

    Raises:
        ConfigError: something is missing, or no client could send this token.
    """
    if isinstance(security.token, str):
        _check_token_text(security.token)
    if is_loopback(host):
        return None
    missing = " and ".join(
        name
        for name, value in (("--tls-cert and --tls-key", security.certificate), ("--token", security.token))
        if value is None
    )
    if missing and not security.insecure:
        raise ConfigError(f"{host} can be reached from outside: give {missing}, or --insecure if that is meant")
    return missing or None


def check_client_security(target: str, security: ClientSecurity) -> None:
    """Raises ConfigError if the token would travel to another machine in plain text, unless `insecure` allows it."""
    if isinstance(target, JoinUrl):
        return
    host, _ = parse_address(target, "server")
    if security.token and security.ca is None and not security.insecure and not is_loopback(host):
        raise ConfigError(
            f"the token would travel to {host} in plain text: give --tls-ca, or --insecure if that is meant"
        )


ChannelAndMetadata = tuple[grpc.aio.Channel, list[tuple[str, str]]]
"""A channel to a server, and the metadata of every call."""


async def connect(target: str, security: ClientSecurity) -> ChannelAndMetadata:
    """A channel to a server, and what to send with every call.

    The server of a ticket first has to show its certificate, before anything is sent to it. Then the channel trusts
    this certificate alone, so that nobody can take the server's place in between.

    Raises:
        ConfigError: unreadable credentials, or a token that others could read.
        ConnectError: no address of a ticket can be reached.
        TicketError: there is another server than the ticket's.
    """
    if not isinstance(target, JoinUrl):
        return _channel(target, security), call_metadata(security)
    address, certificate = await _find(target)
    credentials = grpc.ssl_channel_credentials(ssl.DER_cert_to_PEM_cert(certificate).encode())
    options = [*CLIENT_OPTIONS, ("grpc.ssl_target_name_override", CERTIFICATE_HOSTNAME)]
    return grpc.aio.secure_channel(address, credentials, options=options), call_metadata(ClientSecurity(target.token))


async def _find(ticket: JoinUrl) -> tuple[str, bytes]:
    """The first address of a ticket at which its server answers, and the server's certificate in DER."""
    errors: list[ConnectError | TicketError] = []
    for address in ticket.split(","):
        try:
            certificate = await _shown_at(address)
            if compute_fingerprint(certificate) == ticket.fingerprint:
                return address, certificate
            errors.append(
                TicketError(
                    f"{address} has another certificate than the ticket says: it is another server, or somebody is in "
                    "between; nothing was sent to it"
                )
            )
        except (ConnectError, TicketError) as error:
            errors.append(error)
    # Behind one address there may be a stranger in every network, while the right one is away for a moment.
    kind = TicketError if all(isinstance(error, TicketError) for error in errors) else ConnectError
    raise kind("; ".join(map(str, errors)))


async def _shown_at(address: str) -> bytes:
    """The certificate, in DER, that a server shows in a TLS handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the fingerprint says whether it is the right one
    context.set_alpn_protocols(["h2"])
    host, port = parse_address(address, "server")
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port, ssl=context)
    except ssl.SSLError as error:
        raise TicketError(
            f"{address} does not speak TLS, so it is another server than the ticket's ({error.reason})"
        ) from None
    except OSError as error:
        silent = "no answer in time" if isinstance(error, TimeoutError) else "it hung up"
        raise ConnectError(f"{address}: {_reason(error) or silent}") from None
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return certificate


def uses_proxy(target: str) -> bool:
    """Whether connections to HOST:PORT go through the proxy that `grpc_proxy` names, unless `no_proxy` has the host.

    `http_proxy` and `https_proxy`, which gRPC would take too, are set for everything in many networks, and such a proxy
    leads to websites: not to a neighbour, and never back to this machine.
    """
    named = os.environ.get("grpc_proxy")  # noqa: SIM112 - as gRPC spells it
    return bool(named) and not is_loopback(parse_address(target, "server")[0])


def _channel(target: str, security: ClientSecurity) -> grpc.aio.Channel:
    check_client_security(target, security)
    options = [option for option in CLIENT_OPTIONS if option != NO_PROXY_OPTION or not uses_proxy(target)]
    if security.ca is None:
        return grpc.aio.insecure_channel(target, options=options)
    key = certificate = None
    if security.key is not None and security.certificate is not None:
        key, certificate = _read_pair(security.key, security.certificate)
    credentials = grpc.ssl_channel_credentials(_read_authority(security.ca, "--tls-ca"), key, certificate)
    return grpc.aio.secure_channel(target, credentials, options=options)


def add_port(server: grpc.aio.Server, address: str, security: ServerSecurity) -> int:
    """Bind; returns the port. Raises RuntimeError when it is taken, ConfigError for unreadable credentials."""
    if security.certificate is None or security.key is None:
        port: int = server.add_insecure_port(address)
        return port
    pair = _read_pair(security.key, security.certificate)
    client_ca = _read_authority(security.client_ca, "--tls-client-ca") if security.client_ca else None
    credentials = grpc.ssl_server_credentials([pair], client_ca, require_client_auth=client_ca is not None)
    secure_port: int = server.add_secure_port(address, credentials)
    return secure_port


def _read(path: Path, option: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{option} {path}: {error.strerror or error}") from None


def _read_pair(key: Path, certificate: Path) -> tuple[bytes, bytes]:
    """A key and its certificate; gRPC would only log that they do not fit."""
    pair = _read(key, "--tls-key"), _read(certificate, "--tls-cert")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except ssl.SSLError:
        text = f"--tls-cert {certificate} and --tls-key {key} are not a certificate and its key, in PEM, unencrypted"
        raise ConfigError(text) from None
    return pair


def _read_authority(path: Path, option: str) -> bytes:
    data = _read(path, option)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cafile=path)
    except ssl.SSLError:
        raise ConfigError(f"{option} {path} holds no certificate in PEM") from None
    return data


def call_metadata(security: ClientSecurity) -> list[tuple[str, str]]:
    """What a client sends with every call. Raises ConfigError for a token that cannot travel."""
    if not security.token:
        return []
    _check_token_text(security.token)
    return [("authorization", f"Bearer {security.token}")]


def _check_token_text(token: str) -> None:
    # HTTP/2 carries such text unchanged. Do not put the token into the message.
    if not (token.isascii() and token.isprintable() and token == token.strip()):
        raise ConfigError("the token must be printable ASCII without spaces at its ends")


async def check_token(metadata: Sequence[Any] | None, token: str | JoinUrlIssuer | None) -> None:
    """Compare a call's token with the run's, or with what its issuer makes, in constant time.

    Raises:
        AuthenticationError: it is missing or wrong, or its ticket is no longer good.
    """
    if token is None:
        return
    given = {str(k): v for k, v in (metadata or ())}.get("authorization")
    if given is None:
        raise AuthenticationError("this run wants a token")
    text = given if isinstance(given, str) else given.decode("latin-1")
    if isinstance(token, JoinUrlIssuer):
        right = text.startswith("Bearer ") and await token.verify_token(text.removeprefix("Bearer "))
    else:
        right = hmac.compare_digest(text.encode(), f"Bearer {token}".encode())
    if not right:
        raise AuthenticationError("wrong token")
