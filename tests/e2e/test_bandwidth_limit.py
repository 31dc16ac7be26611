"""Tests of `--max-bandwidth` and of flow control with real processes. A busy machine only lowers the measured rates."""

from __future__ import annotations

import asyncio
import time

import pytest
import torch
from torch import nn

import loscar
from loscar_core.errors import ConfigError
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, status_of, wait_until

pytestmark = pytest.mark.slow

LIMIT, LIMIT_BYTES_PER_S = "4mbit", 500_000
DENSE_ROUNDS = ("--selection", "all", "--wire-dtype", "float32", "--sync-interval", "1ms")
WORKER = """
import sys, time, torch, loscar
model = torch.nn.ParameterList([torch.randn(int(sys.argv[2]))])
with loscar.join(sys.argv[1], model, network=loscar.NetworkOptions(max_bandwidth=sys.argv[3] or None)) as session:
    while not session.finished:
        model[0].data.add_(0.01)
        session.step()
        time.sleep(0.01)
print("reconnects:", session.status.reconnects)
"""


def rates_at_server(address: str) -> tuple[float, float]:
    """Return the bytes per second that the server receives and sends during at least ten seconds."""
    wait_until(lambda: status_of(address).round > 10, "ten rounds")
    started_s = time.monotonic()
    first = status_of(address)
    wait_until(lambda: status_of(address).bytes_in > first.bytes_in + 10 * LIMIT_BYTES_PER_S, "more traffic")
    last = status_of(address)
    elapsed_s = time.monotonic() - started_s
    return (last.bytes_in - first.bytes_in) / elapsed_s, (last.bytes_out - first.bytes_out) / elapsed_s


def test_server_keeps_to_its_limit_with_several_workers(processes: Processes) -> None:
    server = processes.server("--min-workers", "2", "--max-bandwidth", LIMIT, *DENSE_ROUNDS)
    for _ in range(2):
        processes.python("-c", WORKER, server.address, "25000", "")
    assert max(rates_at_server(server.address)) < 1.1 * LIMIT_BYTES_PER_S


def test_worker_keeps_to_its_limit(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", *DENSE_ROUNDS)
    processes.python("-c", WORKER, server.address, "25000", LIMIT)
    assert max(rates_at_server(server.address)) < 1.1 * LIMIT_BYTES_PER_S


def test_limit_of_a_worker_applies_to_its_download_of_the_model(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--sync-interval", "1h")
    processes.python("-c", WORKER, server.address, "2000000", "")
    wait_until(lambda: status_of(server.address).phase == "running", "the start of the run")
    sent_before = status_of(server.address).bytes_out
    started_s = time.monotonic()
    with loscar.join(
        server.address, nn.ParameterList([torch.zeros(2_000_000)]), network=loscar.NetworkOptions(max_bandwidth=LIMIT)
    ) as session:
        elapsed_s = time.monotonic() - started_s
        session.close()
    # The last window of about a second is not waited for.
    assert status_of(server.address).bytes_out - sent_before < LIMIT_BYTES_PER_S * (elapsed_s + 3)


def test_limit_of_the_server_applies_to_fetch(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--sync-interval", "1h", "--max-bandwidth", "16mbit")
    processes.python("-c", WORKER, server.address, "2000000", "")
    wait_until(lambda: status_of(server.address).phase == "running", "the start of the run")

    async def fetch() -> None:
        client = AdminClient(server.address, ClientSecurity())
        await client.fetch_model()
        await client.close()

    started_s = time.monotonic()
    asyncio.run(fetch())
    assert time.monotonic() - started_s > 8e6 / 2e6 - 1


def test_command_line_passes_the_limit_to_a_task(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    arguments = ("join", server.address, "--task", "tiny_task:Tiny", "--max-bandwidth")
    invalid = processes.loscar(*arguments, "5", cwd=SCRIPTS)
    assert invalid.wait() == ConfigError.exit_code
    assert "--max-bandwidth: a bandwidth limit must be a rate such as 20mbit" in invalid.err
    assert processes.loscar(*arguments, "5mbit", cwd=SCRIPTS).wait() == 0


def test_upload_through_a_buffering_relay_does_not_lose_the_connection(processes: Processes) -> None:
    """The sockets around the emulated link buffer the whole model, which takes longer than the lease to drain."""
    server = processes.server("--min-workers", "1", "--rounds", "2", "--worker-timeout", "8s")
    link = processes.loscar("link", "--listen", "127.0.0.1:0", "--to", server.address, "up=1mbit")
    link.wait_for_output("listening on ")
    address = link.out.split("listening on ")[1].split(",")[0]
    worker = processes.python("-c", WORKER, address, "600000", "")
    assert worker.wait(120) == 0, worker.err
    assert "reconnects: 0" in worker.out, worker.err
