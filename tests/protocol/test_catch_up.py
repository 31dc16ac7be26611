"""Coming later, falling behind: members are brought to the state by value while rounds go on."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, cluster_of
from random_schedules import Chaos
from scripted_server import Desk, incarnation

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import AggregateChunk, CatchUp, Commit, Contribution, SnapshotChunk
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import Notice
from loscar_core.server.membership.member import MemberState
from loscar_core.server.replication import catch_up as server_feeds
from loscar_core.worker.effects import CatchUpUpdate, RoundOpened, SendMessage
from loscar_core.worker.machine import WorkerEngine


@pytest.mark.parametrize("full", [False, True])
def test_a_joiner_is_caught_up_while_rounds_go_on(full: bool) -> None:
    sizes = Sizes(max_partial_catch_up=0, snapshot_chunk_size=6) if full else Sizes()
    run = cluster_of(2, sizes=sizes, density=0.1, selection=SelectionKind.RANDOM, local_steps=1, rounds=30, seed=3)
    regular, sleeper = run.workers
    run.run(until=lambda: regular.merged_round >= 3)
    run.cut(sleeper)
    run.run(until=lambda: regular.merged_round >= 6)
    held = sleeper.engine.anchor.position.round
    run.connect(sleeper)
    run.deliver_up(sleeper)
    stream = sleeper.stream
    assert stream is not None
    told = next(m for m in stream.outbox if isinstance(m, CatchUp))
    assert told.full is full
    assert told.base_round == held
    # It sleeps on while values wait for it, and rounds go on in between.
    before = regular.merged_round
    run.run(until=lambda: (run.deliver_down(regular), regular.merged_round > before + 3)[1] or not stream.down)
    run.run()
    run.check_end()
    assert sleeper.engine.contribution_log.included > 3


def test_rounds_are_patched_into_a_stream_that_is_on_its_way() -> None:
    config, sizes = RunConfig(density=0.4, local_steps=1), Sizes(snapshot_chunk_size=5)
    for commits in range(1, 9):
        run = Cluster(1, config, statistics=7, seed=commits, sizes=sizes)
        run.connect_all()
        regular = run.workers[0]
        run.run(until=lambda worker=regular: worker.merged_round >= 2)
        joiner = run.add_worker("joiner", seed=99)
        run.connect(joiner)
        run.deliver_up(joiner)
        assert joiner.stream is not None
        for _ in range(commits):  # a few slices, a round, a few slices, a round …
            for _ in range(run.random.randrange(3)):
                run.transmit(joiner, 50)
            done = regular.merged_round
            while regular.merged_round == done:
                run.deliver_up(regular)
                run.deliver_down(regular)
                run.train(regular)
                run.hand_over(regular)
        run.drain(joiner)
        assert joiner.engine.anchor.position == run.machine.replica.position  # type: ignore[union-attr]
        assert len(joiner.engine.anchor.history.last(100)) >= commits
        run.check()


def test_a_newcomer_is_not_sent_answers_for_coordinates_that_are_still_to_come() -> None:
    """These answers would take bandwidth from the snapshot transfer."""
    config = {"selection": SelectionKind.RANGE, "density": 1 / 8}
    desk = Desk(dimension=1 << 12, config=config, sizes=Sizes(snapshot_chunk_size=1 << 6, max_snapshot_growth=1)).start(
        1
    )
    desk.contribute(1)
    desk.hello(2)
    desk.hello(3)
    while desk.member(2).replication.transfer is not None:
        desk.contribute(1)
        for peer in (1, 2, 3):
            desk.drained(peer)
    received = sum(len(answer.values) for answer in desk.got(2, AggregateChunk))
    all_answers = 4 * 512 * len(desk.got(2, Commit))
    assert received / all_answers == pytest.approx(0.5, abs=0.1)
    assert all(
        a is b for a, b in zip(desk.got(2, AggregateChunk), desk.got(3, AggregateChunk), strict=True)
    )  # encoded once


@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP, SelectionKind.TOPK])
@pytest.mark.parametrize("pace", [1, 3, 7])
def test_a_state_may_pass_the_parts_of_a_round_that_is_half_answered(selection: SelectionKind, pace: int) -> None:
    sizes = Sizes(max_bucket_size=16, min_bucket_size=16, alignment=16, snapshot_chunk_size=8, max_snapshot_growth=1)
    config = {"selection": selection, "density": 1 / 4}
    desk = Desk(dimension=256, statistics=3, config=config, sizes=sizes)
    regular, joiner = (
        WorkerEngine(name, incarnation(name), desk.layout, desk.vector.copy(), desk.statistics, sizes=sizes)
        for name in "ab"
    )
    waiting: list[Contribution] = []

    def read(peer: int, engine: WorkerEngine) -> None:
        for message in desk.sent.pop(peer, []):
            for effect in engine.on_message(message):
                if isinstance(effect, SendMessage):
                    desk.send(peer, effect.message)
                elif isinstance(effect, RoundOpened) and engine is regular:
                    values = np.sin(effect.indices + desk.round, dtype=np.float32)
                    waiting.extend(
                        engine.make_contribution(effect, values, np.full(3, desk.round, np.float32), 1, 0) or ()
                    )

    desk.send(1, regular.make_hello())
    for turn in range(120):
        desk.tick(desk.now + 1)
        read(1, regular)
        desk.drained(1)
        if waiting:
            desk.send(1, waiting.pop(0))
        if turn == 20:
            assert desk.round > 0
            desk.send(2, joiner.make_hello())
        for _ in range(pace):
            read(2, joiner)
            desk.drained(2)
        if joiner.initialized and not waiting:
            break
    read(2, joiner)
    assert joiner.initialized
    assert not [notice for notice in desk.logged(Notice) if "diverged" in notice.text]
    assert desk.machine.replica is not None
    np.testing.assert_array_equal(joiner.anchor.vector, desk.machine.replica.vector)
    np.testing.assert_array_equal(joiner.anchor.buffers, desk.machine.replica.buffers)


def test_an_answer_for_coordinates_that_have_arrived_needs_its_values() -> None:
    config, sizes = {"selection": SelectionKind.RANGE, "density": 1 / 2}, Sizes(snapshot_chunk_size=5)
    desk = Desk(config=config, sizes=sizes).start(1)
    desk.contribute(1)
    engine = WorkerEngine("b", incarnation("b"), desk.layout, desk.vector.copy(), desk.statistics, sizes=sizes)
    desk.send(2, engine.make_hello())
    desk.contribute(1)
    *before, answer, commit, _ = desk.sent[2]  # in the end, who has which slot
    assert isinstance(answer, AggregateChunk)
    assert answer.values  # the first of its coordinates has come
    for message in (*before, replace(answer, values=b"")):
        engine.on_message(message)
    with pytest.raises(MalformedMessageError, match="without the values"):
        engine.on_message(commit)


def test_an_update_that_waits_is_not_changed_by_later_rounds() -> None:
    run = cluster_of(2, density=1.0, local_steps=3)
    run.run(until=lambda: run.workers[0].merged_round >= 2)
    sleeper, regular = run.workers
    run.cut(sleeper)
    run.run(until=lambda: regular.merged_round >= 4)
    run.connect(sleeper)
    run.drain()
    waiting = sleeper.session.mailbox.updates[0]
    assert isinstance(waiting.update, CatchUpUpdate)
    kept = waiting.values[0].clone()
    for _ in range(3):
        if regular.open is not None:
            regular.gather()
        run.hand_over(regular)
        run.drain()
    assert waiting.values[0].equal(kept)
    run.check()


def test_an_absence_longer_than_the_history_is_caught_up_in_full(monkeypatch: pytest.MonkeyPatch) -> None:
    run = cluster_of(2, density=0.05, selection=SelectionKind.RANDOM, local_steps=0, overlap_steps=1, rounds=400)
    sleeper, regular = run.workers
    run.run(until=lambda: sleeper.merged_round >= 2)
    run.cut(sleeper)
    run.run(until=lambda: regular.merged_round >= 270)
    run.connect(sleeper)
    run.deliver_up(sleeper)
    assert sleeper.stream is not None
    assert next(m for m in sleeper.stream.outbox if isinstance(m, CatchUp)).full
    run.drain(sleeper)
    run.check()


def test_an_interrupted_catch_up_is_begun_again() -> None:
    run = cluster_of(
        2, sizes=Sizes(snapshot_chunk_size=5, max_partial_catch_up=0), density=0.3, local_steps=1, rounds=20
    )
    sleeper, regular = run.workers
    run.run(until=lambda: sleeper.merged_round >= 2)
    for _ in range(6):
        run.cut(sleeper)
        there = regular.merged_round
        run.run(until=lambda there=there: regular.merged_round > there)
        run.connect(sleeper)
        run.deliver_up(sleeper)
        for _ in range(run.random.randrange(2, 9)):
            run.deliver_down(sleeper)
        run.check()
    run.run()
    run.check_end()


def test_who_cannot_keep_up_gets_values_instead_of_answers() -> None:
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
        for act in run.deliver_up, run.deliver_down, run.train, run.hand_over:
            act(regular)
        run.tick(0.1)
    member = next(m for m in run.machine.members.by_peer.values() if m.name == "w1")
    assert member.state is MemberState.SUSPENDED
    assert not member.is_streaming
    assert slow.stream is not None
    rounds = [m.round for m in slow.stream.down if isinstance(m, Commit)]
    assert len(rounds) == 3  # and then no more
    joiner = run.add_worker("joiner", seed=2)  # takes a slot meanwhile: the roster changes
    run.connect(joiner)
    run.drain(joiner, regular)
    while regular.merged_round < 10:
        for act in run.deliver_up, run.deliver_down, run.train, run.hand_over:
            act(regular)
        run.tick(0.1)
    run.drain(slow)
    assert member.is_streaming
    assert slow.engine.anchor.position.round >= 10
    run.check()
    slow.speed = slow.link = 1.0
    run.run()
    run.check_end()
    assert slow.merged_round > 10


def test_a_stream_that_is_given_up_is_begun_again_from_the_start() -> None:
    run = Cluster(
        1,
        RunConfig(density=0.1, local_steps=0, overlap_steps=1, rounds=40, selection=SelectionKind.SWEEP),
        limits=ServerLimits(min_workers=1, worker_timeout_s=1e6, max_backlog_rounds=2),
        sizes=Sizes(snapshot_chunk_size=5),
    )
    run.connect_all()
    regular = run.workers[0]
    run.run(until=lambda: regular.merged_round >= 2)
    joiner = run.add_worker("joiner", seed=9)
    run.connect(joiner)
    run.deliver_up(joiner)
    run.transmit(joiner, 100)
    while regular.merged_round < 8:
        for act in run.deliver_up, run.deliver_down, run.train, run.hand_over:
            act(regular)
    member = next(m for m in run.machine.members.by_peer.values() if m.name == "joiner")
    assert not member.is_streaming
    run.drain(joiner)
    assert joiner.engine.anchor.position.round == 8
    run.check()
    run.run()
    run.check_end()


@pytest.mark.parametrize("bytes_a_round", [14_000, 40_000, 400_000])
def test_a_newcomer_on_a_slow_link_gets_in(bytes_a_round: int) -> None:
    """A usual message of the catch-up would keep its link busy for up to twenty rounds, each of which adds 8 kB."""
    desk = Desk(dimension=200_000, config={"density": 0.01, "selection": SelectionKind.SWEEP}).start(1, 2)
    for peer in (1, 2):
        desk.contribute(peer)
    desk.hello(3, "late")
    read, budget = 0, 0
    while (
        not desk.member(3).is_streaming or desk.member(3).replication.transfer is not None or read < len(desk.sent[3])
    ):
        for peer in (1, 2):
            desk.contribute(peer)
        for peer in (1, 2):
            desk.drained(peer)
        assert desk.round < 1000, "it does not get in"
        budget += bytes_a_round
        while read < len(desk.sent[3]):
            size = len(getattr(desk.sent[3][read], "values", b""))
            if size > budget:
                break
            read, budget = read + 1, budget - size
            if read == len(desk.sent[3]):
                budget = 0
                desk.drained(3)
    desk.ready(3)
    for peer in (3, 1, 2):
        desk.contribute(peer)
    assert desk.member(3).state is MemberState.ACTIVE


def streamed(run: Cluster, name: str) -> list[SnapshotChunk | CatchUp]:
    """Everything of catch-ups that a worker was sent on its present stream and has not read."""
    worker = next(w for w in run.workers if w.name == name)
    assert worker.stream is not None
    queued = [*worker.stream.wire, *worker.stream.outbox]
    return [m for m in queued if isinstance(m, (CatchUp, SnapshotChunk))]


@pytest.mark.parametrize("statistics", [0, 3])
@pytest.mark.parametrize("chunks", [1, 3, 7])
def test_an_interrupted_catch_up_goes_on_where_it_was(chunks: int, statistics: int) -> None:
    """Rounds are closed before the break and after it: what they changed of the values that are there comes first."""
    run = Cluster(
        2,
        RunConfig(seed=3, density=0.1, local_steps=1, overlap_steps=1, rounds=30, selection=SelectionKind.RANDOM),
        dimension=40,
        statistics=statistics,
        limits=ServerLimits(min_workers=1, worker_timeout_s=1e6, round_timeout_s=1e6, start_delay_s=0.5),
        sizes=Sizes(snapshot_chunk_size=5, max_snapshot_growth=1),
    )
    regular, joiner = run.workers
    run.connect(regular)
    run.run(until=lambda: regular.merged_round >= 3)

    def rounds(count: int) -> None:
        goal = regular.merged_round + count
        while regular.merged_round < goal:
            for act in (run.deliver_up, run.deliver_down, run.train, run.hand_over):
                act(regular)
            run.pass_time(0.001)

    def read(count: int) -> None:
        while count:
            run.transmit(joiner)
            assert joiner.stream is not None
            count -= isinstance(joiner.stream.wire[0], SnapshotChunk)
            run.deliver_down(joiner)

    run.connect(joiner)
    run.deliver_up(joiner)
    read(chunks)
    rounds(2)
    run.cut(joiner)
    rounds(2)
    run.connect(joiner)
    run.deliver_up(joiner)
    announced, *values = streamed(run, "w1")
    assert isinstance(announced, CatchUp)
    assert announced.full
    assert announced.resume_offset >= 5 * chunks
    assert len(announced.plans) in (2, 3, 4)
    offsets = [v.offset for v in values if isinstance(v, SnapshotChunk) and v.total == 40 + statistics]
    assert offsets[0] == announced.resume_offset
    run.drain(joiner)
    assert joiner.engine.anchor.position == run.machine.replica.position  # type: ignore[union-attr]
    np.testing.assert_array_equal(joiner.engine.anchor.vector, run.machine.replica.vector)  # type: ignore[union-attr]
    run.check()
    run.run()
    run.check_end()


@pytest.mark.slow
@pytest.mark.parametrize("kill", [0.0, 0.001])
def test_interrupted_catch_ups_in_random_schedules(kill: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Streams of many small messages, that break or fall behind at any of them, while rounds go on and servers die."""
    sizes = Sizes(snapshot_chunk_size=4, min_snapshot_chunk_size=2)
    chaos = Chaos(cut=0.01, cuts=30, kill=kill, joiners=3, backlog=3, density=(0.05, 0.1), rounds=20, sizes=sizes)
    resumed = 0
    plain = server_feeds.resume_transfer

    def counted(*args: Any) -> Any:
        nonlocal resumed
        found = plain(*args)
        resumed += found[0].resume_offset > 0
        return found

    monkeypatch.setattr(server_feeds, "resume_transfer", counted)
    for seed in range(12):
        chaos.run(seed)
    assert resumed >= 5


