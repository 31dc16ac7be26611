"""Tests of catch-ups that replay the missed aggregates from the server's log instead of sending values."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.blocks import Block
from loscar_core.protocol.messages import AggregateChunk, CatchUp, ServerMessage, SnapshotChunk, SnapshotKind
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.aggregate_log import AggregateLog
from loscar_core.worker.catch_up import IncomingSnapshot
from loscar_core.worker.effects import CatchUpUpdate, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.random_schedules import RandomSchedule
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation
from tests.harness.protocol.small_sizes import SMALL

SIZE, SWEEP_LENGTH = 1 << 13, 16
SIZES = TransferSizes(memory=MemoryLimits(large_model_size=1 << 10, very_large_model_size=1))


class AbsentWorker:
    """A worker that has followed three rounds of peer 1, and then missed `num_missed` rounds."""

    def __init__(self, num_missed: int, selection: SelectionKind = SelectionKind.RANGE) -> None:
        config = {"selection": selection, "density": 1 / SWEEP_LENGTH, "wire_dtype": WireDtype.INT4}
        self.server = server = ScriptedServer(num_parameters=SIZE, config=config, sizes=SIZES).start(1)
        self.engine = WorkerStateMachine(
            "b", incarnation("b"), server.layout, server.vector.copy(), server.buffers, sizes=SIZES
        )
        self.peer = 2
        server.send(self.peer, self.engine.make_hello())
        server.drained(self.peer)
        self.run_rounds(3)
        self.receive(server.sent.pop(self.peer))
        server.drop(self.peer)
        self.run_rounds(num_missed)

    def run_rounds(self, count: int) -> None:
        for _ in range(count):
            self.server.contribute(1, 0.3 + self.server.round / 7)
            self.server.drained(1)

    def reconnect(self) -> list[ServerMessage]:
        """Open a new stream, and return the server's replies."""
        self.peer += 1
        self.server.send(self.peer, self.engine.make_hello())
        return self.server.sent.pop(self.peer)

    def receive(self, messages: list[ServerMessage]) -> list[WorkerEffect]:
        return [effect for message in messages for effect in self.engine.on_message(message)]

    def assert_in_sync(self) -> None:
        replica = self.server.machine.replica
        assert replica is not None
        assert self.engine.replica.position == replica.position
        assert self.engine.replica.vector.tobytes() == replica.vector.tobytes()


@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP])
@pytest.mark.parametrize("num_missed", [1, SWEEP_LENGTH - 1])
def test_missed_rounds_cost_only_their_aggregates(num_missed: int, selection: SelectionKind) -> None:
    worker = AbsentWorker(num_missed, selection)
    old = worker.engine.replica.vector.copy()
    messages = worker.reconnect()
    num_bytes = sum(len(getattr(message, "values", b"")) for message in messages)
    assert num_bytes < 0.6 * num_missed * SIZE / SWEEP_LENGTH  # Half a byte for each missed value, and the scales.
    [update] = [effect for effect in worker.receive(messages) if isinstance(effect, CatchUpUpdate)]
    worker.assert_in_sync()
    changed = update.indices
    np.testing.assert_array_equal(update.replica, old[changed])
    np.testing.assert_array_equal(update.new_replica, worker.engine.replica.vector[changed])
    worker.run_rounds(2)
    worker.receive(worker.server.sent.pop(worker.peer))
    worker.assert_in_sync()


def test_absence_longer_than_the_log_requires_a_full_snapshot() -> None:
    [catch_up] = [message for message in AbsentWorker(SWEEP_LENGTH + 1).reconnect() if isinstance(message, CatchUp)]
    assert catch_up.stale == (Block(0, SIZE),)
    assert not catch_up.num_replayed


