"""Tests that run several overlays at once: emulated links, Prometheus metrics, and a second shard."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from engine import wait_until
from stack import Stack, inspect, kill_process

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

    The port is the one that deploy/monitoring/prometheus.yml scrapes. Prometheus and Grafana are not started,
    because their images are not part of this project.
    """
    port = "9501" if service.startswith("worker") else "9500"
    result = stack.execute(stack.containers("worker")[0], "python3", "-c", SCRAPE_SCRIPT, service, port)
    return [float(line.split()[1]) for line in result.stdout.splitlines() if line.startswith(f"{metric} ")]


def test_sharded_run_survives_a_killed_shard(stacks: Callable[..., Stack]) -> None:
    """One of them is killed and comes back, while the other one's rounds go on."""
    stack = stacks(
        *SHARDED,
        LOSCAR_WORKERS="2",
        LOSCAR_ROUNDS="100000",
        LOSCAR_LINGER="1s",
        LOSCAR_LINK="rtt=20ms,rate=20mbit",
        LOSCAR_LINK_SLOW="rtt=60ms,rate=10mbit",
        LOSCAR_SERVER_ARGS="--worker-timeout 6s --start-delay 1s --recovery-timeout 5s",
    )
    stack.up("server", "shard", "worker", "worker-slow")
    for service in ("server", "shard"):
        stack.wait_for_rounds(service)
        stack.wait_for_status(lambda s: len(s["members"]) == 2, "both workers are members", service)
        assert stack.execute(stack.container(service), "loscar-health", "server").returncode == 0
        assert metric_values(stack, service, "loscar_server_round")[0] > 0
    servers = "server:50051;shard:50051"
    fetch = f"loscar fetch '{servers}' $LOSCAR_SECURITY --output /tmp/model.safetensors --json"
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
    assert "link listening on 127.0.0.1:50061, to server:50051" in stack.logs(workers[0])
    assert [steps > 0 for steps in metric_values(stack, "worker", "loscar_worker_steps_total")] == [True]
    assert stack.execute(workers[0], "loscar-health", "worker").returncode == 0
    stack.end_run()
    assert [stack.wait_for_exit(c) for c in (stack.container("server"), stack.container("shard"), *workers)] == [
        0,
        0,
        0,
        0,
    ]


def test_invalid_link_exits_the_container(stacks: Callable[..., Stack]) -> None:
    stack = stacks("links", LOSCAR_LINK="rtt=fast", LOSCAR_RESTART="on-failure:1")
    stack.up("--no-deps", "worker")
    worker = stack.container("worker")
    wait_until(
        lambda: "rtt must be a duration such as 15ms (units: us, ms, s, m, h or d), got 'fast'" in stack.logs(worker),
        "the error is logged",
    )
    assert stack.wait_for_exit(worker) == 3


def test_second_server_on_the_same_volume_is_rejected(stacks: Callable[..., Stack]) -> None:
    """After `--scale server=2`, one server locks the checkpoint directory and the other exits with an error."""
    stack = stacks(LOSCAR_RESTART="on-failure:1")
    stack.up("--scale", "server=2", "server")
    first, second = stack.containers("server")

    def exited_and_running() -> tuple[str, str] | None:
        for one, other in ((first, second), (second, first)):
            if inspect(one)["State"]["Status"] == "exited":
                return one, other
        return None

    rejected, kept = wait_until(exited_and_running, "one server exits")
    assert inspect(rejected)["State"]["ExitCode"] == 3
    assert "checkpoints in /var/lib/loscar/checkpoints/loscar: another server uses this directory" in stack.logs(
        rejected
    )
    assert inspect(kept)["State"]["Running"]
    assert "another server uses" not in stack.logs(kept)