# --- very large models --------------------------------------------------------------------------------------


def loading() -> Desk:
    """Peer 2 was just sent a very large model, and says and reads nothing while it loads that."""
    config = {"selection": SelectionKind.RANGE, "density": 1 / 32, "wire_dtype": WireDtype.INT8}
    desk = Desk(
        dimension=1 << 14,
        config=config,
        limits={"worker_timeout_s": 15.0},
        sizes=Sizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1)
    desk.contribute(1)
    desk.hello(2)
    assert desk.member(2).replication.transfer is None
    return desk


def test_who_loads_a_very_large_model_is_not_sent_it_again() -> None:
    """It would never get in. But the answers that wait for it are limited."""
    desk = loading()
    while desk.member(2).is_streaming:
        desk.contribute(1)
        desk.drained(1)
        assert desk.round < 100
    queued = sum(len(answer.values) for answer in desk.got(2, AggregateChunk))
    assert queued == pytest.approx(desk.vector.nbytes / 8, rel=0.1)


def test_rounds_do_not_wait_for_who_works_through_old_ones() -> None:
    desk = loading()
    old = desk.contribution()
    for done in range(2, 14):
        if done == 11:
            desk.ready(2)
            desk.send(2, old)
        desk.contribute(1)
        desk.drained(1)
        assert desk.round == done
    desk.drained(2)
    desk.contribute(2)
    desk.contribute(1)
    assert desk.member(2).state is MemberState.ACTIVE


@pytest.mark.parametrize(("ready", "gone_s"), [(False, 120), (True, 15)])
def test_who_loads_a_very_large_model_may_be_silent(ready: bool, gone_s: int) -> None:
    desk = loading()
    began = desk.now
    if ready:
        desk.ready(2)
    while 2 not in desk.closed and desk.now < 1000:
        desk.tick(desk.now + 1)
    assert desk.now - began == gone_s
