"""Tests that every transfer advances although a proxy cuts each stream after a few messages."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from cluster import Cluster, SimWorker
from random_schedules import RandomSchedule
from recovery_scenarios import replica_report
from scripted_server import ScriptedServer
from small_sizes import SMALL, with_log

from loscar._sync import communicator
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    AggregateChunk,
    Heartbeat,
    OpenRound,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
)
from loscar_core.protocol.transfer_sizes import MemoryLimits
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.membership.member import RECONNECT_GRACE_S, MemberState
from loscar_core.server.phases.base import ServerPhase
from loscar_core.worker.current_round import make_worker_round

INITIAL = SnapshotKind.INITIAL_MODEL
TINY = replace(SMALL, snapshot_chunk_size=2, max_snapshot_growth=1, max_bucket_size=12, top_k_bucket_size=40)
"""Sizes with which a model, a catch-up and even one bucket need more messages than the streams below carry."""

UP, DOWN, NONE = (6, math.inf), (math.inf, 14), (math.inf, math.inf)
BASE = RandomSchedule(workers=(1, 2, 3), rounds=5, sizes=TINY, events=150_000)
SCHEDULES = {
    "uploads": replace(BASE, stream_limits=(UP,)),
    "some uploads": replace(BASE, stream_limits=(UP, NONE), wire_dtype=WireDtype.INT8, joiners=1),
    "downloads": replace(BASE, stream_limits=(DOWN, NONE), joiners=1, density=(0.1, 0.2), buffer_sizes=(0, 3)),
    "server crashes": replace(BASE, stream_limits=(UP, (12, 40)), kill=0.001, kills=2),
    "other faults": replace(BASE, stream_limits=(UP, (9, 30)), cut=0.003, crash=0.001, deadlines=True, slow=True),
}


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 10), marks=pytest.mark.slow)], ids=str)
@pytest.mark.parametrize("name", SCHEDULES)
def test_invariants_hold_behind_a_proxy_that_cuts_streams(name: str, seeds: range) -> None:
    for seed in seeds:
        SCHEDULES[name].run(seed)


@pytest.mark.slow
def test_invariants_hold_if_replays_are_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    """Merges are staged in float32 here, because the oracle does not model their rounding to bfloat16."""
    monkeypatch.setattr(communicator, "empty_bfloat16", lambda size, _: torch.empty(size))
    sizes = replace(TINY, memory=replace(TINY.memory, very_large_model_size=1, aggregate_log_fraction=3))
    for seed in range(6):
        replace(SCHEDULES["downloads"], sizes=sizes, rounds=15, cut=0.003).run(seed)


# --- uploads of a model -------------------------------------------------------------------------------------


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
    server.hello(3, "w1", was_cut=True)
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
    server.hello(3, "w1", was_cut=True)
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
    server = ScriptedServer(limits={"min_workers": 1})
    for peer, start in enumerate(range(0, 8, 2), start=1):
        server.hello(peer, "w1", was_cut=peer > 1, **report)
        server.send(peer, state.snapshot_header(old.machine.config, 1.0, 32))
        send_values(server, peer, state.vector, start, start + 2)
    assert server.machine.replica is not None
    np.testing.assert_array_equal(server.machine.replica.vector, state.vector)


def test_cuts_do_not_postpone_the_start() -> None:
    server = ScriptedServer()
    for peer in range(1, 7):
        server.hello(peer, "w", was_cut=peer > 1)
        server.tick(server.now + 1)
    assert server.machine.phase is ServerPhase.TRANSFERRING


# --- contributions ------------------------------------------------------------------------------------------


def test_round_waits_briefly_for_a_worker_that_is_cut_again() -> None:
    server = ScriptedServer().start(1, 2)
    server.hello(3, "w2", was_cut=True)
    server.ready(3)
    server.contribute(1)
    whole = server.contribution()
    server.send(3, replace(whole, values=whole.values[:12]))
    server.drop(3)
    server.tick(server.now + RECONNECT_GRACE_S / 2)
    assert server.round == 0
    server.hello(4, "w2", was_cut=True)
    assert [opened.resend_from for opened in server.received(4, OpenRound)] == [(3,)]
    server.ready(4)
    server.send(4, replace(whole, offset=3, values=whole.values[12:]))
    assert server.round == 1

    server.contribute(1)
    server.drop(4)
    assert server.machine.next_wakeup() == server.now + RECONNECT_GRACE_S
    server.tick(server.now + RECONNECT_GRACE_S)
    assert server.round == 2


def test_incomplete_bucket_survives_while_earlier_buckets_are_resent() -> None:
    """After a round is reopened, the end of the worker's first attempt arrives before the beginning of its second."""
    server = ScriptedServer(num_parameters=6, sizes=SMALL).start(1)
    server.hello(2, "w1", was_cut=True)
    server.ready(2)
    last = server.contribution(bucket=1)
    server.send(2, replace(last, values=last.values[:8]))
    server.drop(2)
    server.hello(3, "w1", was_cut=True)
    assert [opened.resend_from for opened in server.received(3, OpenRound)] == [(0, 2)]
    server.ready(3)
    server.send(3, server.contribution(bucket=0))
    server.send(3, replace(last, offset=2, values=last.values[8:]))
    assert server.error(3) is None
    assert server.round == 1


