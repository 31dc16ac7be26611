"""Tests of the `--metrics` endpoint: listen addresses, responses, and broken clients and collectors."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from typing import Any

import pytest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from loscar_core.errors import ConfigError, PortInUseError
from loscar_proto.rpc.address import parse_address
from loscar_server import prometheus
from loscar_server.prometheus import open_metrics_endpoint
from tests.harness.processes.commands import DEADLINE_S
from tests.harness.processes.scraping import scrape


class GaugeCollector(Collector):
    """A collector that yields one gauge, or raises `error` if it is set."""

    error: Exception | None = None

    def describe(self) -> Iterator[Any]:
        return iter([GaugeMetricFamily("loscar_test_seconds", "A test gauge.")])

    def collect(self) -> Iterator[Any]:
        if self.error is not None:
            raise self.error
        yield GaugeMetricFamily("loscar_test_seconds", "A test gauge.", 1.5)


@pytest.fixture
def served() -> Iterator[tuple[str, GaugeCollector]]:
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        collector = GaugeCollector()
        endpoint.registry.register(collector)
        yield endpoint.address, collector


def test_no_endpoint_without_address() -> None:
    with open_metrics_endpoint(None) as endpoint:
        assert endpoint is None


def test_endpoint_serves_process_and_collector_metrics(served: tuple[str, GaugeCollector]) -> None:
    address, _ = served
    metrics = scrape(address)
    assert metrics.value("loscar_test_seconds") == 1.5
    assert metrics.value("process_resident_memory_bytes") > 1e6
    assert scrape(address, openmetrics=True).value("loscar_test_seconds") == 1.5


def test_port_is_released_on_exit() -> None:
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        endpoint.registry.register(GaugeCollector())
        address = endpoint.address
    with open_metrics_endpoint(address) as again:  # This endpoint never serves a collector.
        assert again is not None
        assert again.address == address
    with socket.create_server(parse_address(address, "test")):
        pass


def test_unusable_address_is_named_in_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        raises_in_use = pytest.raises(
            PortInUseError, match=f"--metrics: cannot listen on {address}: Address already in use"
        )
        with raises_in_use, open_metrics_endpoint(address):
            pass
    for wrong in ("9500", "127.0.0.1:", "127.0.0.1:99999", "::1:9500"):
        with pytest.raises(ConfigError, match="--metrics '"), open_metrics_endpoint(wrong):
            pass


def test_endpoint_listens_on_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("IPv6 is not available")
    with open_metrics_endpoint("[::1]:0") as endpoint:
        assert endpoint is not None
        endpoint.registry.register(GaugeCollector())
        assert endpoint.address.startswith("[::1]:")
        assert scrape(endpoint.address).value("loscar_test_seconds") == 1.5


def test_failing_collector_returns_503_and_logs_one_line(
    served: tuple[str, GaugeCollector], capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    address, collector = served
    collector.error = TimeoutError("the loop is busy")
    with pytest.raises(urllib.error.HTTPError, match="503") as failure:
        scrape(address)
    failure.value.close()
    assert [r.getMessage() for r in caplog.records] == [
        "the metrics could not be collected: TimeoutError('the loop is busy')"
    ]
    collector.error = None
    assert scrape(address).value("loscar_test_seconds") == 1.5
    assert "Traceback" not in capfd.readouterr().err


def test_endpoint_survives_broken_clients(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prometheus, "IDLE_TIMEOUT_S", 0.2)
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        for request in (b"\x00\xff\r\n\r\n", b"GET " + b"x" * 100_000 + b"\r\n\r\n", b"GET / HTTP/1.1\r\nHost:", b""):
            with socket.create_connection(parse_address(endpoint.address, "test"), timeout=DEADLINE_S) as client:
                client.sendall(request)
                with contextlib.suppress(ConnectionResetError):  # The server closes it, with or without a response.
                    while client.recv(1 << 16):
                        pass
        assert scrape(endpoint.address).value("process_resident_memory_bytes") > 1e6
    assert "Traceback" not in capfd.readouterr().err


def test_command_line_does_not_import_prometheus_client() -> None:
    code = """
import sys
from loscar_cli.main import build_parser
build_parser().parse_args(["server", "--metrics", "127.0.0.1:0"])
import loscar_server.process, loscar_server.prometheus
assert "prometheus_client" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
