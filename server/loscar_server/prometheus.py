"""`--metrics`: serves the server's metrics to Prometheus from the background threads of prometheus_client.

That package comes with the extra `loscar[metrics]` and is imported only if the option is given.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from loscar_proto.rpc.address import format_address, make_listen_error, parse_address

if TYPE_CHECKING:
    from _typeshed.wsgi import StartResponse, WSGIApplication, WSGIEnvironment
    from prometheus_client import CollectorRegistry

log = logging.getLogger("loscar")

OPTION_FLAG = "--metrics"
IDLE_TIMEOUT_S = 10.0
"""Time after which an idle connection is closed."""


@dataclass(frozen=True, slots=True)
class MetricsEndpoint:
    """A running Prometheus endpoint: its HOST:PORT address and the registry that it serves."""

    address: str
    registry: CollectorRegistry


@contextlib.contextmanager
def open_metrics_endpoint(listen: str | None) -> Iterator[MetricsEndpoint | None]:
    """Serve Prometheus metrics during the block and yield the endpoint, or yield None if `listen` is None.

    Raises:
        ConfigError: If the address is malformed.
        PortInUseError: If the address cannot be bound.
    """
    if listen is None:
        yield None
        return
    host, port = parse_address(listen, OPTION_FLAG)
    from prometheus_client import CollectorRegistry, ProcessCollector, disable_created_metrics, start_http_server

    disable_created_metrics()  # type: ignore[no-untyped-call]  # Omit the *_created series.
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    try:
        started, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise make_listen_error(OPTION_FLAG, host, port, error) from None
    server: Any = started
    server.RequestHandlerClass.timeout = IDLE_TIMEOUT_S
    server.handle_error = _log_request_error
    server.set_app(_catch_collector_errors(server.get_app()))

    try:
        yield MetricsEndpoint(format_address(host, server.server_port), registry)
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _catch_collector_errors(app: WSGIApplication) -> WSGIApplication:
    """Wrap a WSGI app so that a failing collector causes a 503 reply and a warning instead of a traceback."""

    def guarded(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            return app(environ, start_response)
        except Exception as error:
            log.warning("the metrics could not be collected: %r", error)
            start_response("503 Service Unavailable", [("Content-Type", "text/plain; charset=utf-8")])
            return [b"the metrics could not be collected\n"]

    return guarded


def _log_request_error(request: object, client_address: object) -> None:
    log.debug("a request for metrics from %s failed", client_address, exc_info=True)
