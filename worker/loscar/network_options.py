"""The credentials, timeouts and bandwidth limit of a worker's connection."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkOptions:
    """How a worker connects to its run. Pass it to `loscar.join` as `network`.

    A join URL contains a token and identifies the server's certificate, so it needs neither `token` nor `tls_ca`.

    Attributes:
        token: The run's access token. Defaults to the environment variable LOSCAR_TOKEN. A server that this account has
            started on a loopback address needs none.
        tls_ca: PEM file of the certificate authority that signed the server's certificate, or "system" for the CAs that
            this machine trusts, which `SSL_CERT_FILE` can replace. Enables TLS.
        insecure: Whether the token may be sent to another machine without TLS, and whether a worker without a token
            may join another account's server on this machine.
        connect_timeout_s: Seconds to keep trying to reach a server at the start.
        server_timeout_s: Seconds to keep reconnecting after a lost connection. Training continues meanwhile.
        max_bandwidth: Limit on this worker's upload and, separately, on its download: a rate such as "5mbit", or a
            number of bytes per second.

    Example:
        >>> network = loscar.NetworkOptions(connect_timeout_s=300, max_bandwidth="5mbit")
        >>> session = loscar.join(address, model, network=network)
        >>> session.close()
    """

    token: str | None = field(default=None, repr=False)
    tls_ca: Path | str | None = None
    insecure: bool = False
    connect_timeout_s: float = 60.0
    server_timeout_s: float = 600.0
    max_bandwidth: str | float | None = None
