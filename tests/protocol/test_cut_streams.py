"""Tests that the upload of a model continues on a new stream."""

from __future__ import annotations

import numpy as np
import pytest

from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    Heartbeat,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
)
from loscar_core.server.state import ServerPhase
from tests.harness.protocol.recovery_scenarios import replica_report
from tests.harness.protocol.scripted_server import ScriptedServer

INITIAL = SnapshotKind.INITIAL_MODEL


def send_values(server: ScriptedServer, peer: int, values: np.ndarray, start: int, stop: int) -> None:
    request = server.last(peer, SnapshotRequest)
    assert request is not None
    assert request.offset == start
    server.send(peer, SnapshotChunk(request.kind, start, values.size, values[start:stop].tobytes()))


def interrupted_upload(**second_hello: int) -> ScriptedServer:
    """Return a server that has half of the model of worker 1, whose stream has broken, and an idle worker 2."""
    server = ScriptedServer(limits={"min_workers": 2, "worker_timeout_s": 15.0, "round_timeout_s": 1.0})
    server.hello(1)
    server.hello(2, **second_hello)  # type: ignore[arg-type]
    send_values(server, 1, server.vector, 0, 4)
    server.drop(1)
    return server


def test_initial_upload_resumes_although_another_worker_offers_its_model() -> None:
    server = interrupted_upload(vector_checksum=7)
    server.tick(10.0)
    server.hello(3, "w1")
    send_values(server, 3, server.vector, 4, 8)
    assert server.last(2, SnapshotRequest) is None
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, server.vector)


@pytest.mark.parametrize(("second_hello", "offset"), [({}, 4), ({"vector_checksum": 7}, 0)])
def test_other_worker_continues_an_abandoned_upload_only_with_the_same_model(
    second_hello: dict[str, int], offset: int
) -> None:
    server = interrupted_upload(**second_hello)
    server.now = 10.0
    server.send(2, Heartbeat(0, 0))
    assert server.machine.next_wakeup() == 15.0
    server.tick(15.0)
    assert server.last(2, SnapshotRequest) == SnapshotRequest(INITIAL, offset)


def test_upload_does_not_resume_if_the_donor_returns_with_another_model() -> None:
    server = interrupted_upload(vector_checksum=7)
    server.hello(3, "w1", vector_checksum=8)
    assert server.received(2, SnapshotRequest) + server.received(3, SnapshotRequest) == [SnapshotRequest(INITIAL)]


def test_resumed_upload_with_the_wrong_checksum_begins_again() -> None:
    server = interrupted_upload()
    server.hello(3, "w1")
    other = server.vector + 1
    send_values(server, 3, other, 4, 8)
    assert server.machine.phase is ServerPhase.TRANSFERRING
    send_values(server, 3, other, 0, 8)
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, other)


def test_replica_upload_resumes_on_a_recovering_server() -> None:
    old = ScriptedServer().start(1)
    old.contribute(1)
    state = old.machine.replica
    assert state is not None
    report = replica_report(old) | {"vector_checksum": state_checksum(state.vector, state.buffers)}
    server = ScriptedServer(limits={"start_delay_s": 0.0})
    for peer, start in enumerate(range(0, 8, 2), start=1):
        server.hello(peer, "w1", **report)
        server.send(peer, state.snapshot_header(old.machine.config, 1.0, 32))
        send_values(server, peer, state.vector, start, start + 2)
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, state.vector)