def test_interrupted_replay_leaves_the_replica_intact() -> None:
    worker = AbsentWorker(4)
    old = worker.engine.replica.vector.copy()
    messages = worker.reconnect()
    last = max(index for index, message in enumerate(messages) if isinstance(message, AggregateChunk))
    worker.receive(messages[:last])
    np.testing.assert_array_equal(worker.engine.replica.vector, old)
    worker.server.drop(worker.peer)
    worker.run_rounds(1)
    worker.receive(worker.reconnect())
    worker.assert_in_sync()


@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP])
def test_interrupted_replay_resumes_while_rounds_continue(selection: SelectionKind) -> None:
    worker = AbsentWorker(6, selection)
    for _ in range(4):
        messages = worker.reconnect()
        first = next(index for index, message in enumerate(messages) if isinstance(message, AggregateChunk))
        worker.receive(messages[: first + 2])
        worker.server.drop(worker.peer)
        worker.run_rounds(1)
    messages = worker.reconnect()
    assert sum(isinstance(message, AggregateChunk) for message in messages) == 2
    worker.receive(messages)
    worker.assert_in_sync()


@pytest.mark.parametrize("fault", ["no rounds", "gap", "too many coordinates", "skipped round", "snapshot values"])
def test_malformed_replay_is_rejected(fault: str) -> None:
    worker = AbsentWorker(3)
    messages = worker.reconnect()
    index, catch_up = next((i, message) for i, message in enumerate(messages) if isinstance(message, CatchUp))
    *_, first, second, third = catch_up.recent_rounds
    too_large = replace(first, plan=replace(first.plan, count=SIZE + 1))
    faulty: dict[str, list[ServerMessage]] = {
        "no rounds": [replace(catch_up, recent_rounds=())],
        "gap": [replace(catch_up, recent_rounds=(first, third))],
        "too many coordinates": [replace(catch_up, recent_rounds=(too_large, second, third)), messages[index + 1]],
        "skipped round": [catch_up, messages[index + 2]],
        "snapshot values": [catch_up, SnapshotChunk(SnapshotKind.CATCH_UP, 0, SIZE, bytes(4))],
    }
    worker.receive(messages[:index])
    with pytest.raises(MalformedMessageError):
        worker.receive(faulty[fault])


def test_aggregate_log_returns_the_latest_rounds_that_fit() -> None:
    rng = np.random.default_rng(0)
    log = AggregateLog(50, MemoryLimits(), lambda _: None)
    kept: list[AggregateChunk] = []
    for round_ in range(1, 200):
        chunks = [AggregateChunk(round_, bucket, rng.bytes(rng.integers(64)), b"\x01") for bucket in range(2)]
        log.append(round_, chunks)
        kept += chunks
        while sum(len(chunk.values) for chunk in kept) > 100:
            del kept[:2]
        after = round_ - len(kept) // 2
        assert log.num_bytes(after, round_) == sum(len(chunk.values) for chunk in kept)
        assert log.num_bytes(after - 1, round_) is None
        assert list(log.chunks(0, round_)) == kept


@pytest.mark.slow
@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP, SelectionKind.TOPK])
def test_invariants_hold_with_replays_in_random_schedules(
    selection: SelectionKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = replace(SMALL, memory=replace(SMALL.memory, very_large_model_size=1, aggregate_log_fraction=3))
    num_replays = 0
    begin = IncomingSnapshot.begin

    def counting_begin(snapshot: IncomingSnapshot, catch_up: CatchUp) -> None:
        nonlocal num_replays
        num_replays += catch_up.num_replayed > 0
        begin(snapshot, catch_up)

    monkeypatch.setattr(IncomingSnapshot, "begin", counting_begin)
    schedule = RandomSchedule(cut=0.01, cuts=30, kill=0.0005, joiners=2, backlog=3, rounds=12, sizes=sizes)
    for seed in range(30):  # Ranges are seldom replayed, because their values are often no larger than their rounds.
        replace(schedule, selections=(selection,)).run(seed)
        if seed >= 2 and num_replays >= 3:
            break
    assert num_replays >= 3
