"""Tests that run several overlays at once: emulated links, Prometheus metrics, and a second shard."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from tests.deployment.compose.stack import Stack, kill_process

pytestmark = pytest.mark.timeout(1500, method="signal")

SHARDED = ("links", "monitoring", "shards")
SCRAPE_SCRIPT = """
import socket, sys, urllib.request
for host in sorted({found[4][0] for found in socket.getaddrinfo(sys.argv[1], None, socket.AF_INET)}):
    print(urllib.request.urlopen(f"http://{host}:{sys.argv[2]}/metrics", timeout=60).read().decode())
"""
"""Script that prints the metrics of every container of a service."""


def metric_values(stack: Stack, service: str, metric: str) -> list[float]:
    """Return a metric's value in every container of a service.

    The port is the one that deploy/compose/monitoring/prometheus.yml scrapes. Prometheus and Grafana are not started,
    because their images are not part of this project.
    """
    result = stack.execute(stack.containers("worker")[0], "python3", "-c", SCRAPE_SCRIPT, service, "9500")
    return [float(line.split()[1]) for line in result.stdout.splitlines() if line.startswith(f"{metric} ")]


def test_sharded_run_survives_a_killed_shard(stacks: Callable[..., Stack]) -> None:
    """One of them is killed and comes back, while the other one's rounds go on."""
    stack = stacks(
        *SHARDED,
        LOSCAR_LOG_FORMAT="json",
        LOSCAR_ROUNDS="100000",
        LOSCAR_LINK="rtt=20ms,rate=20mbit",
        LOSCAR_LINK_SLOW="rtt=60ms,rate=10mbit",
        LOSCAR_WORKER_TIMEOUT="6s",
        LOSCAR_START_DELAY="1s",
        LOSCAR_RECOVERY_TIMEOUT="5s",
    )
    stack.up("server", "shard", "worker", "worker-slow")
    for service in ("server", "shard"):
        stack.wait_for_rounds(service)
        stack.wait_for_status(lambda s: len(s["members"]) == 2, "both workers are members", service)
        assert stack.execute(stack.container(service), "loscar-entry", "health").returncode == 0
        assert metric_values(stack, service, "loscar_server_round")[0] > 0
    fetch = 'loscar fetch "$(cat .loscar/join-url);$(sed s/server:/shard:/ .loscar/join-url)" --output /tmp/m --json'
    result = stack.execute(stack.container("worker"), "sh", "-c", fetch)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["bytes"] > 0
    before = stack.wait_for_status(lambda s: True, "the shard replies", "shard")
    assert before["num_parameters"] in (2405, 2406)
    kill_process(stack.container("shard"))
    stack.wait_for_rounds()
    back = stack.wait_for_status(lambda s: s["term"] > 1 and s["phase"] == "running", "the shard is back", "shard")
    assert back["run_id"] == before["run_id"]
    stack.wait_for_rounds("shard")
    workers = [stack.container(service) for service in ("worker", "worker-slow")]
    assert all(f", to {name}:50051" in stack.logs(workers[0]) for name in ("server", "shard"))
    assert [rounds > 0 for rounds in metric_values(stack, "server", "loscar_server_round")] == [True]
    stack.end_run()
    assert [stack.wait_for_exit(c) for c in (stack.container("server"), stack.container("shard"), *workers)] == [
        0,
        0,
        0,
        0,
    ]
