"""A worker whose link is far slower than the others': rounds go on without it, and nothing that it learns is lost."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from audit_records import Records
from scripted_server import Desk
from slow_link import LEASE_S, QUICK_S, SLOW_S, Road, Steady
from small_sizes import SMALL

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import Aggregation, FinalRound
from loscar_core.protocol.identity import worker_id_of
from loscar_core.protocol.messages import CatchUp, Leave, Reason, WorkerReport
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.effects import AsyncUpdateApplied, Notice
from loscar_core.server.membership.member import MemberState
from loscar_core.server.phases.handler import Phase
from loscar_proto.system.memory import allocate_file_backed


def test_rounds_go_on_without_a_slow_link_and_lose_nothing() -> None:
    """What the rounds have carried, and what they still have to carry, is all that anybody contributed."""
    road = Road(aggregation=Aggregation.MEAN)
    first = road.workers[0].live.copy()
    road.until_aside()
    rounds, own = road.replica.position.round, road.thin.engine.anchor.position.round
    for _ in range(10):
        road.go(2 * SLOW_S)
        np.testing.assert_allclose(road.held, first + road.learned, atol=1e-3)
    assert road.replica.position.round > rounds + 10 * SLOW_S / QUICK_S / 4
    assert road.thin.engine.anchor.position.round > own + 5
    assert road.thin.engine.contribution_log.included > 5


def test_a_link_is_not_thin_since_another_worker_had_nothing_to_tell() -> None:
    """Between two of its long steps, that one answers rounds with empty messages, which are there at once."""
    road = Road(workers=2)
    road.quick[0].rng = Steady(0.0)
    for _ in range(100):
        road.go(SLOW_S)
        assert road.member(road.thin).state is MemberState.ACTIVE


@pytest.mark.slow
def test_round_1_does_not_wait_long_for_a_model_on_a_slow_link() -> None:
    road = Road(workers=4, identical=False)
    road.heard = 45.0  # until then the thin one receives nothing
    road.go(40.0)
    assert road.replica.position.round > 10
    assert road.thin.steps == 0
    road.go(60.0)
    assert road.thin.engine.contribution_log.included > 0
    road.stop()
    road.until_finished()


@pytest.mark.slow
def test_each_side_gets_what_the_other_has_learned() -> None:
    road = Road()
    road.until_aside()
    road.go(10 * SLOW_S)
    for worker in road.workers:
        worker.rng = Steady(0.0)  # nobody learns any more
    road.go(100 * SLOW_S)
    for worker in road.workers:
        np.testing.assert_allclose(worker.live, road.replica.vector, atol=1e-2)  # narrow values come near in the end


@pytest.mark.slow
def test_its_learning_rate_follows_the_run() -> None:
    """By the run's rounds, not by its own, which are fewer."""
    road = Road(rounds=5000)
    road.until_aside()
    road.go(100 * SLOW_S)
    shares = [w.engine.run_progress(w.engine.elapsed_s, 0) for w in (road.thin, road.quick[0])]
    assert shares == pytest.approx([road.replica.position.round / 5000] * 2, rel=0.05)


def test_at_the_end_all_have_the_same_model() -> None:
    road = Road()
    road.until_aside()
    road.go(5 * SLOW_S)
    road.end_with_one_model()


def test_without_a_final_round_it_keeps_its_model() -> None:
    road = Road(final_round=FinalRound.NONE)
    road.until_aside()
    road.go(5 * SLOW_S)
    road.stop()
    road.until_finished()
    assert road.thin.live.tobytes() != road.replica.vector.tobytes()


@pytest.mark.slow
def test_after_its_stream_broke_it_goes_on_with_what_it_lacks() -> None:
    """Whatever the server had of its contribution."""
    road = Road(dimension=1 << 13, aggregation=Aggregation.MEAN)
    road.thin.engine.set_message_bytes(64)
    first = road.workers[0].live.copy()
    road.until_aside()
    broken = 0
    for _ in range(40):
        road.train(road.thin)
        road.hand_over(road.thin)
        assert road.thin.stream is not None
        some = road.random.randrange(len(road.thin.stream.up) + 1)
        broken += 0 < some < len(road.thin.stream.up)
        for _ in range(some):
            road.deliver_up(road.thin)
        road.cut(road.thin)
        stream = road.connect(road.thin)
        while stream.up:
            road.deliver_up(road.thin)
        told = [m for m in stream.down if isinstance(m, CatchUp)]
        assert [m.full for m in told] == [False]
        assert road.member(road.thin).state is MemberState.STRAGGLER
        road.go(road.random.random() * 3 * SLOW_S)
    assert broken
    np.testing.assert_allclose(road.held, first + road.learned, atol=1e-3)


