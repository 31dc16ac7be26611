"""Opens gRPC channels and server ports, and defines their options and the service's method names.

The options are based on measurements. With them, a channel survives minutes of silence behind NAT, and reconnects
without a long backoff. Keepalive pings serve only to keep NAT mappings open. They do not reveal a dead peer behind a
tunnel, so every call needs a deadline or the protocol's own heartbeats.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from typing import Any

import grpc

from loscar_core.errors import ConnectError, JoinUrlError
from loscar_core.system.sockets import describe_os_error
from loscar_proto.rpc.address import explain_unreachable, is_loopback, parse_address
from loscar_proto.rpc.auth import (
    ClientSecurity,
    ServerSecurity,
    call_metadata,
    check_client_security,
    read_key_pair,
    read_trusted_cas,
)
from loscar_proto.rpc.http_proxy import find_proxy
from loscar_proto.rpc.iroh_address import open_forwarder
from loscar_proto.rpc.join_url import CERTIFICATE_HOSTNAME, JoinUrl, compute_fingerprint
from loscar_proto.rpc.owner_token import find_owner_token

# gRPC's own resolver bypasses the system's, and so knows no names from mDNS or from a VPN's rules.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")

SERVICE_NAME = "loscar.v1.ParameterServer"
TRAIN_METHOD = f"/{SERVICE_NAME}/Train"
STATUS_METHOD = f"/{SERVICE_NAME}/Status"
FETCH_MODEL_METHOD = f"/{SERVICE_NAME}/FetchModel"
STOP_METHOD = f"/{SERVICE_NAME}/Stop"
PROBE_LINK_METHOD = f"/{SERVICE_NAME}/ProbeLink"

TRAINING_HEADER = "loscar-training"
"""The metadata with which a call names the training of a launched command that it concerns."""

HANDSHAKE_TIMEOUT_S = 10.0
"""Timeout of the exchange that fetches the certificate of a join URL's server, or the challenge of a local one."""

HEAD_START_S = 1.0
"""Time after which the next address of a join URL is tried too, since a wrong private address is often silent."""

TERMINATING_PROXY_HINT = (
    "a join URL needs TLS from end to end. Let the proxy pass TCP through; if it routes by TLS server name, that name "
    f"is `{CERTIFICATE_HOSTNAME}`. Or start the server with --insecure --token-file FILE, and connect to "
    "HOST:PORT with --token-file FILE --tls-ca system"
)

MAX_MESSAGE_BYTES = 4 << 20
"""Size limit of a gRPC message. A stream splits larger messages into fragments."""

MAX_PROBE_BYTES = 1 << 20
"""Size limit of the padding with which a worker measures its link."""

GrpcOptions = list[tuple[str, int | str]]

NO_PROXY_OPTION = ("grpc.enable_http_proxy", 0)
"""Makes gRPC ignore proxy variables. It is set unless `find_proxy` returns a proxy."""

_COMMON_OPTIONS: GrpcOptions = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # Initial flow-control window. gRPC adapts it to the link, but its estimate gets stuck on some links.
    ("grpc.http2.lookahead_bytes", 16 << 20),
    # These two timeouts end a connection even while data arrives on it, if the reply waits in a relay's buffer.
    ("grpc.http2.ping_timeout_ms", 3_600_000),
    ("grpc.http2.settings_timeout", 3_600_000),
]

CLIENT_OPTIONS: GrpcOptions = [
    *_COMMON_OPTIONS,
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.initial_reconnect_backoff_ms", 500),
    # min_reconnect_backoff_ms keeps its default: it is also the connect timeout, which distant servers need.
    ("grpc.max_reconnect_backoff_ms", 10_000),
    ("grpc.enable_retries", 0),
    # Without this, a process's channels to one address would share a connection and its back-pressure.
    ("grpc.use_local_subchannel_pool", 1),
    NO_PROXY_OPTION,
]

HEARTBEAT_CLIENT_OVERRIDES: GrpcOptions = [("grpc.keepalive_timeout_ms", 60_000)]
"""Options of a client whose heartbeats detect a dead server.

gRPC also uses this timeout as TCP_USER_TIMEOUT. Linux then breaks a connection whose peer reads nothing for so long,
as a tunnel with full buffers does, even while data arrives from it. The timeout is not longer, because it also ends a
write that is stuck on an abandoned connection, which delays gRPC's shutdown.
"""

