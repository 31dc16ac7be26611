"""`--dashboard`: serves a page that shows the run, from a status per second."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections.abc import Iterator

from loscar_cli.monitor.dashboard.history import History
from loscar_cli.tls.join_urls import advertised_addresses
from loscar_core.errors import ConfigError
from loscar_proto.rpc.address import format_address, is_loopback, make_listen_error, parse_address
from loscar_proto.rpc.auth import ServerSecurity, check_server_security
from loscar_server.service import ParameterService

log = logging.getLogger("loscar")

OPTION = "--dashboard"
SAMPLE_INTERVAL_S = 1.0


class Dashboard:
    """The page of one server process.

    Args:
        listen: HOST:PORT; port 0 takes a free one.
        security: the server's own: the same token, certificate and rules about public addresses.

    Attributes:
        url: for a browser.

    Raises:
        ConfigError: a public address without TLS and token, or unreadable credentials.
        PortInUseError: nothing can listen there.
    """

    def __init__(self, listen: str, security: ServerSecurity) -> None:
        host, port = parse_address(listen, OPTION)
        missing = check_server_security(host, security)
        if missing is not None:
            log.warning("the dashboard on %s is served without %s: anyone who reaches it can read it", host, missing)
        self._token = security.token
        self._local_only = is_loopback(host) and security.token is None
        self._tls = _tls(security)
        self._serving: asyncio.Task[None] | None = None
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self._socket = socket.create_server((host, port), family=family)
        except OSError as error:
            raise make_listen_error(OPTION, host, port, error) from None
        address = advertised_addresses(format_address(host, self._socket.getsockname()[1]), None)
        self.url = f"{'http' if self._tls is None else 'https'}://{address}/"

    def watch(
        self, service: ParameterService, loop: asyncio.AbstractEventLoop, reach: tuple[str, str] | None = None
    ) -> None:
        """Serve the page about this service until its loop ends.

        Args:
            reach: see `loscar_cli.tls.join_urls.how_to_reach`.
        """
        self._serving = loop.create_task(self._serve(service, History(reach=reach)), name="dashboard")
        self._serving.add_done_callback(_say_why)

    async def _serve(self, service: ParameterService, history: History) -> None:
        from loscar_cli.monitor.dashboard.http import RequestHandlers, serve_app

        history.add(service.current_status(), time.monotonic())
        async with serve_app(RequestHandlers(history, self._token, self._local_only).app(), self._socket, self._tls):
            while True:
                await asyncio.sleep(SAMPLE_INTERVAL_S)
                try:
                    history.add(service.current_status(), time.monotonic())
                except Exception as error:  # the run goes on without the page
                    log.warning("the dashboard could not look at the run: %r", error)

    def close(self) -> None:
        """Free the port."""
        self._socket.close()


def _say_why(ended: asyncio.Task[None]) -> None:
    if not ended.cancelled() and ended.exception() is not None:
        log.error("the dashboard has ended", exc_info=ended.exception())


def _tls(security: ServerSecurity) -> ssl.SSLContext | None:
    """What the gRPC port asks of its clients, for a browser. Raises ConfigError for credentials that cannot be read."""
    if security.certificate is None or security.key is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(security.certificate, security.key, password="")
        if security.client_ca is not None:
            context.load_verify_locations(cafile=security.client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
    except OSError as error:  # ssl.SSLError is one
        raise ConfigError(f"{OPTION}: the TLS files cannot be used: {error.strerror or error}") from None
    return context


@contextlib.contextmanager
def open_dashboard(listen: str | None, security: ServerSecurity) -> Iterator[Dashboard | None]:
    """The page of --dashboard; None without the option. Raises the same errors as `Dashboard`."""
    if listen is None:
        yield None
        return
    dashboard = Dashboard(listen, security)
    try:
        yield dashboard
    finally:
        dashboard.close()