def test_a_server_is_recovered_from_the_others() -> None:
    """The state of a worker aside is its own. It takes over the run's, and goes aside again."""
    road = Road()
    road.until_aside()
    road.go(10 * SLOW_S)
    before = road.replica.position
    road.kill_server()
    road.start_server()
    road.connect(road.thin)
    road.go(2 * SLOW_S)
    for worker in road.quick:
        road.connect(worker)
    road.go(5 * SLOW_S)
    assert road.machine.phase is Phase.RUNNING, road.describe()
    assert road.replica.position.round >= before.round
    road.until_aside()
    road.end_with_one_model()


@pytest.mark.parametrize("final", FinalRound)
def test_one_that_is_away_at_the_end_finds_it_over(final: FinalRound) -> None:
    road = Road(final_round=final)
    road.until_aside()
    road.cut(road.thin)
    road.stop()
    road.go(road.limits.recovery_timeout_s + 5 * SLOW_S)  # it may come back
    assert all(w.finished for w in road.quick)
    road.connect(road.thin)
    road.until_finished()
    assert (road.thin.live.tobytes() == road.replica.vector.tobytes()) is (final is FinalRound.DENSE)


@pytest.mark.parametrize("final", FinalRound)
def test_the_server_knows_when_everybody_has_the_last_state(final: FinalRound) -> None:
    """The thin link's worker has had fewer rounds than the others."""
    road = Road(final_round=final)
    road.until_aside()
    road.go(5 * SLOW_S)
    road.stop()
    for _ in range(400):
        road.go(QUICK_S)
        if road.machine.phase is Phase.FINISHED and road.machine.all_workers_synced:
            break
    assert road.machine.all_workers_synced
    if final is FinalRound.DENSE:
        assert road.thin.engine.anchor.vector.tobytes() == road.replica.vector.tobytes()


def test_what_no_round_has_carried_counts_as_returned() -> None:
    """The server had taken it in, its successor has told so, and the next one goes on without what waited."""
    road = Road()
    road.until_aside()
    while not isinstance(road.events[-1], AsyncUpdateApplied):
        road.go(QUICK_S)
    road.save()
    road.kill_server()
    while road.start_server().phase is Phase.WAITING:
        pass
    road.connect_all()
    road.drain()
    ledger = road.thin.engine.contribution_log
    told = ledger.counts()
    road.kill_server()
    road.checkpoints.clear()
    road.start_server()
    road.connect_all()
    road.drain()
    assert road.machine.phase is Phase.RUNNING, road.describe()
    assert (ledger.included, ledger.deferred) == (told["included"] - 1, told["deferred"] + 1)


@pytest.mark.slow
def test_if_only_it_is_left_the_run_begins_again_with_its_model() -> None:
    road = Road(workers=2)
    road.until_aside()
    road.go(100 * SLOW_S)
    first, last = road.workers[0].live.copy() - road.workers[0].progress, road.replica.vector.copy()
    road.kill_server()
    fresh = road.crash(road.quick[0])
    road.start_server()
    road.quick = [fresh]
    road.connect(fresh)
    road.connect(road.thin)
    road.go(10 * SLOW_S)
    assert road.machine.phase is Phase.RUNNING, road.describe()
    now = road.replica.vector
    assert np.linalg.norm(now - last) < np.linalg.norm(last - first) / 2


