"""Converts LOSCAR errors to and from gRPC statuses.

The status details begin with the error's class name, so the receiver can raise the same class with the same message:

    RESOURCE_EXHAUSTED  "RejectedError: more than 200 joins per second"
"""

from __future__ import annotations

import re
import traceback
from urllib.parse import unquote

import grpc

from loscar_core.errors import AuthenticationError, ConnectError, LoscarError, ProxyError, all_errors
from loscar_proto.rpc.address import explain_unreachable
from loscar_proto.rpc.http_proxy import find_proxy

_ERROR_CLASSES = {cls.__name__: cls for cls in all_errors()}
_TRANSIENT_CODES = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.OK,
}
TLS_HINT = (
    "if the server uses TLS, pass its join URL in place of its address, or add --tls-ca. Behind a proxy or a tunnel, "
    "check that the server runs, and add --tls-ca system if the proxy terminates TLS"
)
UNTRUSTED_HINT = (
    "pass --tls-ca system for a certificate from a public CA, or else the CA's file. A proxy must also send its "
    "intermediate certificates. A server that prints a join URL needs that URL"
)
_RENEW_HINT = "check this machine's clock, and the certificate of the server or of the proxy that terminates TLS"
_TLS_FAILURES = {
    "certificate has expired": ("the server's certificate, or that of its CA, has expired", _RENEW_HINT),
    "certificate is not yet valid": (
        "the server's certificate is not valid yet: is this machine's clock right?",
        _RENEW_HINT,
    ),
    "CERTIFICATE_VERIFY_FAILED": (
        "the server's certificate is not trusted by --tls-ca or the join URL",
        UNTRUSTED_HINT,
    ),
    "Hostname Verification Check failed": (
        "the server's certificate is for another name or address",
        "connect to a name that is in the certificate of the server, or of the proxy that terminates TLS",
    ),
    "WRONG_VERSION_NUMBER": (
        "the server does not speak TLS: omit --tls-ca, or start the server with --tls-cert",
        "check the port: a proxy usually serves TLS on port 443",
    ),
}
"""Explanation and hint for failed TLS handshakes, keyed by a substring of gRPC's details. Retrying does not help."""
CONNECTION_CLOSED_MESSAGE = "the server closed the connection; it may require TLS"
NOT_GRPC_MESSAGE = "the program on this port does not speak gRPC: is it another program's port? It may also require TLS"
_LOOKUP_FAILURES = "Domain name not found", "Address lookup failed"
"""The texts of gRPC's own resolver, which a user may select, and of the system's."""
_CONNECT_FAILURES = {
    "Connection refused": "nothing listens there",
    **dict.fromkeys(_LOOKUP_FAILURES, "the host name cannot be resolved"),
    "Failed parsing HTTP/2": NOT_GRPC_MESSAGE,
    "Socket closed": CONNECTION_CLOSED_MESSAGE,
    "Connection reset": CONNECTION_CLOSED_MESSAGE,
    "Broken pipe": CONNECTION_CLOSED_MESSAGE,
    "Deadline Exceeded": "no reply in time: a firewall may block the port, or it is another program's port",
}
"""Explanations of connection failures, keyed by a substring of gRPC's details."""
_PEER_PATTERN = re.compile(r"ipv[46]:(\S+?:\d+): |errors resolving (\S+?:\d+): ")
_HTTP_STATUS_PATTERN = re.compile(r"http2 header with status: (\d{3})")
_TUNNEL_STATUS_PATTERN = re.compile(r"HTTP proxy returned response code (\d{3})")
_DENIED = (
    "it denies access",
    "let the proxy admit this machine without a login of its own, and pass the authorization header on to the server",
)
_NO_ROUTE = (
    "it has no route to the server",
    "route the path /loscar.v1.ParameterServer/ of this host name to the server, and add --tls-ca system if the route "
    "requires TLS",
)
_UPSTREAM_DOWN = (
    "it cannot reach the server",
    "check that the server runs and that the proxy connects to it with HTTP/2. Behind a proxy that terminates TLS, "
    "start the server with --insecure --token-file FILE",
)
_HTTP_STATUSES = {
    "3": ("it redirects the call", "connect to the proxy's TLS port with --tls-ca system, and bypass any login page"),
    "401": _DENIED,
    "403": _DENIED,
    "404": _NO_ROUTE,
    "413": ("it limits the size of a request", "remove the limit; in nginx, set client_max_body_size 0"),
    "429": ("it limits the rate of requests", "raise the proxy's rate limit for the workers"),
    "5": _UPSTREAM_DOWN,
}
"""Explanation and hint for an HTTP status, keyed by the status or by its first digit."""
_NO_HTTP2 = ("its TLS port does not offer HTTP/2", "enable HTTP/2 (ALPN h2) on the proxy's TLS port")
_WEB_PAGE = ("it sent a response that is not gRPC, such as a web page", ProxyError.hint)
_PROXY_SYMPTOMS = {
    "NO_APPLICATION_PROTOCOL": _NO_HTTP2,
    "selected ALPN property": _NO_HTTP2,
    "invalid ALPN value": _NO_HTTP2,
    "UNRECOGNIZED_NAME": ("it does not serve this host name", "connect to the name that the proxy is configured for"),
    "Data frame with END_STREAM": _WEB_PAGE,
    "No status received": _WEB_PAGE,
    # Envoy and the service meshes that build on it answer with a gRPC status.
    "no healthy upstream": _UPSTREAM_DOWN,
    "upstream connect error": _UPSTREAM_DOWN,
    "upstream request timeout": ("it limits the duration of a call", "in Envoy, set `timeout: 0s` on the route"),
}
"""Explanation and hint for the failures that a LOSCAR server never causes, keyed by a substring of gRPC's details."""
MAX_DETAILS_LENGTH = 2000


