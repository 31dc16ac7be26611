"""Tests of the monitoring overlay's files with a real Prometheus that scrapes a real run."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from loscar_server.metrics import ServerMetrics
from tests.harness.networks.raw_client import RawStream
from tests.harness.processes.commands import DEADLINE_S, Process, Processes, Server, free_port, status_of, wait_until

MONITORING = Path(__file__).parents[2] / "deploy" / "compose" / "monitoring"
DASHBOARD = MONITORING / "grafana" / "boards" / "loscar.json"
OVERLAY = MONITORING.parent / "compose.monitoring.yaml"
INTERVAL = "20s"

pytestmark = pytest.mark.timeout(240)


def panels() -> list[dict[str, Any]]:
    all_panels: list[dict[str, Any]] = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    return all_panels


class Prometheus:
    """HTTP client of a running Prometheus."""

    def __init__(self, address: str) -> None:
        self._address = address

    def get(self, path: str, **arguments: str) -> Any:
        """Return the `data` field of an API response, or None if Prometheus is not ready."""
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(arguments)}"
        try:
            with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
                body = json.load(response)
        except ConnectionError:
            return None
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 503:  # Prometheus is still starting.
                    return None
                raise AssertionError(f"{arguments}: {error.read().decode()}") from None
        except urllib.error.URLError:
            return None
        assert body["status"] == "success", body
        return body["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the current samples of a panel's query."""
        body = self.get("query", query=expression.replace("$__rate_interval", INTERVAL))
        result: list[dict[str, Any]] = body["result"]
        return result