@pytest.mark.parametrize(
    "later_s", [1.0, *(pytest.param(s, marks=pytest.mark.slow) for s in (0.0, 0.5, 1.5, 2.5, 4.0))]
)
def test_a_new_server_counts_nothing_twice(later_s: float) -> None:
    """Of what it contributed aside, no inclusion table tells. Each step adds 1 to every coordinate."""
    road = Road(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    first = road.workers[0].live.copy()
    for worker in road.workers:
        worker.rng = Steady(1.0)
    while road.member(road.thin).state is not MemberState.STRAGGLER:
        road.go(QUICK_S)
    road.go(later_s)
    for worker in road.workers:
        worker.rng = Steady(0.0)
    road.heard = road.now + 30  # meanwhile the rounds take in what it has contributed
    road.go(30)
    learned = first + sum(w.progress for w in road.workers) / 3
    road.kill_server()
    road.start_server()
    road.connect_all()
    road.quick, road.heard = road.workers, np.inf
    road.go(30)
    assert road.machine.phase is Phase.RUNNING
    assert (road.replica.vector < learned + 0.01).all()


@pytest.mark.slow
def test_one_contribution_that_takes_long_is_no_reason() -> None:
    """A worker that comes back may have to compile its first step."""
    road = Road()
    road.quick = road.workers
    road.go(20)
    road.cut(road.thin)
    road.connect(road.thin)
    road.quick = road.workers[:-1]
    road.heard = road.now + 20  # not until then
    road.go(21)
    road.quick = road.workers
    road.heard = road.now + 1e9
    road.go(60)
    assert road.member(road.thin).state is MemberState.ACTIVE


@pytest.mark.parametrize("breaks", [False, True])
@pytest.mark.slow
def test_a_link_that_becomes_very_thin_holds_up_two_rounds_at_most(breaks: bool) -> None:
    """No contribution gets through within a deadline any more. Often the connection breaks as well."""
    road = Road()
    road.quick = road.workers
    road.go(5)
    if breaks:
        road.cut(road.thin)
        road.connect(road.thin)
    road.quick, road.slow_s = road.workers[:-1], 8.0
    road.go(60)
    assert road.member(road.thin).state is MemberState.STRAGGLER
    missed, own = road.member(road.thin).stats.rounds_missed, road.thin.engine.contribution_log.included
    assert missed <= 2
    road.go(60)
    assert road.thin.engine.contribution_log.included > own
    assert road.member(road.thin).stats.rounds_missed == missed


def test_answers_to_the_others_do_not_suit_its_link() -> None:
    road = Road(dimension=1 << 16)
    road.until_aside()
    sizes = {m.peer: 1 << 14 if m.straggler_aggregator else 1 << 20 for m in road.machine.members.by_peer.values()}
    road.machine.set_chunk_sizes(sizes)
    assert road.machine.members.chunk_bytes == 1 << 20
    assert road.member(road.thin).replication.chunk_bytes == 1 << 14


@pytest.mark.slow
def test_its_copy_of_the_model_is_freed_once_it_will_not_come_back() -> None:
    road = Road()
    road.until_aside()
    lanes, worker = road.machine.handler.stragglers, worker_id_of(road.thin.engine.incarnation)  # type: ignore[attr-defined]
    road.cut(road.thin)
    road.go(road.limits.slot_ttl_s / 2)
    assert worker in lanes
    road.go(road.limits.slot_ttl_s / 2)
    assert worker not in lanes
    road.connect(road.thin)
    road.go(5)
    road.until_aside()
    road.thin.send([Leave(Reason.LEFT)])
    while road.thin.stream is not None and road.thin.stream.up:
        road.deliver_up(road.thin)
    assert worker not in lanes


@pytest.mark.slow
def test_if_the_others_come_back_in_time_it_stays_aside() -> None:
    road = Road()
    road.until_aside()
    for worker in road.quick:
        road.cut(worker)
    road.go(LEASE_S / 2)
    for worker in road.quick:
        road.connect(worker)
    for _ in range(20):  # a long round: they only send heartbeats
        road.pass_time(LEASE_S / 20)
        for worker in road.workers:
            worker.send([worker.engine.make_heartbeat(0, WorkerReport())])
        road.drain()
    due = road.machine.next_wakeup()
    assert due is None or due > road.now  # nothing is left of the wait for them
    road.go(LEASE_S)
    assert road.member(road.thin).state is MemberState.STRAGGLER


def test_without_the_others_it_takes_part_in_the_rounds_again() -> None:
    road = Road()
    road.until_aside()
    for worker in road.quick:
        road.crash(worker)
    rounds = road.replica.position.round
    road.go(LEASE_S - 5)
    assert road.member(road.thin).state is MemberState.STRAGGLER  # they may come back
    road.go(20)
    assert road.member(road.thin).state is MemberState.ACTIVE, road.describe()
    assert road.replica.position.round > rounds
    road.exchange(road.thin)
    # What it made aside came in before the round that it took part in next, or another server would not know that.
    assert road.thin.engine.anchor.inclusion.entries() == road.replica.inclusion.entries()
    road.stop()
    road.go(20)
    assert road.thin.live.tobytes() == road.replica.vector.tobytes()


@pytest.mark.parametrize(
    "config",
    [
        {"density": 0.25},
        {"density": 0.25, "wire_dtype": WireDtype.INT8, "sync_interval_s": 0.01},
        {"selection": SelectionKind.ALL},
    ],
    ids=str,
)
def test_a_slow_link_does_not_stall_rounds_of_a_fixed_size(config: dict[str, object]) -> None:
    road = Road(**config)
    road.until_aside()
    before = road.replica.position.round
    road.go(5 * SLOW_S)
    assert road.replica.position.round - before > 20
    road.end_with_one_model()


def test_the_replica_of_a_straggler_is_kept_in_a_file_if_the_model_is_too_large_for_memory(tmp_path: Path) -> None:
    road = Road(
        sizes=Sizes(memory=MemoryLimits(straggler_memory_size=39)),
        limits={"file_allocator": lambda size: allocate_file_backed(size, tmp_path)},
    )
    road.until_aside()
    lane = road.member(road.thin).straggler_aggregator
    assert lane is not None
    assert isinstance(lane.replica.vector.base, np.memmap)
    road.end_with_one_model()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"selection": SelectionKind.TOPK}, "top-k"),
        ({"overlap_steps": 1}, "fixed local or overlap steps"),
        ({"sizes": Sizes(memory=MemoryLimits(straggler_memory_size=39))}, "no disk space"),
    ],
)
def test_the_log_says_once_why_rounds_keep_waiting_for_a_slow_link(settings: dict[str, Any], reason: str) -> None:
    road = Road(**settings)
    road.go(30 * SLOW_S)
    assert road.member(road.thin).state is MemberState.ACTIVE
    [line] = [e.text for e in road.events if isinstance(e, Notice) and "delays every round" in e.text]
    assert line.startswith("worker w2 ")
    assert reason in line


