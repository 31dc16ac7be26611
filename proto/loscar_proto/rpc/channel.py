"""Opens gRPC channels and server ports, and defines their options and the service's method names.

The options are based on measurements. With them, a channel survives minutes of silence behind NAT, detects a dead peer
within half a minute, and reconnects without a long backoff. Keepalive pings serve only to keep NAT mappings open;
worker liveness relies on the protocol's own heartbeats.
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
"""Timeout of the TLS handshake that fetches the certificate of a join URL's server."""

MAX_MESSAGE_BYTES = 4 << 20
"""Size limit of a gRPC message. LOSCAR's own messages contain at most 1 MiB of values."""

GrpcOptions = list[tuple[str, int | str]]

NO_PROXY_OPTION = ("grpc.enable_http_proxy", 0)
"""Makes gRPC ignore proxy variables. It is set unless `uses_proxy` returns True."""

_COMMON_OPTIONS: GrpcOptions = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # Initial flow-control window. gRPC adapts it to the link, but its estimate gets stuck on some links.
    ("grpc.http2.lookahead_bytes", 16 << 20),
]

CLIENT_OPTIONS: GrpcOptions = [
    *_COMMON_OPTIONS,
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.initial_reconnect_backoff_ms", 500),
    # min_reconnect_backoff_ms keeps its default: it is also the connect timeout, which distant servers need.
    ("grpc.max_reconnect_backoff_ms", 10_000),
    ("grpc.enable_retries", 0),
    # Without this, a process's channels to one address would share a connection and its back-pressure.
    ("grpc.use_local_subchannel_pool", 1),
    NO_PROXY_OPTION,
]

SERVER_OPTIONS: GrpcOptions = [
    *_COMMON_OPTIONS,
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.http2.min_ping_interval_without_data_ms", 10_000),
    # A second server on the same port must fail to bind.
    ("grpc.so_reuseport", 0),
    # A client that connects and then sends nothing holds a socket for at most this time.
    ("grpc.server_handshake_timeout_ms", 20_000),
    ("grpc.max_connection_idle_ms", 300_000),
    ("grpc.max_concurrent_streams", 1024),
]


ChannelAndMetadata = tuple[grpc.aio.Channel, list[tuple[str, str]]]
"""A channel to a server, and the metadata to send with every call on it."""


async def connect(target: str, security: ClientSecurity) -> ChannelAndMetadata:
    """Open a channel to a server, and return it with the metadata that authenticates calls.

    For a join URL, the server's certificate is first fetched and compared with the URL's fingerprint. The channel then
    trusts only that certificate, so the token is never sent to an impostor.

    Args:
        target: HOST:PORT or a `JoinUrl`.
        security: Token and TLS settings; ignored for a join URL.

    Raises:
        ConfigError: A credential file is unreadable, or the token would be sent unencrypted.
        ConnectError: No address of the join URL led to its server, and at least one was unreachable.
        JoinUrlError: Every address of the join URL leads to a different server.
    """
    if not isinstance(target, JoinUrl):
        return _open_channel(target, security), call_metadata(security)
    address, certificate = await _find_server(target)
    credentials = grpc.ssl_channel_credentials(ssl.DER_cert_to_PEM_cert(certificate).encode())
    options = [*CLIENT_OPTIONS, ("grpc.ssl_target_name_override", CERTIFICATE_HOSTNAME)]
    return grpc.aio.secure_channel(address, credentials, options=options), call_metadata(ClientSecurity(target.token))


async def _find_server(url: JoinUrl) -> tuple[str, bytes]:
    """Return the URL's first address whose certificate matches the fingerprint, and that certificate in DER."""
    errors: list[ConnectError | JoinUrlError] = []
    for address in url.split(","):
        try:
            certificate = await _fetch_certificate(address)
            if compute_fingerprint(certificate) == url.fingerprint:
                return address, certificate
            errors.append(
                JoinUrlError(
                    f"{address} has a certificate that does not match the join URL: it is a different server, or the "
                    "connection is being intercepted; nothing was sent to it"
                )
            )
        except (ConnectError, JoinUrlError) as error:
            errors.append(error)
    # A private address can lead to an unrelated server. If any address was merely unreachable, a retry may succeed.
    error_class = JoinUrlError if all(isinstance(error, JoinUrlError) for error in errors) else ConnectError
    raise error_class("; ".join(map(str, errors)))


async def _fetch_certificate(address: str) -> bytes:
    """Perform a TLS handshake without verification, and return the server's certificate in DER."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The caller verifies the fingerprint instead.
    context.set_alpn_protocols(["h2"])
    host, port = parse_address(address, "server")
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port, ssl=context), HANDSHAKE_TIMEOUT_S)
    except asyncio.TimeoutError:
        raise ConnectError(f"{address}: no reply in time") from None
    except ssl.SSLError as error:
        raise JoinUrlError(
            f"{address} does not speak TLS, so it is not the join URL's server ({error.reason})"
        ) from None
    except OSError as error:
        raise ConnectError(f"{address}: {describe_os_error(error) or 'the connection was closed'}") from None
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return certificate


def uses_proxy(target: str) -> bool:
    """Return whether gRPC may connect to `target` through a proxy, which requires `grpc_proxy` to be set.

    gRPC would also honor `http_proxy` and `https_proxy`. Many networks set those globally for web access, and such a
    proxy usually cannot reach a machine of the run, so they do not count. Loopback addresses never use a proxy.
    """
    proxy = os.environ.get("grpc_proxy")  # noqa: SIM112 - gRPC uses the lowercase name.
    return bool(proxy) and not is_loopback(parse_address(target, "server")[0])


def _open_channel(target: str, security: ClientSecurity) -> grpc.aio.Channel:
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
    """Bind a server to `address`, with TLS if it is configured, and return the port.

    Raises:
        RuntimeError: The address cannot be bound.
        ConfigError: A credential file is unreadable or invalid.
    """
    if security.certificate is None or security.key is None:
        port: int = server.add_insecure_port(address)
        return port
    pair = read_key_pair(security.key, security.certificate)
    client_ca = read_ca(security.client_ca, "--tls-client-ca") if security.client_ca else None
    credentials = grpc.ssl_server_credentials([pair], client_ca, require_client_auth=client_ca is not None)
    secure_port: int = server.add_secure_port(address, credentials)
    return secure_port
