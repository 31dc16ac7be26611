"""Scripted servers and replica reports for tests of recovery."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    NUM_RECENT_ROUNDS,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
)
from tests.harness.protocol.scripted_server import ScriptedServer


def replica_report(server: ScriptedServer) -> dict[str, Any]:
    """Return the hello fields of a worker whose replica is up to date with `server`."""
    state = server.machine.replica
    assert state is not None
    return {
        "term": server.machine.term,
        "position": state.position,
        "digest": state.digest,
        "recent_rounds": state.history.last(NUM_RECENT_ROUNDS),
        "run_id": server.machine.run_id,
        "config": server.machine.config,
    }


def server_after_rounds(rounds: int, *peers: int, value: float, start_id: int = 0) -> ScriptedServer:
    """Return a server on which `peers` have committed `rounds` rounds, contributing `value` to each."""
    server = ScriptedServer(config={"start_id": start_id}).start(*peers)
    for _ in range(rounds):
        for peer in peers:
            server.contribute(peer, value)
        for peer in peers:
            server.drained(peer)
    assert server.round == rounds
    return server


class RecoveryScenario:
    """A restarted server without state, and the replica that its workers hold after six rounds.

    Attributes:
        state: Replica of the previous server.
        report: Hello fields of a worker that holds this replica.
        server: The restarted server.
    """

    def __init__(self, *peers: int) -> None:
        before = server_after_rounds(6, *peers, value=1.0)
        state = before.machine.replica
        assert state is not None
        self.state = state
        self.report = replica_report(before) | {"vector_checksum": state_checksum(state.vector, state.buffers)}
        self.server = ScriptedServer()

    def reconnect(self, *peers: int, **changes: Any) -> None:
        """Send a hello from each of `peers`, with `changes` applied to its report."""
        for peer in peers:
            self.server.hello(peer, f"w{peer}", **self.report | changes)

    def send_snapshot(self, peer: int, vector: np.ndarray | None = None, **changes: Any) -> None:
        """Send the requested snapshot from `peer`, with `changes` applied to its header."""
        assert self.server.last(peer, SnapshotRequest) == SnapshotRequest(SnapshotKind.REPLICA)
        vector = self.state.vector if vector is None else vector
        header = self.state.snapshot_header(self.report["config"], 1.0, NUM_RECENT_ROUNDS)
        self.server.send(peer, replace(header, **changes))
        self.server.send(peer, SnapshotChunk(SnapshotKind.REPLICA, 0, vector.size, vector.tobytes()))
