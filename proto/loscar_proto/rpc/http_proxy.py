"""Connections through an HTTP proxy that supports CONNECT, which the environment variable `grpc_proxy` selects.

gRPC would also honor `http_proxy` and `https_proxy`. Many networks set those globally for web access, and such a proxy
usually cannot reach a machine of the run, so they do not count.
"""

from __future__ import annotations

import contextlib
import http.client
import ipaddress
import os
import re
import socket
from dataclasses import dataclass, field
from urllib.parse import quote, unquote, urlsplit

import python_socks
from python_socks import ProxyType
from python_socks.sync import Proxy

from loscar_core.errors import ConfigError, ProxyError
from loscar_core.system.sockets import describe_os_error
from loscar_proto.rpc.address import format_address, is_loopback, parse_address

_CREDENTIALS_HINT = (
    "set grpc_proxy=http://USER:PASSWORD@HOST:PORT, with special characters percent-encoded; the proxy must accept "
    "Basic authentication"
)
_PROXY_HINT = "check the proxy's address in grpc_proxy, or list the server in no_proxy to connect directly"
_REFUSALS = {
    401: ("it requires a valid user name and password", _CREDENTIALS_HINT),
    403: (
        "it does not allow this host or port",
        "many proxies allow only port 443: let the server listen there, or ask the proxy's administrator to allow it",
    ),
    407: ("it requires a valid user name and password", _CREDENTIALS_HINT),
}
"""Explanation and hint for the HTTP statuses with which a proxy refuses a tunnel on purpose."""


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """An HTTP proxy. `credentials` is USER:PASSWORD for Basic authentication, or an empty string."""

    host: str
    port: int
    credentials: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"the HTTP proxy {format_address(self.host, self.port)}"

    @classmethod
    def parse(cls, url: str) -> HttpProxy:
        """Parse [http://][USER:PASSWORD@]HOST[:PORT]. Raises `ConfigError`, which never quotes the password."""
        with contextlib.suppress(ValueError):
            parts = urlsplit(url if "://" in url else f"http://{url}")
            host = parts.hostname or ""
            is_host_valid = re.fullmatch(r"[\w.:%-]+", host) is not None
            if parts.scheme == "http" and is_host_valid and "@" not in parts.path + parts.query + parts.fragment:
                credentials = unquote(f"{parts.username}:{parts.password or ''}") if parts.username else ""
                return cls(host.encode("idna").decode(), parts.port or http.client.HTTP_PORT, credentials)
        raise ConfigError("grpc_proxy must have the form http://[USER:PASSWORD@]HOST:PORT").with_hint(
            "percent-encode special characters in the password; HTTPS and SOCKS proxies are not supported"
        )

    @property
    def url(self) -> str:
        """The proxy's URL, including its password."""
        user_info = f"{quote(self.credentials, safe=':')}@" if self.credentials else ""
        return f"http://{user_info}{format_address(self.host, self.port)}"

    def open_tunnel(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Return a socket that the proxy has connected to a server. Blocks, and leaves resolving `host` to the proxy.

        Raises:
            ProxyError: The proxy is unreachable, does not reply within `timeout_s`, or refuses the tunnel.
        """
        host = host.encode("idna").decode()
        address = format_address(host, port)
        # python-socks encodes the credentials as Latin-1, whereas gRPC sends their UTF-8 bytes.
        user, _, password = self.credentials.encode().decode("latin-1").partition(":")
        try:
            return Proxy(ProxyType.HTTP, self.host, self.port, user, password).connect(host, port, timeout_s)
        except OSError as error:
            cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
            raise self.make_failure_error(address, describe_os_error(cause)) from None
        except python_socks.ProxyError as error:
            if error.error_code is None:
                raise self.make_failure_error(address, "its reply is not HTTP") from None
            raise self.make_refusal_error(address, error.error_code) from None

    def make_refusal_error(self, address: str, status: int) -> ProxyError:
        """Return the error for an HTTP status with which the proxy refused a tunnel to `address`."""
        default = ("it cannot reach the server", "check that the server runs and that the proxy can reach its address")
        reason, hint = _REFUSALS.get(status, default if status >= 500 else ("it may not support CONNECT", _PROXY_HINT))
        return ProxyError(f"{self} refused to connect to {address}: {reason} (HTTP {status})").with_hint(hint)

    def make_failure_error(self, address: str, reason: str) -> ProxyError:
        """Return the error for a connection to `address` that failed without an HTTP status from the proxy."""
        return ProxyError(f"cannot reach {address} through {self}: {reason}").with_hint(_PROXY_HINT)


def find_proxy(address: str) -> HttpProxy | None:
    """Return the proxy through which to reach HOST:PORT, or None to connect directly, as to any loopback address.

    Raises:
        ConfigError: `grpc_proxy` is malformed.
    """
    # gRPC applies its own reading of the exceptions as well, so each exception that it knows must match here too.
    url = os.environ.get("grpc_proxy", "").strip()  # noqa: SIM112 - gRPC uses lowercase names.
    exceptions = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy", ""))  # noqa: SIM112
    host, port = parse_address(address, "server")
    if not url or is_loopback(host) or any(_matches(entry, host, port) for entry in exceptions.split(",")):
        return None
    return HttpProxy.parse(url)


def _matches(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of `no_proxy` covers a server. An entry is `*`, a domain, a network or HOST:PORT."""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip(" []"), strict=False)
    domain = entry.strip().lower().lstrip("*.")
    names = (host.lower(), format_address(host.lower(), port))
    return entry.strip() == "*" or (bool(domain) and any(f".{name}".endswith(f".{domain}") for name in names))