@pytest.fixture
def prometheus(tmp_path: Path, processes: Processes) -> Iterator[tuple[Prometheus, Server, Process]]:
    """Start a server, two workers and Prometheus, which uses static targets in place of container names."""
    if shutil.which("prometheus") is None:
        pytest.skip("no prometheus here (Debian: apt-get install prometheus)")
    metrics = f"127.0.0.1:{free_port()}"
    flags = [
        "--min-workers",
        "2",
        "--local-steps",
        "5",
        "--overlap-steps",
        "auto",
        "--density",
        "0.1",
        "--worker-timeout",
        "2s",
    ]
    server = processes.server(*flags, "--metrics", metrics)
    train = ["--task", "digits", server.address, "--step-time", "5ms"]
    workers = [processes.loscar("join", *train, "--name", name) for name in ("w0", "w1")]
    text, count = re.subn(
        r"dns_sd_configs:\n(?: {6,}.*\n)+",
        lambda _: f"static_configs:\n      - targets: {json.dumps([metrics])}\n",
        (MONITORING / "prometheus.yml").read_text(encoding="utf-8"),
    )
    assert count == 1
    text = text.replace("scrape_interval: 5s", "scrape_interval: 1s").replace("timeout: 4s", "timeout: 1s")
    config = tmp_path / "prometheus.yml"
    config.write_text(text, encoding="utf-8")
    address = f"127.0.0.1:{free_port()}"
    command = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={tmp_path / 'tsdb'}"]
    with (tmp_path / "prometheus.log").open("wb") as log:
        running = subprocess.Popen(
            [*command, f"--web.listen-address={address}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        client = Prometheus(address)
        wait_until(lambda: client.get("targets") is not None, "Prometheus replies")
        yield client, server, workers[0]
    finally:
        running.terminate()
        running.wait(DEADLINE_S)


@pytest.mark.slow
def test_every_dashboard_query_returns_data(
    prometheus: tuple[Prometheus, Server, Process],
) -> None:
    """A worker stalls and a malformed message is sent, so that the panels for failures have data too."""
    client, server, victim = prometheus
    up = "sum(up) == 1 and sum(loscar_server_rounds_total) > 20"
    wait_until(lambda: client.query(up), "the server is scraped and rounds advance")
    # Some series exist only before the failures and others only afterwards, so the results are accumulated.
    queries = {(panel["title"], target["expr"]): False for panel in panels() for target in panel["targets"]}
    assert len(queries) >= 25

    def all_found() -> bool:
        for key, has_data in queries.items():
            queries[key] = has_data or bool(client.query(key[1]))
        return all(queries.values())

    all_found()
    victim.signal_group(
        signal.SIGSTOP
    )  # If it were killed at once, it might already have contributed to the open round.
    wait_until(lambda: [m.name for m in status_of(server.address).members] == ["w1"], "the worker times out")
    victim.signal_group(signal.SIGKILL)
    victim.wait()
    with grpc.insecure_channel(server.address) as channel, RawStream(channel) as stream:
        stream.send(b"\xff")
        stream.half_close()
        assert stream.status()[0] is grpc.StatusCode.INVALID_ARGUMENT
    try:
        wait_until(all_found, "every query returns data")
    except AssertionError:
        missing = [key for key, has_data in queries.items() if not has_data]
        raise AssertionError(f"queries without data: {missing}") from None
    [phase] = client.query("loscar_server_phase == 1")
    assert phase["metric"]["phase"] == "running"


def test_dashboard_panels_are_well_formed(tmp_path: Path) -> None:
    """Panels have titles and units, do not overlap, and use only existing metrics."""
    page = (MONITORING.parents[2] / "docs" / "reference" / "metrics.md").read_text("utf-8")
    known = set(re.findall(r"`((?:loscar|process)_\w+)`", page)) | {family.name for family in ServerMetrics().collect()}
    occupied = set()
    for panel in panels():
        assert panel["title"]
        grid = panel["gridPos"]
        cells = {
            (x, y) for x in range(grid["x"], grid["x"] + grid["w"]) for y in range(grid["y"], grid["y"] + grid["h"])
        }
        assert not cells & occupied, panel["title"]
        assert all(x < 24 for x, _ in cells)
        occupied |= cells
        assert panel["fieldConfig"]["defaults"]["unit"]
        for target in panel["targets"]:
            used = set(re.findall(r"\b(?:loscar|process)_\w+", target["expr"]))
            assert used
            assert {re.sub(r"_bucket$", "", name) for name in used} <= known, target["expr"]


def promtool(*arguments: str | Path) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("no promtool here (Debian: apt-get install prometheus)")
    result = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_promtool_accepts_the_configuration() -> None:
    promtool("check", "config", MONITORING / "prometheus.yml")


RUNNING = 'loscar_server_phase{phase="running",service="server"}'
FINISHED = 'loscar_server_phase{phase="finished",service="server"}'
UP = 'up{job="loscar-server",service="server"}'
MEMBERS = 'loscar_server_members{state="active",service="server"}'
OPEN, DEADLINE = (
    f'loscar_server_{name}{{service="server"}}' for name in ("round_open_seconds", "max_deadline_seconds")
)
REJECTED = 'loscar_server_departures_total{reason="rejected",service="server"}'


@pytest.mark.parametrize(
    ("series", "fires"),
    [
        pytest.param({RUNNING: "1x40", UP: "1x40", MEMBERS: "3x40", OPEN: "1x40", DEADLINE: "2x40"}, "", id="healthy"),
        pytest.param({RUNNING: "1x10", UP: "1x10"}, "LoscarServerGone", id="the server dies"),
        pytest.param({RUNNING: "1x9 0", FINISHED: "0x9 1", UP: "1x10"}, "", id="the run ends"),
        pytest.param({RUNNING: "1x10", UP: "1x10 0x30"}, "LoscarServerGone", id="the server does not respond"),
        pytest.param({RUNNING: "1x40", UP: "1x40", MEMBERS: "3x10 2x30"}, "LoscarWorkerMissing", id="a worker is lost"),
        pytest.param({OPEN: "60x40", DEADLINE: "2x40", UP: "1x40"}, "LoscarRunStalled", id="the run stalls"),
        pytest.param({REJECTED: "0x20 0+1x20", UP: "1x40"}, "LoscarWorkerRejected", id="rejected"),
    ],
)
def test_alerts(series: dict[str, str], fires: str, tmp_path: Path) -> None:
    """Each series has one sample per minute, and the alerts are evaluated after 30 minutes."""
    alert = {"labels": f'ALERTS{{alertname="{fires}",alertstate="firing",service="server"}}', "value": 1}
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": 'ALERTS{alertstate="firing"}', "eval_time": "30m", "exp_samples": [alert] if fires else []}
        ],
    }
    file = tmp_path / "tests.yml"
    file.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [case]}), encoding="utf-8")
    promtool("test", "rules", file)


def test_overlay_ports_match_the_scrape_configuration() -> None:
    overlay = OVERLAY.read_text(encoding="utf-8")
    config = (MONITORING / "prometheus.yml").read_text(encoding="utf-8")
    assert set(re.findall(r"LOSCAR_METRICS: 0\.0\.0\.0:(\d+)", overlay)) == set(re.findall(r"port: (\d+)", config))
    dashboard = json.loads(DASHBOARD.read_text(encoding="utf-8"))
    source = (MONITORING / "grafana/provisioning/datasources/prometheus.yaml").read_text(encoding="utf-8")
    used = {t["datasource"]["uid"] for panel in dashboard["panels"] for t in panel["targets"]}
    assert used == set(re.findall(r"uid: (\S+)", source))
