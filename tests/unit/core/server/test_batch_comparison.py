"""Tests of the server's warnings about the workers' batches."""

from __future__ import annotations

from loscar_core.protocol.messages import Heartbeat, LogMessage, WorkerReport
from loscar_core.server import effects as fx
from tests.harness.protocol.scripted_server import ScriptedServer


def report(server: ScriptedServer, fingerprints: dict[int, int]) -> None:
    for peer, fingerprint in fingerprints.items():
        server.send(peer, Heartbeat(0, 0, WorkerReport(batch_fingerprint=fingerprint)))


def warnings(server: ScriptedServer) -> list[str]:
    return [line.text for line in server.logged(fx.LogLine) if line.is_warning]


def test_identical_batches_are_reported_once_to_the_workers_concerned() -> None:
    server = ScriptedServer().start(1, 2, 3, 4, 5)
    for _ in range(2):
        report(server, {1: 7, 2: 8, 3: 7, 4: 0, 5: 0})
    [text] = warnings(server)
    assert text.startswith("workers w3 and w1 train on identical batches")
    assert [peer for peer in range(1, 6) if server.received(peer, LogMessage) == [LogMessage(text)]] == [1, 3]
    server.hello(6)
    report(server, {6: 7})
    assert warnings(server)[1].startswith("workers w6, w1 and w3 train")
    assert [len(server.received(peer, LogMessage)) for peer in range(1, 7)] == [1, 0, 1, 0, 0, 1]


def test_restarted_worker_is_not_compared_with_its_previous_process() -> None:
    server = ScriptedServer().start(1, 2)
    report(server, {1: 7, 2: 8})
    server.drop(1)
    server.hello(3)
    report(server, {3: 7})
    assert warnings(server) == []
