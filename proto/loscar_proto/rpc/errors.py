"""Converts LOSCAR errors to and from gRPC statuses.

The status details begin with the error's class name, so the receiver can raise the same class with the same message:

    RESOURCE_EXHAUSTED  "RejectedError: more than 200 joins per second"
"""

from __future__ import annotations

import re
from urllib.parse import unquote

import grpc

from loscar_core.errors import AuthenticationError, ConnectError, LoscarError, ProtocolError, all_errors

_ERROR_CLASSES = {cls.__name__: cls for cls in all_errors()}
_TRANSIENT_CODES = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.OK,
}
_TLS_FAILURES = {
    "certificate has expired": "the server's certificate, or that of its CA, has expired",
    "certificate is not yet valid": "the server's certificate is not valid yet: is this machine's clock right?",
    "CERTIFICATE_VERIFY_FAILED": "the server's certificate is not trusted by --tls-ca or the join URL",
    "Hostname Verification Check failed": "the server's certificate is for another name or address",
    "WRONG_VERSION_NUMBER": "the server does not speak TLS: omit --tls-ca, or start the server with --tls-cert",
}
"""Explanations of TLS handshake failures, keyed by a substring of gRPC's details. Retrying does not help with these."""
CONNECTION_CLOSED_MESSAGE = "the server closed the connection; it may require TLS or a client certificate"
TLS_HINT = (
    "if the server uses TLS, pass its join URL with --join, or add --tls-ca (and --tls-cert, --tls-key for mutual TLS)"
)
_CONNECT_FAILURES = {
    "Connection refused": "nothing listens there",
    "Domain name not found": "the host name cannot be resolved",
    "Failed parsing HTTP/2": "the program on this port does not speak gRPC: is it another program's port?",
    "Socket closed": CONNECTION_CLOSED_MESSAGE,
    "Connection reset": CONNECTION_CLOSED_MESSAGE,
    "Broken pipe": CONNECTION_CLOSED_MESSAGE,
    "Deadline Exceeded": "no reply in time: a firewall may block the port, or it is another program's port",
}
"""Explanations of connection failures, keyed by a substring of gRPC's details."""
_PEER_PATTERN = re.compile(r"ipv[46]:(\S+?:\d+): |errors resolving (\S+?:\d+): ")
MAX_DETAILS_LENGTH = 2000


def to_status(error: LoscarError) -> tuple[grpc.StatusCode, str]:
    """Return the gRPC status code and details for an error. The details are one line of limited length."""
    text = f"{type(error).__name__}: {error}".replace("\n", " ")[:MAX_DETAILS_LENGTH]
    return grpc.StatusCode[error.grpc_status], text


def from_status(code: grpc.StatusCode, details: str | None) -> LoscarError:
    """Return the error that a gRPC status represents.

    A status that gRPC itself produced becomes an `AuthenticationError` for a TLS failure, a `ConnectError` if it is
    transient, and a `ProtocolError` otherwise.
    """
    name, _, text = (details or "").partition(": ")
    cls = _ERROR_CLASSES.get(name)
    if cls is not None:
        return cls(text)
    for marker, reason in _TLS_FAILURES.items():
        _, matched, rest = (details or "").partition(marker)
        if matched:
            excerpt = (matched + rest).replace("Invalid certificate verification context", "").rstrip(": .OK")
            return AuthenticationError(f"{reason} ({excerpt:.120})")
    if code in _TRANSIENT_CODES:
        error = ConnectError(_explain_connect_failure(details or code.name.lower()))
        return error.with_hint(TLS_HINT) if CONNECTION_CLOSED_MESSAGE in str(error) else error
    return ProtocolError(f"{code.name}: {details}")


def _explain_connect_failure(details: str) -> str:
    """Return a readable explanation of a known connection failure, or else `details` unchanged."""
    is_connect_failure = details.startswith(("failed to connect", "errors resolving", "Deadline Exceeded"))
    for marker, reason in _CONNECT_FAILURES.items():
        if is_connect_failure and marker in details:
            peer = _PEER_PATTERN.search(details)
            prefix = unquote(peer[1] or peer[2]) + ": " if peer is not None else ""
            return f"{prefix}{reason} ({marker})"
    return details
