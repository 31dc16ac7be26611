"""Tests of catch-up: workers that join late or fall behind receive a snapshot while rounds continue."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.blocks import Block, count_values
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import AggregateChunk, CatchUp, Commit, Contribution, SnapshotChunk
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind, as_indices
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import LogLine
from loscar_core.server.membership.member import MemberState
from loscar_core.worker.catch_up import IncomingSnapshot
from loscar_core.worker.effects import CatchUpUpdate, RoundOpened, SendMessage
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.cluster import Cluster, SimWorker, make_cluster
from tests.harness.protocol.random_schedules import RandomSchedule
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation
from tests.harness.protocol.small_sizes import SMALL


@pytest.mark.parametrize(
    ("selection", "missed", "replays"),
    [(SelectionKind.RANDOM, 3, True), (SelectionKind.RANDOM, 7, False), (SelectionKind.RANGE, 3, False)],
)
def test_reconnected_worker_catches_up_while_rounds_continue(
    selection: SelectionKind, missed: int, replays: bool
) -> None:
    """The log holds five rounds. In float32, the aggregates of ranges are no smaller than their blocks."""
    sizes = TransferSizes(snapshot_chunk_size=6)
    run = make_cluster(
        2, sizes=sizes, density=0.1, selection=selection, wire_dtype=WireDtype.FLOAT32, local_steps=1, rounds=30, seed=3
    )
    regular, lagging = run.workers
    run.run(until=lambda: regular.merged_round >= 3)
    run.cut(lagging)
    run.run(until=lambda: regular.merged_round >= 3 + missed)
    base_round = lagging.engine.replica.position.round
    run.connect(lagging)
    run.deliver_up(lagging)
    stream = lagging.stream
    assert stream is not None
    catch_up = next(m for m in stream.outbox if isinstance(m, CatchUp))
    assert (bool(catch_up.num_replayed), bool(catch_up.stale)) == (replays, not replays)
    if selection is SelectionKind.RANGE:
        assert count_values(catch_up.stale) == 4 * (catch_up.position.round - base_round)
    # Rounds continue while the catch-up messages are still queued for the worker.
    before = regular.merged_round
    run.run(until=lambda: (run.deliver_down(regular), regular.merged_round > before + 3)[1] or not stream.down)
    run.run()
    run.check_end()
    assert lagging.engine.contribution_log.included > 3


@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.INT4])
@pytest.mark.parametrize("has_same_weights", [False, True])
def test_joiner_with_the_initial_weights_gets_only_what_has_changed(
    wire_dtype: WireDtype, has_same_weights: bool
) -> None:
    config = RunConfig(density=0.1, selection=SelectionKind.RANGE, wire_dtype=wire_dtype, local_steps=1, rounds=30)
    run = Cluster(0, config, limits=ServerLimits(min_workers=1))
    regular = run.add_worker("regular", seed=1)
    run.connect(regular)
    run.run(until=lambda: regular.merged_round >= 2)
    joiner = run.add_worker("joiner", seed=1 if has_same_weights else 2)
    run.connect(joiner)
    run.deliver_up(joiner)
    assert joiner.stream is not None
    catch_up = next(m for m in joiner.stream.outbox if isinstance(m, CatchUp))
    assert (2 * count_values(catch_up.stale) < joiner.engine.replica.vector.size) == has_same_weights
    assert not catch_up.num_replayed
    run.run()
    run.check_end()


def test_rounds_committed_during_a_transfer_are_applied_to_the_snapshot() -> None:
    config, sizes = RunConfig(density=0.4, local_steps=1), TransferSizes(snapshot_chunk_size=5)
    for commits in range(1, 9):
        run = Cluster(1, config, buffer_size=7, seed=commits, sizes=sizes)
        run.connect_all()
        regular = run.workers[0]
        run.run(until=lambda worker=regular: worker.merged_round >= 2)
        joiner = run.add_worker("joiner", seed=99)
        run.connect(joiner)
        run.deliver_up(joiner)
        assert joiner.stream is not None
        for _ in range(commits):  # Alternate between a few chunks and a round.
            for _ in range(run.random.randrange(3)):
                run.transmit(joiner, 50)
            done = regular.merged_round
            while regular.merged_round == done:
                run.deliver_up(regular)
                run.deliver_down(regular)
                run.train(regular)
                run.run_io_callbacks(regular)
        run.drain(joiner)
        assert joiner.engine.replica.position == run.machine.replica.position  # type: ignore[union-attr]
        assert len(joiner.engine.replica.history.last(100)) >= commits
        run.check()


def test_joining_worker_gets_no_aggregates_for_coordinates_not_yet_transferred() -> None:
    """These aggregates would take bandwidth from the snapshot transfer."""
    config = {"selection": SelectionKind.RANGE, "density": 1 / 8}
    server = ScriptedServer(
        num_parameters=1 << 12, config=config, sizes=TransferSizes(snapshot_chunk_size=1 << 6, max_snapshot_growth=1)
    ).start(1)
    server.contribute(1)
    server.hello(2, vector_checksum=1)
    server.hello(3, vector_checksum=1)
    while server.member(2).replication.transfer is not None:
        server.contribute(1)
        for peer in (1, 2, 3):
            server.drained(peer)
    received = sum(len(aggregate.values) for aggregate in server.received(2, AggregateChunk))
    total_bytes = 4 * 512 * len(server.received(2, Commit))
    assert received / total_bytes == pytest.approx(0.5, abs=0.1)
    assert all(
        a is b for a, b in zip(server.received(2, AggregateChunk), server.received(3, AggregateChunk), strict=True)
    )  # Each chunk is encoded only once.


@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP, SelectionKind.TOPK])
@pytest.mark.parametrize("reads_per_turn", [1, 3, 7])
def test_snapshot_transfer_may_overtake_a_partly_aggregated_round(
    selection: SelectionKind, reads_per_turn: int
) -> None:
    sizes = TransferSizes(
        max_bucket_size=16, min_bucket_size=16, alignment=16, snapshot_chunk_size=8, max_snapshot_growth=1
    )
    config = {"selection": selection, "density": 1 / 16 if selection is SelectionKind.TOPK else 1 / 4}
    server = ScriptedServer(num_parameters=256, buffer_size=3, config=config, sizes=sizes)
    regular, joiner = (
        WorkerStateMachine(name, incarnation(name), server.layout, server.vector.copy(), server.buffers, sizes=sizes)
        for name in "ab"
    )
    waiting: list[Contribution] = []

    def read(peer: int, engine: WorkerStateMachine) -> None:
        for message in server.sent.pop(peer, []):
            for effect in engine.on_message(message):
                if isinstance(effect, SendMessage):
                    server.send(peer, effect.message)
                elif isinstance(effect, RoundOpened) and engine is regular:
                    values = np.sin(as_indices(effect.indexer) + server.round, dtype=np.float32)
                    waiting.extend(
                        engine.make_contribution(effect, values, np.full(3, server.round, np.float32), 1, 0) or ()
                    )

    server.send(1, regular.make_hello())
    for turn in range(120):
        server.tick(server.now + 1)
        read(1, regular)
        server.drained(1)
        if waiting:
            server.send(1, waiting.pop(0))
        if turn == 20:
            assert server.round > 0
            server.send(2, joiner.make_hello())
        for _ in range(reads_per_turn):
            read(2, joiner)
            server.drained(2)
        if joiner.run.initialized and not waiting:
            break
    read(2, joiner)
    assert joiner.run.initialized
    assert not [notice for notice in server.logged(LogLine) if "diverged" in notice.text]
    assert server.machine.replica is not None
    np.testing.assert_array_equal(joiner.replica.vector, server.machine.replica.vector)
    np.testing.assert_array_equal(joiner.replica.buffers, server.machine.replica.buffers)


def test_aggregate_for_transferred_coordinates_must_have_values() -> None:
    config, sizes = {"selection": SelectionKind.RANGE, "density": 1 / 2}, TransferSizes(snapshot_chunk_size=5)
    server = ScriptedServer(config=config, sizes=sizes).start(1)
    server.contribute(1)
    engine = WorkerStateMachine("b", incarnation("b"), server.layout, server.vector + 1, server.buffers, sizes=sizes)
    server.send(2, engine.make_hello())
    server.contribute(1)
    *before, aggregate, commit = server.sent[2]
    assert isinstance(aggregate, AggregateChunk)
    assert aggregate.values  # The worker has received the aggregate's first coordinate.
    for message in (*before, replace(aggregate, values=b"")):
        engine.on_message(message)
    with pytest.raises(MalformedMessageError, match="without the values"):
        engine.on_message(commit)


def test_queued_catch_up_update_is_not_changed_by_later_rounds() -> None:
    run = make_cluster(2, density=1.0, local_steps=3)
    run.run(until=lambda: run.workers[0].merged_round >= 2)
    lagging, regular = run.workers
    run.cut(lagging)
    run.run(until=lambda: regular.merged_round >= 4)
    run.connect(lagging)
    run.drain()
    waiting = lagging.session.mailbox.updates[0]
    assert isinstance(waiting.update, CatchUpUpdate)
    kept = waiting.values[0].clone()
    for _ in range(3):
        if regular.open is not None:
            regular.capture()
        run.run_io_callbacks(regular)
        run.drain()
    assert waiting.values[0].equal(kept)
    run.check()


@pytest.mark.extended
def test_absence_longer_than_the_history_requires_a_full_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    run = make_cluster(2, density=0.05, selection=SelectionKind.RANDOM, local_steps=0, overlap_steps=1, rounds=400)
    lagging, regular = run.workers
    run.run(until=lambda: lagging.merged_round >= 2)
    run.cut(lagging)
    run.run(until=lambda: regular.merged_round >= 270)
    run.connect(lagging)
    run.deliver_up(lagging)
    assert lagging.stream is not None
    assert next(m for m in lagging.stream.outbox if isinstance(m, CatchUp)).stale == (Block(0, lagging.live.size),)
    run.drain(lagging)
    run.check()


def test_repeatedly_interrupted_catch_up_completes() -> None:
    run = make_cluster(2, sizes=TransferSizes(snapshot_chunk_size=5), density=0.3, local_steps=1, rounds=20)
    lagging, regular = run.workers
    run.run(until=lambda: lagging.merged_round >= 2)
    for _ in range(6):
        run.cut(lagging)
        last_merged = regular.merged_round
        run.run(until=lambda last_merged=last_merged: regular.merged_round > last_merged)
        run.connect(lagging)
        run.deliver_up(lagging)
        for _ in range(run.random.randrange(2, 9)):
            run.deliver_down(lagging)
        run.check()
    run.run()
    run.check_end()


def test_worker_beyond_the_backlog_limit_gets_a_catch_up_instead_of_aggregates() -> None:
    run = Cluster(
        2,
        RunConfig(density=0.1, local_steps=0, overlap_steps=1, rounds=30),
        limits=ServerLimits(
            min_workers=2, worker_timeout_s=1e6, round_timeout_s=1.0, max_backlog_rounds=2, start_delay_s=0.5
        ),
        seed=4,
    )
    run.connect_all()
    regular, slow = run.workers
    run.run(until=lambda: slow.merged_round >= 1)
    slow.speed = slow.link = 0.0
    while regular.merged_round < 8:
        for act in run.deliver_up, run.deliver_down, run.train, run.run_io_callbacks:
            act(regular)
        run.tick(0.1)
    member = next(m for m in run.machine.members.by_peer.values() if m.name == "w1")
    assert member.state is MemberState.SUSPENDED
    assert not member.is_streaming
    assert slow.stream is not None
    rounds = [m.round for m in slow.stream.down if isinstance(m, Commit)]
    assert len(rounds) == 3  # The server sends no further rounds.
    joiner = run.add_worker("joiner", seed=2)
    run.connect(joiner)
    run.drain(joiner, regular)
    while regular.merged_round < 10:
        for act in run.deliver_up, run.deliver_down, run.train, run.run_io_callbacks:
            act(regular)
        run.tick(0.1)
    run.drain(slow)
    assert member.is_streaming
    assert slow.engine.replica.position.round >= 10
    run.check()
    slow.speed = slow.link = 1.0
    run.run()
    run.check_end()
    assert slow.merged_round > 10


def test_abandoned_snapshot_transfer_is_restarted() -> None:
    run = Cluster(
        1,
        RunConfig(density=0.1, local_steps=0, overlap_steps=1, rounds=40, selection=SelectionKind.SWEEP),
        limits=ServerLimits(min_workers=1, worker_timeout_s=1e6, max_backlog_rounds=2),
        sizes=TransferSizes(snapshot_chunk_size=5),
    )
    run.connect_all()
    regular = run.workers[0]
    run.run(until=lambda: regular.merged_round >= 2)
    joiner = run.add_worker("joiner", seed=9)
    run.connect(joiner)
    run.deliver_up(joiner)
    run.transmit(joiner, 100)
    while regular.merged_round < 8:
        for act in run.deliver_up, run.deliver_down, run.train, run.run_io_callbacks:
            act(regular)
    member = next(m for m in run.machine.members.by_peer.values() if m.name == "joiner")
    assert not member.is_streaming
    run.drain(joiner)
    assert joiner.engine.replica.position.round == 8
    run.check()
    run.run()
    run.check_end()


@pytest.mark.parametrize("bytes_per_round", [14_000, 40_000, 400_000])
def test_worker_on_a_slow_link_completes_its_catch_up(bytes_per_round: int) -> None:
    """A chunk of the default size would occupy the link for up to twenty rounds, each of which adds 8 kB."""
    server = ScriptedServer(num_parameters=200_000, config={"density": 0.01, "selection": SelectionKind.SWEEP}).start(
        1, 2
    )
    for peer in (1, 2):
        server.contribute(peer)
    server.hello(3, "late")
    read, budget = 0, 0
    while (
        not server.member(3).is_streaming
        or server.member(3).replication.transfer is not None
        or read < len(server.sent[3])
    ):
        for peer in (1, 2):
            server.contribute(peer)
        for peer in (1, 2):
            server.drained(peer)
        assert server.round < 1000, "the catch-up does not complete"
        budget += bytes_per_round
        while read < len(server.sent[3]):
            size = len(getattr(server.sent[3][read], "values", b""))
            if size > budget:
                break
            read, budget = read + 1, budget - size
            if read == len(server.sent[3]):
                budget = 0
                server.drained(3)
    server.ready(3)
    for peer in (3, 1, 2):
        server.contribute(peer)
    assert server.member(3).state is MemberState.ACTIVE


def queued_catch_up_messages(run: Cluster, name: str) -> list[SnapshotChunk | CatchUp]:
    """Return the unread catch-up messages on the current stream of worker `name`."""
    worker = next(w for w in run.workers if w.name == name)
    assert worker.stream is not None
    queued = [*worker.stream.wire, *worker.stream.outbox]
    return [m for m in queued if isinstance(m, (CatchUp, SnapshotChunk))]


@pytest.mark.extended
@pytest.mark.parametrize("buffer_size", [0, 3])
@pytest.mark.parametrize("chunks", [4, 7])
@pytest.mark.parametrize("selection", [SelectionKind.RANDOM, SelectionKind.RANGE, SelectionKind.TOPK])
def test_interrupted_snapshot_transfer_keeps_its_blocks(
    chunks: int, buffer_size: int, selection: SelectionKind
) -> None:
    """Rounds commit before and after the disconnection. They are replayed, or their blocks are sent again."""
    run = Cluster(
        2,
        RunConfig(seed=3, density=0.05, local_steps=1, overlap_steps=1, rounds=12, selection=selection),
        num_parameters=400,
        buffer_size=buffer_size,
        limits=ServerLimits(min_workers=1, worker_timeout_s=1e6, round_timeout_s=1e6, start_delay_s=0.5),
        sizes=TransferSizes(snapshot_chunk_size=50, max_snapshot_growth=1),
        identical=False,
    )
    regular, joiner = run.workers
    run.connect(regular)
    run.run(until=lambda: regular.merged_round >= 3)

    def run_rounds(count: int) -> None:
        goal = regular.merged_round + count
        while regular.merged_round < goal:
            for act in (run.deliver_up, run.deliver_down, run.train, run.run_io_callbacks):
                act(regular)
            run.pass_time(0.001)

    def read_chunks(count: int) -> None:
        while count:
            run.transmit(joiner)
            assert joiner.stream is not None
            count -= isinstance(joiner.stream.wire[0], SnapshotChunk)
            run.deliver_down(joiner)

    run.connect(joiner)
    run.deliver_up(joiner)
    read_chunks(chunks)
    run_rounds(2)
    run.cut(joiner)
    run_rounds(2)
    run.connect(joiner)
    run.deliver_up(joiner)
    catch_up = queued_catch_up_messages(run, "w1")[0]
    assert isinstance(catch_up, CatchUp)
    assert catch_up.resumes
    num_changed = 0 if catch_up.num_replayed else 4 * 20 + buffer_size
    assert count_values(catch_up.stale) <= 400 + buffer_size - 50 * chunks + num_changed
    run.drain(joiner)
    assert joiner.engine.replica.position == run.machine.replica.position  # type: ignore[union-attr]
    np.testing.assert_array_equal(joiner.engine.replica.vector, run.machine.replica.vector)  # type: ignore[union-attr]
    run.check()
    run.run()
    run.check_end()


def commit_rounds(run: Cluster, worker: SimWorker, count: int) -> None:
    """Let `worker` alone train until `count` more rounds are committed."""
    goal = worker.merged_round + count
    while worker.merged_round < goal:
        run.train(worker)
        run.drain(worker)
        run.pass_time(0.05)


@pytest.mark.parametrize(
    ("selection", "missed"),
    [
        pytest.param(SelectionKind.SWEEP, 14, id="replay"),
        pytest.param(SelectionKind.RANGE, 9, id="some blocks"),
        pytest.param(SelectionKind.SWEEP, 21, id="all blocks and replays"),
        pytest.param(SelectionKind.TOPK, 6, id="top-k"),
    ],
)
def test_catch_up_completes_over_short_streams_while_rounds_continue(selection: SelectionKind, missed: int) -> None:
    """No stream is resumed, and none carries the whole catch-up."""
    memory = MemoryLimits(aggregate_log_fraction=2)
    sizes = replace(SMALL, snapshot_chunk_size=2, max_snapshot_growth=1, max_bucket_size=12, memory=memory)
    config = RunConfig(seed=5, density=0.05, selection=selection, wire_dtype=WireDtype.FLOAT32)
    run = Cluster(2, config, num_parameters=80, sizes=sizes)
    run.connect_all()
    regular, absent = run.workers
    run.run(until=lambda: absent.merged_round >= 2)
    run.cut(absent)
    commit_rounds(run, regular, missed)
    old_position = absent.engine.replica.position
    num_streams = 0
    while absent.engine.replica.position == old_position:
        num_streams += 1
        assert num_streams < 30, "the catch-up never completes"
        stream = run.connect(absent)
        run.deliver_up(absent)
        for _ in range(12):
            if stream.down:
                run.deliver_down(absent)
        run.cut(absent)
        commit_rounds(run, regular, 1)
    assert num_streams > 1
    run.connect(absent)
    run.drain(absent)
    run.apply_effects(run.machine, run.machine.request_stop("enough", run.now))
    run.run()
    run.check_end()


@pytest.mark.slow
@pytest.mark.parametrize("kill", [0.0, 0.001])
def test_snapshot_transfers_resume_in_random_schedules(kill: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Transfers of many small chunks break or fall behind at any point, while rounds continue and servers die."""
    sizes = TransferSizes(snapshot_chunk_size=4, min_snapshot_chunk_size=2)
    chaos = RandomSchedule(
        cut=0.01, cuts=30, kill=kill, joiners=3, backlog=3, density=(0.05, 0.1), rounds=20, sizes=sizes
    )
    resumed = 0
    begin = IncomingSnapshot.begin

    def counting_begin(snapshot: IncomingSnapshot, catch_up: CatchUp) -> None:
        nonlocal resumed
        resumed += catch_up.resumes
        begin(snapshot, catch_up)

    monkeypatch.setattr(IncomingSnapshot, "begin", counting_begin)
    for seed in range(12):
        chaos.run(seed)
        if seed >= 2 and resumed >= 5:
            break
    assert resumed >= 5


