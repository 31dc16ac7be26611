"""TLS credentials and bearer tokens of clients and servers."""

from __future__ import annotations

import hmac
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from loscar_core.errors import AuthenticationError, ConfigError
from loscar_core.system.ca_store import read_system_cas
from loscar_proto.rpc.address import is_loopback, parse_address
from loscar_proto.rpc.join_url import JoinUrl, JoinUrlIssuer

SYSTEM_CA = Path("system")
"""Value of `--tls-ca` that selects the system's CA store in place of a file."""


@dataclass(frozen=True, slots=True)
class ClientSecurity:
    """A client's token and TLS settings. A join URL replaces them with its own token and certificate hash.

    Attributes:
        token: Bearer token of the run. With None, a loopback address must lead to a server of this account.
        ca: PEM file of the CA that signed the server's certificate, `SYSTEM_CA`, or None to connect without TLS.
        insecure: Whether the token may be sent to another machine without TLS, and whether a client without a
            token may use another account's server on this machine.
        training: The training of a launched command that calls with a join URL concern, or 0 for the current one.
    """

    token: str | None = None
    ca: Path | None = None
    insecure: bool = False
    training: int = 0


@dataclass(frozen=True, slots=True)
class ServerSecurity:
    """A server's token and TLS settings.

    Attributes:
        token: Bearer token that clients must present, a verifier of the tokens in join URLs, or None to admit all.
        certificate: PEM file of the server's certificate, or None to serve without TLS.
        key: PEM file of the server's private key.
        insecure: Whether the server may listen on a public address without TLS and a token.
    """

    token: str | JoinUrlIssuer | None = None
    certificate: Path | None = None
    key: Path | None = None
    insecure: bool = False

    def __post_init__(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise ConfigError("--tls-cert and --tls-key must be given together")


def check_server_security(host: str, security: ServerSecurity) -> str | None:
    """Check that a server on a non-loopback address has both TLS and a token.

    Returns:
        A warning about what is missing if `security.insecure` permits its absence, such as "without TLS: …", or None.

    Raises:
        ConfigError: TLS or the token is missing, or the token is not valid header text.
    """
    if isinstance(security.token, str):
        _check_token_text(security.token)
    if is_loopback(host):
        return None
    missing_options = []
    if security.certificate is None:
        missing_options.append("--tls-cert and --tls-key")
    if security.token is None:
        missing_options.append("--token-file")
    missing = " and ".join(missing_options)
    if not missing:
        return None
    if not security.insecure:
        raise ConfigError(f"{host} can be reached from outside: give {missing}, or --insecure to allow this")
    if security.token is not None:
        return (
            "without TLS: clients need the token, but anyone who can read the traffic sees the token and the data; "
            "use a trusted network, or a proxy that terminates TLS"
        )
    return f"without {missing}: anyone who can connect has full access"


def check_client_security(target: str, security: ClientSecurity) -> None:
    """Raise `ConfigError` if the token would be sent to another machine unencrypted, unless `insecure` is set."""
    if isinstance(target, JoinUrl):
        return
    host, _ = parse_address(target, "server")
    if security.token and security.ca is None and not security.insecure and not is_loopback(host):
        raise ConfigError(
            f"the token would be sent to {host} in plain text: give --tls-ca, or --insecure to allow this"
        ).with_hint("pass --tls-ca system for a certificate from a public CA, or else the CA's file")


def _read_file(path: Path, option: str) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"{option} {path}: {error.strerror or error}") from None


def read_key_pair(key: Path, certificate: Path) -> tuple[bytes, bytes]:
    """Return the contents of a key file and a certificate file, after checking that they match.

    gRPC would only log a mismatch, so this function raises `ConfigError` instead.
    """
    pair = _read_file(key, "--tls-key"), _read_file(certificate, "--tls-cert")
    try:
        # Without the empty password, OpenSSL would prompt for the password of an encrypted key.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, password="")
    except ssl.SSLError:
        text = f"--tls-cert {certificate} and --tls-key {key} are not a matching, unencrypted PEM pair"
        raise ConfigError(text) from None
    return pair


def read_trusted_cas(ca: Path) -> bytes:
    """Return the PEM certificates that a value of `--tls-ca` selects. Raises `ConfigError` if there are none."""
    if ca == SYSTEM_CA:
        return b"\n".join([*read_system_cas(), b""])
    data = _read_file(ca, "--tls-ca")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cafile=ca)
    except ssl.SSLError:
        raise ConfigError(f"--tls-ca {ca} contains no PEM certificate") from None
    return data


def call_metadata(security: ClientSecurity) -> list[tuple[str, str]]:
    """Return the gRPC metadata that authenticates a call. Raises `ConfigError` if the token is malformed."""
    if not security.token:
        return []
    _check_token_text(security.token)
    return [("authorization", f"Bearer {security.token}")]


def _check_token_text(token: str) -> None:
    # HTTP/2 headers preserve only such text. The error message must not reveal the token.
    if not (token.isascii() and token.isprintable() and token == token.strip()):
        raise ConfigError("the token must be printable ASCII without leading or trailing spaces")


async def check_token(metadata: Sequence[Any] | None, token: str | JoinUrlIssuer | None) -> None:
    """Verify the bearer token in a call's metadata, in constant time.

    Args:
        token: Expected token, a verifier of the tokens in the run's join URLs, or None to accept any call.

    Raises:
        AuthenticationError: The token is missing or wrong, or its join URL has expired or been revoked.
    """
    if token is None:
        return
    header = {str(key): value for key, value in (metadata or ())}.get("authorization")
    if header is None:
        raise AuthenticationError("this run requires a token")
    text = header if isinstance(header, str) else header.decode("latin-1")
    if isinstance(token, JoinUrlIssuer):
        is_valid = text.startswith("Bearer ") and await token.verify_token(text.removeprefix("Bearer "))
    else:
        is_valid = hmac.compare_digest(text.encode(), f"Bearer {token}".encode())
    if not is_valid:
        raise AuthenticationError("wrong token")
