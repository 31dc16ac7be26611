"""Tests that the server's memory stays bounded under repeated requests and an unlimited number of worker names."""

from __future__ import annotations

import numpy as np
import pytest

from loscar_core.errors import ModelMismatchError, RejectedError
from loscar_core.protocol.blocks import Block
from loscar_core.protocol.messages import CatchUp, Leave, LeaveReason, Ready, ResyncRequest, Welcome
from loscar_core.protocol.model_layout import require_same_layout
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.membership.member_table import SPARE_WORKER_SLOTS
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation, layout


def test_slots_of_departed_workers_are_reused() -> None:
    """Bitmaps are indexed by slot, so they would otherwise grow with every name."""
    server = ScriptedServer().start(1, 2)
    for i in range(1000):
        server.hello(10 + i, f"passer-by {i}")
        server.send(10 + i, Leave(LeaveReason.LEFT))
    slots = [server.last(10 + i, Welcome).slot for i in range(1000)]  # type: ignore[union-attr]
    assert max(slots) <= 2 + 3 + SPARE_WORKER_SLOTS + 1


def test_slots_stay_reserved_when_nearly_all_workers_disconnect() -> None:
    peers = list(range(1, 41))
    server = ScriptedServer().start(*peers)
    before = {server.member(p).name: server.member(p).slot for p in peers}
    for peer in peers[1:]:
        server.drop(peer)
    for peer in reversed(peers[1:]):
        server.hello(100 + peer, f"w{peer}", incarnation=incarnation(f"again {peer}"))
        assert server.member(100 + peer).slot == before[f"w{peer}"]


def test_repeated_resync_requests_queue_one_snapshot() -> None:
    server = ScriptedServer().start(1, 2)
    server.contribute(1)
    server.contribute(2)
    server.drained(2)
    before = len(server.sent[2])
    for _ in range(1000):
        server.send(2, ResyncRequest(1))
        server.send(2, Ready(server.position))
    assert len(server.sent[2]) - before < 10
    assert len(server.logged(fx.LogLine)) < 10
    server.drained(2)
    [_, catch_up] = server.received(2, CatchUp)[-2:]
    assert catch_up.stale == (Block(0, server.vector.size),)
    assert 2 not in server.closed
    server.send(2, Ready(server.position))
    server.contribute(1)
    server.contribute(2)
    server.contribute(1)
    server.contribute(2)
    assert server.round == 3


def test_model_that_does_not_fit_in_memory_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """A size that a peer announces must not cause an internal error."""
    server = ScriptedServer()
    server.hello(1)
    server.tick(10.0)

    def no_memory(*_: object) -> None:
        raise MemoryError

    monkeypatch.setattr("loscar_core.server.replication.snapshot_receiver.np.empty", no_memory)
    server.send_initial_model(1)
    monkeypatch.undo()
    assert isinstance(server.error(1), RejectedError)
    assert "8 coordinates" in str(server.error(1))
    server.start(2)


def test_rejection_events_name_their_peer() -> None:
    server = ScriptedServer(config={"selection": SelectionKind.ALL}).start(1, 2)
    server.send(2, server.contribution(values=np.full(8, np.inf, np.float32).tobytes()))
    server.hello(3, layout=layout(9))
    assert [(r.peer, type(r.error).__name__) for r in server.logged(fx.StreamRejected)] == [
        (2, "NonFiniteError"),
        (3, "ModelMismatchError"),
    ]


def test_model_mismatch_error_escapes_control_characters() -> None:
    with pytest.raises(ModelMismatchError, match=r"w\?\[2J float32\[8\]"):
        require_same_layout(layout(8), layout(8, name="w\x1b[2J"))
