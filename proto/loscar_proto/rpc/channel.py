"""Channels and servers: options, credentials, addresses and method names.

The values of the options were measured: such a channel survives minutes of silence behind NAT, notices a silent peer
within half a minute, and reconnects without a long back-off. Keepalive is for NAT only; members have heartbeats.
"""

from __future__ import annotations

import asyncio
import os
import ssl

import grpc

from loscar_core.errors import ConnectError, JoinUrlError
from loscar_proto.rpc.address import describe_os_error, is_loopback, parse_address
from loscar_proto.rpc.auth import (
    ClientSecurity,
    ServerSecurity,
    call_metadata,
    check_client_security,
    read_ca,
    read_key_pair,
)
from loscar_proto.rpc.join_url import (
    CERTIFICATE_HOSTNAME,
    JoinUrl,
    compute_fingerprint,
)

SERVICE_NAME = "loscar.v1.ParameterServer"
TRAIN_METHOD = f"/{SERVICE_NAME}/Train"
STATUS_METHOD = f"/{SERVICE_NAME}/Status"
FETCH_MODEL_METHOD = f"/{SERVICE_NAME}/FetchModel"
STOP_METHOD = f"/{SERVICE_NAME}/Stop"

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


ChannelAndMetadata = tuple[grpc.aio.Channel, list[tuple[str, str]]]
"""A channel to a server, and the metadata of every call."""


async def connect(target: str, security: ClientSecurity) -> ChannelAndMetadata:
    """A channel to a server, and what to send with every call.

    The server of a ticket first has to show its certificate, before anything is sent to it. Then the channel trusts
    this certificate alone, so that nobody can take the server's place in between.

    Raises:
        ConfigError: unreadable credentials, or a token that others could read.
        ConnectError: no address of a ticket can be reached.
        JoinUrlError: there is another server than the ticket's.
    """
    if not isinstance(target, JoinUrl):
        return _channel(target, security), call_metadata(security)
    address, certificate = await _find(target)
    credentials = grpc.ssl_channel_credentials(ssl.DER_cert_to_PEM_cert(certificate).encode())
    options = [*CLIENT_OPTIONS, ("grpc.ssl_target_name_override", CERTIFICATE_HOSTNAME)]
    return grpc.aio.secure_channel(address, credentials, options=options), call_metadata(ClientSecurity(target.token))


async def _find(ticket: JoinUrl) -> tuple[str, bytes]:
    """The first address of a ticket at which its server answers, and the server's certificate in DER."""
    errors: list[ConnectError | JoinUrlError] = []
    for address in ticket.split(","):
        try:
            certificate = await _shown_at(address)
            if compute_fingerprint(certificate) == ticket.fingerprint:
                return address, certificate
            errors.append(
                JoinUrlError(
                    f"{address} has another certificate than the ticket says: it is another server, or somebody is in "
                    "between; nothing was sent to it"
                )
            )
        except (ConnectError, JoinUrlError) as error:
            errors.append(error)
    # Behind one address there may be a stranger in every network, while the right one is away for a moment.
    kind = JoinUrlError if all(isinstance(error, JoinUrlError) for error in errors) else ConnectError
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
        raise JoinUrlError(
            f"{address} does not speak TLS, so it is another server than the ticket's ({error.reason})"
        ) from None
    except OSError as error:
        silent = "no answer in time" if isinstance(error, TimeoutError) else "it hung up"
        raise ConnectError(f"{address}: {describe_os_error(error) or silent}") from None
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
        key, certificate = read_key_pair(security.key, security.certificate)
    credentials = grpc.ssl_channel_credentials(read_ca(security.ca, "--tls-ca"), key, certificate)
    return grpc.aio.secure_channel(target, credentials, options=options)


def add_port(server: grpc.aio.Server, address: str, security: ServerSecurity) -> int:
    """Bind; returns the port. Raises RuntimeError when it is taken, ConfigError for unreadable credentials."""
    if security.certificate is None or security.key is None:
        port: int = server.add_insecure_port(address)
        return port
    pair = read_key_pair(security.key, security.certificate)
    client_ca = read_ca(security.client_ca, "--tls-client-ca") if security.client_ca else None
    credentials = grpc.ssl_server_credentials([pair], client_ca, require_client_auth=client_ca is not None)
    secure_port: int = server.add_secure_port(address, credentials)
    return secure_port
