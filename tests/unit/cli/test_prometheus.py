"""The port of --metrics: who can listen, what is answered, and what broken clients and collectors do to it."""

from __future__ import annotations

import contextlib
import socket
import subprocess
import sys
import urllib.error
from collections.abc import Iterator
from typing import Any

import pytest
from processes import DEADLINE_S
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector
from scraping import scrape

from loscar_cli.monitor import prometheus
from loscar_cli.monitor.prometheus import open_metrics_endpoint
from loscar_core.errors import ConfigError, PortInUseError
from loscar_proto.rpc.address import parse_address


class One(Collector):
    """A gauge, or an error in its place."""

    error: Exception | None = None

    def describe(self) -> Iterator[Any]:
        return iter([GaugeMetricFamily("loscar_test_seconds", "A test's.")])

    def collect(self) -> Iterator[Any]:
        if self.error is not None:
            raise self.error
        yield GaugeMetricFamily("loscar_test_seconds", "A test's.", 1.5)


@pytest.fixture
def served() -> Iterator[tuple[str, One]]:
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        collector = One()
        endpoint.serve(collector)
        yield endpoint.address, collector


def test_without_the_option_there_is_none() -> None:
    with open_metrics_endpoint(None) as endpoint:
        assert endpoint is None


def test_figures_of_the_process_and_of_the_collector(served: tuple[str, One]) -> None:
    address, _ = served
    found = scrape(address)
    assert found.value("loscar_test_seconds") == 1.5
    assert found.value("process_resident_memory_bytes") > 1e6
    assert scrape(address, openmetrics=True).value("loscar_test_seconds") == 1.5


def test_the_port_is_free_again_afterwards() -> None:
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        endpoint.serve(One())
        address = endpoint.address
    with open_metrics_endpoint(address) as again:  # not even served
        assert again is not None
        assert again.address == address
    with socket.create_server(parse_address(address, "test")):
        pass


def test_an_address_that_cannot_be_had_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        refused = pytest.raises(PortInUseError, match=f"--metrics: cannot listen on {address}: Address already in use")
        with refused, open_metrics_endpoint(address):
            pass
    for wrong in ("9500", "127.0.0.1:", "127.0.0.1:99999", "::1:9500"):
        with pytest.raises(ConfigError, match="--metrics '"), open_metrics_endpoint(wrong):
            pass


def test_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 here")
    with open_metrics_endpoint("[::1]:0") as endpoint:
        assert endpoint is not None
        endpoint.serve(One())
        assert endpoint.address.startswith("[::1]:")
        assert scrape(endpoint.address).value("loscar_test_seconds") == 1.5


def test_a_collector_that_fails_is_503_and_one_line(
    served: tuple[str, One], capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    address, collector = served
    collector.error = TimeoutError("the loop is busy")
    with pytest.raises(urllib.error.HTTPError, match="503"):
        scrape(address)
    assert [r.getMessage() for r in caplog.records] == [
        "the metrics could not be collected: TimeoutError('the loop is busy')"
    ]
    collector.error = None
    assert scrape(address).value("loscar_test_seconds") == 1.5
    assert "Traceback" not in capfd.readouterr().err


def test_broken_clients_do_no_harm(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prometheus, "IDLE_TIMEOUT_S", 0.2)
    with open_metrics_endpoint("127.0.0.1:0") as endpoint:
        assert endpoint is not None
        for said in (b"\x00\xff\r\n\r\n", b"GET " + b"x" * 100_000 + b"\r\n\r\n", b"GET / HTTP/1.1\r\nHost:", b""):
            with socket.create_connection(parse_address(endpoint.address, "test"), timeout=DEADLINE_S) as client:
                client.sendall(said)
                with contextlib.suppress(ConnectionResetError):  # answered or not, the connection ends
                    while client.recv(1 << 16):
                        pass
        assert scrape(endpoint.address).value("process_resident_memory_bytes") > 1e6
    assert "Traceback" not in capfd.readouterr().err


def test_the_command_line_does_not_load_it() -> None:
    code = """
import sys
from loscar_cli.main import build_parser
build_parser().parse_args(["server", "--metrics", "127.0.0.1:0"])
import loscar_server.process, loscar_cli.monitor.prometheus
assert "prometheus_client" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
