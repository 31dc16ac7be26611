"""`--metrics`: serves a process's metrics to Prometheus, on threads of prometheus_client.

That package belongs to the extra `loscar[metrics]` and is imported here only when the option is given.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from loscar_cli.extras import require_package
from loscar_proto.rpc.address import format_address, make_listen_error, parse_address

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

    from prometheus_client import CollectorRegistry
    from prometheus_client.registry import Collector

log = logging.getLogger("loscar")

OPTION = "--metrics"
IDLE_TIMEOUT_S = 10.0
"""How long a connection may be silent."""


@dataclass(frozen=True, slots=True)
class MetricsEndpoint:
    """The metrics of one process at one address."""

    address: str
    registry: CollectorRegistry

    def serve(self, collector: Collector) -> None:
        """Add a collector's metrics to those of the process."""
        self.registry.register(collector)


@contextlib.contextmanager
def open_metrics_endpoint(listen: str | None) -> Iterator[MetricsEndpoint | None]:
    """The endpoint of --metrics, closed on exit; None without the option.

    Args:
        listen: HOST:PORT; port 0 takes a free one.

    Raises:
        ConfigError: prometheus_client is not installed.
        PortInUseError: nothing can listen there.
    """
    if listen is None:
        yield None
        return
    host, port = parse_address(listen, OPTION)
    require_package("prometheus-client", "metrics", OPTION)
    from prometheus_client import CollectorRegistry, ProcessCollector, disable_created_metrics, start_http_server

    disable_created_metrics()  # type: ignore[no-untyped-call]  # the metrics' creation times are useless
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    try:
        started, thread = start_http_server(port, host, registry)
    except OSError as error:
        raise make_listen_error(OPTION, host, port, error) from None
    server: Any = started
    server.RequestHandlerClass.timeout = IDLE_TIMEOUT_S
    server.handle_error = _note_broken
    server.set_app(_guarded(server.get_app()))
    try:
        yield MetricsEndpoint(format_address(host, server.server_port), registry)
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _guarded(app: WSGIApplication) -> WSGIApplication:
    """Answers 503 where a collector fails, in place of a traceback for every scrape."""

    def guarded(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        try:
            return app(environ, start_response)
        except Exception as error:
            log.warning("the metrics could not be collected: %r", error)
            start_response("503 Service Unavailable", [("Content-Type", "text/plain; charset=utf-8")])
            return [b"the metrics could not be collected\n"]

    return guarded


def _note_broken(request: object, client_address: object) -> None:
    log.debug("a request for metrics from %s broke off", client_address, exc_info=True)