def test_a_newcomer_that_cannot_follow_the_rounds_gets_the_model_aside() -> None:
    """While rounds go on, their answers alone would fill its link."""
    road = Road(dimension=10_000, sizes=Sizes(snapshot_chunk_size=1000, min_snapshot_chunk_size=1000))
    road.until_aside()
    late = road.add_worker("late")
    road.connect(late)
    for _ in range(200):
        road.go(SLOW_S / 2)
        road.deliver_up(late)
        road.deliver_down(late)
        if late.engine.initialized:
            break
    assert road.member(late).state is MemberState.STRAGGLER, road.describe()
    assert late.engine.initialized


def test_the_open_round_carries_what_comes_from_aside() -> None:
    """Also if that is the first remainder that the run has."""
    road = Road(wire_dtype=WireDtype.FLOAT32)
    while road.machine.residual is None:
        road.go(QUICK_S)
    current, remainder = road.machine.open_round, road.machine.residual
    assert current is not None
    assert remainder.any()
    while road.machine.open_round is current:
        road.go(QUICK_S)
    assert not remainder[current.indexer].any()


def test_once_its_link_is_good_again_it_takes_part_in_the_rounds() -> None:
    road = Road(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    first = road.workers[0].live.copy()
    road.until_aside()
    road.slow_s = 2 * QUICK_S
    road.go(10)
    assert road.member(road.thin).state is MemberState.ACTIVE
    missed = road.member(road.thin).stats.rounds_missed
    road.go(5)
    assert road.member(road.thin).stats.rounds_missed == missed
    np.testing.assert_allclose(road.held, first + road.learned, atol=1e-3)


def test_its_next_exchange_may_have_the_numbers_of_the_last_one() -> None:
    """While the others are held up, its own rounds are more frequent than theirs."""
    road = Road()
    while road.member(road.thin).state is not MemberState.STRAGGLER:
        road.go(QUICK_S)
    others, road.quick, road.slow_s = road.quick, [], QUICK_S
    road.go(5)
    own = max(record.plan.round for record in road.thin.engine.contribution_log.all_records())
    assert own > road.replica.position.round + 10
    road.quick = others
    road.go(3 * QUICK_S)
    assert road.member(road.thin).state is MemberState.ACTIVE
    road.slow_s = SLOW_S
    while road.member(road.thin).state is not MemberState.STRAGGLER:
        road.go(QUICK_S)
    assert road.replica.position.round < own
    sent = road.thin.engine.contribution_log.included
    road.go(20)
    assert road.thin.engine.contribution_log.included > sent + 3


def test_the_end_waits_for_its_last_progress() -> None:
    road = Road(aggregation=Aggregation.MEAN, wire_dtype=WireDtype.FLOAT32)
    first = road.workers[0].live.copy()
    road.until_aside()
    road.go(5)
    road.end_with_one_model()
    learned = first + sum(w.progress for w in road.workers) / 3
    np.testing.assert_allclose(road.replica.vector, learned, atol=1e-3)


def test_the_end_waits_for_a_member_that_was_put_aside_since_it_missed_a_round() -> None:
    road = Road()
    road.until_aside()
    road.member(road.thin).is_contributing = False  # as after a round that was closed without it
    road.end_with_one_model()
    assert Records.of(road).audited().failures == []


def test_the_end_does_not_wait_longer_for_it_than_any_round() -> None:
    road = Road()
    road.until_aside()
    road.machine.limits = road.machine.aggregator.limits = replace(road.limits, round_timeout_s=30.0)  # type: ignore[union-attr]
    road.go(5)
    road.slow_s = 25.0  # its last progress takes minutes
    road.stop()
    road.go(40)
    assert all(w.finished for w in road.quick)
    road.until_finished()
    assert road.thin.live.tobytes() == road.replica.vector.tobytes()


def test_a_large_model_whose_end_takes_several_rounds() -> None:
    """Its last progress is in before the first of them, so it takes no part in the others."""
    road = Road(sizes=SMALL)
    road.until_aside()
    road.end_with_one_model()
    assert [entry.plan.kind for entry in road.replica.history.last(2)] == [RoundKind.FINAL] * 2


def test_who_waited_for_its_first_long_steps_is_not_put_aside() -> None:
    """Until a worker knows how long its steps are, it has no copies ready. Its empty messages say nothing either."""
    automatic = {"selection": None, "local_steps": None}
    desk = Desk(
        dimension=64,
        config=automatic,
        limits={"min_workers": 2},
        sizes=Sizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1, 2)
    for late_s in (3.0, 3.0, None, None, None, None, None, None, None, None, 0.0, 0.0, 0.0):
        desk.now += 0.4
        desk.contribute(1)
        desk.now += late_s or 0.0
        desk.send(2, desk.contribution(values=b"") if late_s is None else desk.contribution())
        desk.drained(1)
        desk.drained(2)
        assert desk.member(2).state is MemberState.ACTIVE


@pytest.mark.parametrize(("slow", "state"), [(3, MemberState.ACTIVE), (20, MemberState.STRAGGLER)])
def test_a_few_slow_rounds_put_nobody_aside_with_a_very_large_model(slow: int, state: MemberState) -> None:
    automatic = {"selection": None, "local_steps": None}
    desk = Desk(
        dimension=64,
        config=automatic,
        limits={"min_workers": 2},
        sizes=Sizes(memory=MemoryLimits(very_large_model_size=1)),
    ).start(1, 2)
    for late_s in [0.0] * 16 + [5.0] * slow:
        if desk.member(2).state is MemberState.ACTIVE:
            desk.now += 0.4
            desk.contribute(1)
            desk.now += late_s
            desk.contribute(2)
            desk.drained(1)
            desk.drained(2)
    assert desk.member(2).state is state