SERVER_OPTIONS: GrpcOptions = [
    *_COMMON_OPTIONS,
    ("grpc.keepalive_time_ms", 60_000),
    # A client that downloads the model sends nothing, and the ping reaches it only after all buffered data.
    ("grpc.keepalive_timeout_ms", 600_000),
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


async def connect(
    target: str,
    security: ClientSecurity,
    *,
    has_heartbeats: bool = False,
    server: tuple[str, bytes] | None = None,
    timeout_s: float = HANDSHAKE_TIMEOUT_S,
) -> ChannelAndMetadata:
    """Open a channel to a server, and return it with the metadata that authenticates calls.

    For a join URL, the server's certificate is first fetched and compared with the URL's fingerprint. The channel then
    trusts only that certificate, so the token is never sent to an impostor. For a loopback address without a token,
    the metadata has the token of this account's server there, which is valid until that server exits.

    Args:
        target: HOST:PORT or a `JoinUrl`.
        security: Token and TLS settings, which a join URL replaces with its own.
        has_heartbeats: Whether the caller detects a dead server by itself.
        server: An earlier result of `find_server` for this join URL, which saves two round trips.
        timeout_s: Time within which a server at a loopback address must send its challenge.

    Raises:
        ConfigError: A credential file is unreadable, the token would be sent unencrypted, or `grpc_proxy` is
            malformed.
        ConnectError: No address of the join URL led to its server, and at least one was unreachable. Or no server
            answers at a loopback address for which no token was given.
        JoinUrlError: Every address of the join URL leads to a different server.
        AuthenticationError: Another account listens at the loopback address, for which no token was given.
    """
    if not isinstance(target, JoinUrl):
        options = _client_options(target, has_heartbeats=has_heartbeats)
        channel = _open_channel(target, security, options)
        if security.token or not is_loopback(parse_address(target, "server")[0]):
            return channel, call_metadata(security)
        try:
            token = await find_owner_token(channel, target, timeout_s, trusts_any=security.insecure)
        except BaseException:
            await channel.close()
            raise
        return channel, call_metadata(ClientSecurity(token))
    if server is None or compute_fingerprint(server[1]) != target.fingerprint:
        try:
            server = await find_server(target)
        except (ConnectError, JoinUrlError) as error:
            raise explain_unreachable(error, target) from None
    address, certificate = server
    credentials = grpc.ssl_channel_credentials(ssl.DER_cert_to_PEM_cert(certificate).encode())
    options = _client_options(address, has_heartbeats=has_heartbeats)
    options.append(("grpc.ssl_target_name_override", CERTIFICATE_HOSTNAME))
    metadata = [*call_metadata(ClientSecurity(target.token)), (TRAINING_HEADER, str(security.training))]
    return grpc.aio.secure_channel(address, credentials, options=options), metadata


async def find_server(url: JoinUrl) -> tuple[str, bytes]:
    """Return the first HOST:PORT at which the URL's server shows the pinned certificate, and that certificate (DER)."""

    async def attempt(index: int, address: str) -> tuple[str, bytes]:
        if index > 0:
            await asyncio.wait({attempts[index - 1]}, timeout=index * HEAD_START_S)
        check = _check_tunnel if address == url.iroh else _check_address
        return await check(address, url.fingerprint)

    addresses = filter(None, [*url.split(","), url.iroh])
    attempts = [asyncio.create_task(attempt(index, address)) for index, address in enumerate(addresses)]
    try:
        for finished in asyncio.as_completed(attempts):
            with contextlib.suppress(ConnectError, JoinUrlError):
                return await finished
    finally:
        for task in attempts:
            task.cancel()
        errors: list[Any] = await asyncio.gather(*attempts, return_exceptions=True)
    # A private address can lead to an unrelated server. If any address was merely unreachable, a retry may succeed.
    decisive = next((error for error in errors if isinstance(error, ConnectError)), errors[0])
    if url.iroh:  # Only the server itself can answer at its iroh address.
        decisive = errors[-1]
    raise type(decisive)("; ".join(map(str, errors))).with_hint(decisive.hint)


async def _check_address(address: str, fingerprint: str) -> tuple[str, bytes]:
    """Return HOST:PORT and its certificate in DER, or raise `JoinUrlError` if that has another fingerprint."""
    certificate = await _fetch_certificate(address)
    if compute_fingerprint(certificate) != fingerprint:
        raise _explain_wrong_certificate(address, certificate)
    return address, certificate


async def _check_tunnel(iroh: str, fingerprint: str) -> tuple[str, bytes]:
    """Apply `_check_address` to a loopback port that is forwarded to an iroh address."""
    address = await asyncio.to_thread(open_forwarder, iroh)
    try:
        return await _check_address(address, fingerprint)
    except JoinUrlError as error:
        raise JoinUrlError(str(error).replace(address, "the server's iroh address")) from None
    except ConnectError:
        hint = "check that the server runs with --nat, and that both machines can reach the internet and the relay"
        raise ConnectError("the server's iroh address does not answer").with_hint(hint) from None


def _explain_wrong_certificate(address: str, certificate: bytes) -> JoinUrlError:
    """Return the error for a DER certificate that differs from the one that a join URL pins."""
    from cryptography import x509  # The import is slow, and most processes never get here.

    try:
        subject = x509.load_der_x509_certificate(certificate).subject.rfc4514_string()
    except ValueError:
        subject = "an unreadable name"
    mismatch = f"{address} has a certificate that does not match the join URL"
    if subject == f"CN={CERTIFICATE_HOSTNAME}":
        return JoinUrlError(
            f"{mismatch}: it is a different server, or the connection is being intercepted; nothing was sent to it"
        )
    return JoinUrlError(
        f"{mismatch}: it is for {subject!r:.100}, so something other than the server answered, probably a proxy that "
        "terminates TLS; nothing was sent to it"
    ).with_hint(TERMINATING_PROXY_HINT)


async def _perform_handshake(**destination: Any) -> bytes:
    """Connect with these arguments of `open_connection`, and return the server's unverified certificate in DER."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The caller verifies the fingerprint instead.
    context.set_alpn_protocols(["h2"])
    # The TLS transport of uvloop 0.23 logs a traceback if it is cancelled just as the handshake completes.
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    # Send the same server name as gRPC will, so that a proxy that routes by this name treats both connections alike.
    tls = context.wrap_bio(incoming, outgoing, server_hostname=CERTIFICATE_HOSTNAME)
    reader, writer = await asyncio.open_connection(**destination)
    with contextlib.closing(writer):
        while True:
            try:
                tls.do_handshake()
                return tls.getpeercert(binary_form=True) or b""
            except ssl.SSLWantReadError:
                pass
            finally:  # A handshake that has finished or failed also has a last message for the server.
                if not writer.is_closing():
                    writer.write(outgoing.read())
            if not incoming.write(await reader.read(1 << 16)):
                raise ssl.SSLEOFError


async def _fetch_certificate(address: str) -> bytes:
    """Return the unverified certificate of HOST:PORT in DER, through a proxy if one is configured."""
    host, port = parse_address(address, "server")
    proxy = find_proxy(address)
    if proxy is None:
        handshake = _perform_handshake(host=host, port=port)
    else:
        handshake = _perform_handshake(sock=await asyncio.to_thread(proxy.open_tunnel, host, port, HANDSHAKE_TIMEOUT_S))
    try:
        return await asyncio.wait_for(handshake, HANDSHAKE_TIMEOUT_S)
    except asyncio.TimeoutError:
        raise ConnectError(f"{address}: no reply in time") from None
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError):  # A TCP proxy does this while the server is down.
        raise ConnectError(f"{address}: the connection was closed") from None
    except ssl.SSLError as error:
        problem = "refused the TLS handshake" if "ALERT" in str(error.reason) else "does not speak TLS"
        text = f"{address} {problem}, so it is not the join URL's server ({error.reason})"
        raise JoinUrlError(text).with_hint(f"check the address. If it is a proxy: {TERMINATING_PROXY_HINT}") from None
    except OSError as error:
        raise ConnectError(f"{address}: {describe_os_error(error) or 'the connection was closed'}") from None


def _client_options(address: str, *, has_heartbeats: bool) -> GrpcOptions:
    options = dict(CLIENT_OPTIONS)
    if has_heartbeats:
        options.update(HEARTBEAT_CLIENT_OVERRIDES)
    if (proxy := find_proxy(address)) is not None:
        del options[NO_PROXY_OPTION[0]]
        options["grpc.http_proxy"] = proxy.url
    return list(options.items())


def _open_channel(target: str, security: ClientSecurity, options: GrpcOptions) -> grpc.aio.Channel:
    check_client_security(target, security)
    if security.ca is None:
        return grpc.aio.insecure_channel(target, options=options)
    credentials = grpc.ssl_channel_credentials(read_trusted_cas(security.ca))
    return grpc.aio.secure_channel(target, credentials, options=options)


def add_port(server: grpc.aio.Server, address: str, security: ServerSecurity) -> int:
    """Bind a server to `address`, with TLS if it is configured, and return the port.

    Raises:
        RuntimeError: The address cannot be bound.
        ConfigError: A credential file is unreadable or invalid.
    """
    if security.certificate is None or security.key is None:
        return int(server.add_insecure_port(address))
    credentials = grpc.ssl_server_credentials([read_key_pair(security.key, security.certificate)])
    return int(server.add_secure_port(address, credentials))