def to_status(error: LoscarError) -> tuple[grpc.StatusCode, str]:
    """Return the gRPC status code and details for an error. The details are one line of limited length."""
    text = f"{type(error).__name__}: {error}".replace("\n", " ")[:MAX_DETAILS_LENGTH]
    return grpc.StatusCode[error.grpc_status], text


def from_status(code: grpc.StatusCode, details: str | None, target: str | None = None) -> LoscarError:
    """Return the error that a gRPC status represents.

    A status that does not come from a LOSCAR server becomes an `AuthenticationError` if the certificate is wrong, a
    `ProxyError` if something else answered, and a `ConnectError` otherwise. The last two are retriable.
    If `target`, the address that was called, is given, a failure to connect names the HTTP proxy that was used.
    """
    # A LOSCAR server puts the name of the error's class before its message.
    details = details or code.name.lower()
    name, _, text = details.partition(": ")
    cls = _ERROR_CLASSES.get(name)
    if cls is not None:
        return cls(text)

    # All other statuses come from gRPC or a proxy, and only their text shows the cause.
    for marker, (reason, hint) in _TLS_FAILURES.items():
        _, matched, rest = details.partition(marker)
        if matched:
            excerpt = (matched + rest).replace("Invalid certificate verification context", "").rstrip(": .OK")
            return AuthenticationError(f"{reason} ({excerpt:.120})").with_hint(hint)
    proxy_error = _explain_tunnel_failure(details, target) or _explain_foreign_answer(code, details)
    if proxy_error is not None:
        return proxy_error
    if details == "Stream removed (Deadline Exceeded)":
        error = ConnectError(
            "connected, but no reply in time: the server is stuck, a proxy is waiting for it, "
            "or a tunnel's MTU is too high"
        )
        return error.with_hint(_UPSTREAM_DOWN[1])

    error = ConnectError(_explain_connect_failure(details))
    may_require_tls = CONNECTION_CLOSED_MESSAGE in str(error) or NOT_GRPC_MESSAGE in str(error)
    if may_require_tls:
        return error.with_hint(TLS_HINT)
    return error if target is None else explain_unreachable(error, target)