def test_earlier_aggregates_wait_for_the_commit_after_a_cut() -> None:
    server = ScriptedServer(sizes=replace(SMALL, max_bucket_size=4, message_bytes=16, memory=MemoryLimits())).start(1)
    server.send(1, server.contribution(bucket=0))
    server.hello(2, "w1", was_cut=True)
    server.ready(2)
    assert server.received(2, AggregateChunk) == []
    server.send(2, server.contribution(bucket=1))
    assert server.round == 1
    assert sorted(chunk.bucket for chunk in server.received(2, AggregateChunk)) == [0, 1]


@pytest.mark.parametrize("dtype", WireDtype)
def test_resumed_contribution_is_split_without_changing_its_values(dtype: WireDtype) -> None:
    size = 9001
    server = ScriptedServer(num_parameters=size, config={"wire_dtype": dtype}).start(1)
    assert server.machine.current_round is not None
    open_round = make_worker_round(server.machine.current_round.plan, server.machine.config.seed, size, 0)
    delta = np.random.default_rng(0).normal(size=size).astype(np.float32)
    record = open_round.contribute(delta, None, term=1, message_bytes=1 << 20)
    messages = record.resume(1, [0], 256)
    assert len(messages) > 3
    np.testing.assert_array_equal(record.encoded_values().decode_into(np.empty(size, np.float32)), record.sent)
    for message in messages:
        server.send(1, message)
    assert server.round == 1


# --- downloads ----------------------------------------------------------------------------------------------


def commit_rounds(run: Cluster, worker: SimWorker, count: int) -> None:
    """Let `worker` alone train until `count` more rounds are committed, or the server holds the round."""
    goal = worker.merged_round + count
    for _ in range(20 * count):
        if worker.merged_round >= goal:
            return
        run.train(worker)
        run.drain(worker)
        run.pass_time(0.05)


@pytest.mark.parametrize(
    ("selection", "missed", "per_stream", "becomes_straggler"),
    [
        pytest.param(SelectionKind.SWEEP, 9, 0, False, id="replay"),
        pytest.param(SelectionKind.SWEEP, 9, 1, True, id="replay during rounds"),
        pytest.param(SelectionKind.SWEEP, 12, 11, True, id="too many rounds between streams", marks=pytest.mark.slow),
        pytest.param(SelectionKind.SWEEP, 12, 1, False, id="full snapshot during rounds"),
        pytest.param(SelectionKind.TOPK, 1, 1, False, id="top-k"),
    ],
)
def test_catch_up_completes_over_short_streams(
    selection: SelectionKind, missed: int, per_stream: int, becomes_straggler: bool
) -> None:
    config = RunConfig(seed=5, density=0.05, selection=selection, wire_dtype=WireDtype.FLOAT32)
    run = Cluster(2, config, num_parameters=80, buffer_size=12, sizes=with_log(TINY, 2))
    run.connect_all()
    regular, absent = run.workers
    run.run(until=lambda: absent.merged_round >= 2)
    run.cut(absent)
    commit_rounds(run, regular, missed)
    old_position = absent.engine.replica.position
    for _ in range(30):
        stream = run.connect(absent, was_cut=True)
        run.deliver_up(absent)
        while stream.down and stream.num_down < 12:
            run.deliver_down(absent)
        if absent.engine.replica.position != old_position:
            break
        run.cut(absent)
        commit_rounds(run, regular, per_stream)
    else:
        pytest.fail("the catch-up never completes")
    assert (run.machine.members.by_peer[stream.peer].state is MemberState.STRAGGLER) == becomes_straggler
    run.apply_effects(run.machine, run.machine.request_stop("enough", run.now))
    run.run()
    run.check_end()
