"""TLS credentials and bearer tokens of clients and servers."""

from __future__ import annotations

import hmac
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loscar_core.errors import AuthenticationError, ConfigError
from loscar_proto.rpc.address import is_loopback, parse_address
from loscar_proto.rpc.join_url import (
    JoinUrl,
    JoinUrlIssuer,
)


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


def _read(path: Path, option: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{option} {path}: {error.strerror or error}") from None


def read_key_pair(key: Path, certificate: Path) -> tuple[bytes, bytes]:
    """A key and its certificate; gRPC would only log that they do not fit."""
    pair = _read(key, "--tls-key"), _read(certificate, "--tls-cert")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except ssl.SSLError:
        text = f"--tls-cert {certificate} and --tls-key {key} are not a certificate and its key, in PEM, unencrypted"
        raise ConfigError(text) from None
    return pair


def read_ca(path: Path, option: str) -> bytes:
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