def from_rpc_error(rpc_error: grpc.aio.AioRpcError, target: str | None = None) -> LoscarError:
    """Return the error that a failed call represents, like `from_status`, and also recognize a proxy by its headers."""
    error = from_status(rpc_error.code(), rpc_error.details(), target)
    # A proxy can be configured to answer with any gRPC status. Unlike a LOSCAR server, it names its software.
    software = next((value for key, value in rpc_error.trailing_metadata() or () if key == "server"), None)
    if type(error) is ConnectError and software is not None:
        return _make_foreign_error(*_UPSTREAM_DOWN, evidence=f"{software:.50}: {error!s:.200}")
    return error


def may_hide_status(error: LoscarError) -> bool:
    """Return whether a stream's error may have replaced the status with which the peer refused the stream.

    If a peer answers while the client is still writing, gRPC often reports the failed write or the reset that follows.
    A unary call to the same peer gets the real status.
    """
    markers = ("Internal error from Core", "Stream removed", _WEB_PAGE[0])
    return isinstance(error, ConnectError) and any(marker in str(error) for marker in markers)


def release_calls(error: BaseException) -> None:
    """Clear the local variables in an error's traceback, so that keeping the error does not keep a gRPC call alive.

    A closed channel continues to reconnect for as long as one of its calls is referenced.
    """
    chained: BaseException | None = error
    while chained is not None:
        traceback.clear_frames(chained.__traceback__)
        chained = chained.__context__


def _explain_tunnel_failure(details: str, target: str | None) -> ProxyError | None:
    """Return the error for a failure to connect to `target` through its HTTP proxy, or None for any other failure."""
    if target is None or "," in target or (proxy := find_proxy(target)) is None:
        return None
    if (status := _TUNNEL_STATUS_PATTERN.search(details)) is not None:
        return proxy.make_refusal_error(target, int(status[1]))
    for marker in ("Connection refused", *_LOOKUP_FAILURES, "No route to host", "Network is unreachable"):
        if marker in details and _PEER_PATTERN.search(details):
            return proxy.make_failure_error(target, marker)
    return None


def _explain_foreign_answer(code: grpc.StatusCode, details: str) -> ProxyError | None:
    """Return the error for a status that neither a LOSCAR server nor a broken connection causes, or else None."""
    symptom = next((marker for marker in _PROXY_SYMPTOMS if marker in details), None)
    evidence = f"{code.name}: {details:.200}"
    if (status := _HTTP_STATUS_PATTERN.search(details)) is not None:
        evidence = f"HTTP {status[1]}"
        reason, hint = _HTTP_STATUSES.get(status[1]) or _HTTP_STATUSES.get(status[1][0], _WEB_PAGE)
    elif symptom is not None:
        reason, hint = _PROXY_SYMPTOMS[symptom]
        if _PEER_PATTERN.search(details):
            evidence = symptom
    elif code is grpc.StatusCode.UNIMPLEMENTED:
        reason, hint = _NO_ROUTE
    elif code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
        reason, hint = _DENIED
    elif code not in _TRANSIENT_CODES:
        reason, hint = "it refuses the call", ProxyError.hint
    else:
        return None
    return _make_foreign_error(reason, hint, evidence)


def _make_foreign_error(reason: str, hint: str, evidence: str) -> ProxyError:
    text = f"something other than the server answered, probably a proxy: {reason} ({evidence})"
    return ProxyError(text).with_hint(hint)


def _explain_connect_failure(details: str) -> str:
    is_connect_failure = details.startswith(("failed to connect", "errors resolving", "Deadline Exceeded"))
    for marker, reason in _CONNECT_FAILURES.items():
        if is_connect_failure and marker in details:
            peer = _PEER_PATTERN.search(details)
            prefix = unquote(peer[1] or peer[2]) + ": " if peer is not None else ""
            return f"{prefix}{reason} ({marker})"
    return details
