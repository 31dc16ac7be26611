"""`--dashboard`: samples the server's status once per second and serves it as a web page."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
import time
from collections.abc import Iterator

from loscar_cli.monitor.dashboard.history import StatusHistory
from loscar_cli.tls.join_urls import advertised_addresses
from loscar_core.errors import ConfigError
from loscar_proto.rpc.address import format_address, is_loopback, make_listen_error, parse_address
from loscar_proto.rpc.auth import ServerSecurity, check_server_security
from loscar_proto.rpc.join_url import JoinUrlIssuer
from loscar_proto.rpc.owner_token import OwnerToken
from loscar_server.service import ParameterService

log = logging.getLogger("loscar")

OPTION_FLAG = "--dashboard"
SAMPLE_INTERVAL_S = 1.0


class Dashboard:
    """The web dashboard of one server process. The constructor binds the port, and `watch` starts serving.

    Args:
        listen: Address as HOST:PORT. Port 0 picks a free port. The prefix `http://` turns off TLS but not the token,
            for a container that publishes the port only to its host.
        security: Security settings of the gRPC server. The dashboard accepts the user's token or a join URL. It uses
            the same certificate, except that a loopback address does without the self-signed one.

    Attributes:
        socket: The listening socket, which the creator must close.
        url: Address of the page, without a token.
        link_token: The token that opens only the dashboard, or None if the user has chosen a token or `--insecure`.

    Raises:
        ConfigError: If a public address lacks TLS or a token, or the TLS files cannot be read.
        PortInUseError: If the address cannot be bound.
    """

    def __init__(self, listen: str, security: ServerSecurity) -> None:
        host, port = parse_address(listen.removeprefix("http://"), OPTION_FLAG)
        if is_loopback(host) and isinstance(security.token, JoinUrlIssuer):
            security = ServerSecurity(security.token)
        warning = check_server_security(host, security)
        if warning is not None:
            log.warning("the dashboard on %s is served %s", host, warning)
        self.link_token = (
            security.token.dashboard_token if isinstance(security.token, JoinUrlIssuer | OwnerToken) else None
        )
        self._token = self.link_token if isinstance(security.token, OwnerToken) else security.token
        self._local_only = is_loopback(host) and security.token is None
        self._tls = None if listen.startswith("http://") else _make_tls_context(security)
        self._is_finishing = asyncio.Event()
        self._serving: asyncio.Task[None] | None = None
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            self.socket = socket.create_server((host, port), family=family)
        except OSError as error:
            raise make_listen_error(OPTION_FLAG, host, port, error) from None
        address, *_ = advertised_addresses(format_address(host, self.socket.getsockname()[1]), None).split(",")
        self.url = f"{'http' if self._tls is None else 'https'}://{address}/"

    def watch(self, service: ParameterService, history: StatusHistory) -> None:
        """Start a task on the event loop of `service` that extends and serves `history` until `finish`."""
        self._serving = asyncio.create_task(self._serve(service, history), name="dashboard")
        self._serving.add_done_callback(_log_failure)

    async def finish(self) -> None:
        """Send the run's last status to the open pages, and stop serving. Call this once the server has closed."""
        self._is_finishing.set()
        if self._serving is not None:
            await asyncio.wait([self._serving])

    async def _serve(self, service: ParameterService, history: StatusHistory) -> None:
        from loscar_cli.monitor.dashboard.http import RequestHandlers, serve_app

        history.add(service.current_status(), time.time())
        handlers = RequestHandlers(history, self._token, self._local_only)
        async with serve_app(handlers.app(), self.socket, self._tls):
            while not self._is_finishing.is_set():
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(self._is_finishing.wait(), SAMPLE_INTERVAL_S)
                try:
                    history.add(service.current_status(), time.time())
                except Exception as error:  # A dashboard failure must not stop the run.
                    log.warning("the dashboard could not read the run's status: %r", error)
            await handlers.send_last_state()


def _log_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and task.exception() is not None:
        log.error("the dashboard has stopped", exc_info=task.exception())


def _make_tls_context(security: ServerSecurity) -> ssl.SSLContext | None:
    if security.certificate is None or security.key is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(security.certificate, security.key, password="")
    except OSError as error:  # Includes ssl.SSLError.
        raise ConfigError(f"{OPTION_FLAG}: the TLS files cannot be used: {error.strerror or error}") from None
    return context


@contextlib.contextmanager
def open_dashboard(listen: str | None, security: ServerSecurity) -> Iterator[Dashboard | None]:
    """Yield a `Dashboard` bound to `listen` and close it on exit, or yield None if `listen` is None."""
    if listen is None:
        yield None
        return
    dashboard = Dashboard(listen, security)
    with dashboard.socket:
        yield dashboard