# --- Very large models --------------------------------------------------------------------------------------


def server_with_loading_worker() -> ScriptedServer:
    """Return a server whose peer 2 has received a very large model and is unresponsive while it loads the model."""
    config = {"selection": SelectionKind.RANGE, "density": 1 / 32, "wire_dtype": WireDtype.INT8}
    server = ScriptedServer(
        num_parameters=1 << 14,
        config=config,
        limits={"worker_timeout_s": 15.0},
        sizes=TransferSizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1)
    server.contribute(1)
    server.hello(2)
    while server.member(2).replication.transfer is not None:
        server.drained(2)
    return server


def test_worker_loading_a_very_large_model_gets_a_larger_bounded_backlog() -> None:
    """If the server resent the model instead, the worker would never catch up."""
    server = server_with_loading_worker()
    while server.member(2).is_streaming:
        server.contribute(1)
        server.drained(1)
        assert server.round < 100
    queued = sum(len(aggregate.values) for aggregate in server.received(2, AggregateChunk))
    assert queued == pytest.approx(server.vector.nbytes / 8, rel=0.1)


def test_rounds_do_not_wait_for_a_worker_that_processes_its_backlog() -> None:
    server = server_with_loading_worker()
    old = server.contribution()
    for done in range(2, 14):
        if done == 11:
            server.ready(2)
            server.send(2, old)
        server.contribute(1)
        server.drained(1)
        assert server.round == done
    server.drained(2)
    server.contribute(2)
    server.contribute(1)
    assert server.member(2).state is MemberState.ACTIVE


@pytest.mark.parametrize(("ready", "timeout_s"), [(False, 120), (True, 15)])
def test_worker_loading_a_very_large_model_has_a_longer_timeout(ready: bool, timeout_s: int) -> None:
    server = server_with_loading_worker()
    start_s = server.now
    if ready:
        server.ready(2)
    while 2 not in server.closed and server.now < 1000:
        server.tick(server.now + 1)
    assert server.now - start_s == timeout_s
