"""How a run ends: by rounds, time, order, and for those who were not there."""

from __future__ import annotations

import math

import numpy as np
import pytest
from cluster import Cluster, cluster_of
from scripted_server import RUN, Desk, layout
from small_sizes import SMALL

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ModelMismatchError, RoundMismatchError
from loscar_core.protocol.config import Aggregation, FinalRound, RunConfig
from loscar_core.protocol.history import Position, TermHistory
from loscar_core.protocol.messages import (
    Commit,
    Heartbeat,
    HeartbeatReply,
    Leave,
    OpenRound,
    Reason,
    SnapshotRequest,
    StopRun,
    WorkerReport,
)
from loscar_core.protocol.round_plan import RoundKind, plan_round
from loscar_core.protocol.sizes import MemoryLimits, Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.membership.member import Member
from loscar_core.server.phases.handler import Phase


@pytest.mark.parametrize(
    ("wire_dtype", "last"),
    [(WireDtype.FLOAT32, WireDtype.FLOAT32), (WireDtype.INT8, WireDtype.INT8), (WireDtype.INT2, WireDtype.INT8)],
)
@pytest.mark.parametrize(("at_once", "rounds"), [(40, 1), (7, 6), (2, 20)])
def test_the_last_rounds_bring_everything_in(wire_dtype: WireDtype, last: WireDtype, at_once: int, rounds: int) -> None:
    run = cluster_of(
        3,
        sizes=Sizes(memory=MemoryLimits(large_model_size=at_once)),
        density=0.1,
        wire_dtype=wire_dtype,
        aggregation=Aggregation.MEAN,
    )
    run.run(until=lambda: all(w.session.in_final_round for w in run.workers))
    mean, steps = np.mean([w.live for w in run.workers], axis=0), [w.steps for w in run.workers]
    run.run()
    run.check_end()
    plans = [e.plan for e in run.events if isinstance(e, fx.RoundCommitted)]
    assert [p.kind for p in plans] == [RoundKind.TRAIN] * 6 + [RoundKind.FINAL] * rounds
    assert {p.wire_dtype for p in plans[6:]} == {last}
    assert np.concatenate([p.indices(0, 40) for p in plans[6:]]).size == 40
    assert [w.steps for w in run.workers] == steps
    assert len({w.live.tobytes() for w in run.workers}) == 1
    np.testing.assert_array_equal(run.workers[0].live, run.workers[0].engine.anchor.vector)
    if rounds == 1 and wire_dtype is WireDtype.FLOAT32:  # without what earlier rounds have rounded off
        np.testing.assert_allclose(run.workers[0].live, mean, atol=1e-5)


def test_after_many_averages_four_bits_carry_the_rest() -> None:
    def last(wire_dtype: WireDtype, averages: int) -> WireDtype:
        config = RunConfig(wire_dtype=wire_dtype, rounds=10 * averages)
        return plan_round(config, 400, Sizes(), 10 * averages + 1, 40, wire_dtype, stopping=False).wire_dtype

    assert [last(WireDtype.INT2, 8), last(WireDtype.INT2, 9), last(WireDtype.INT8, 9)] == [
        WireDtype.INT8,
        WireDtype.INT4,
        WireDtype.INT8,
    ]


def test_without_a_final_round_the_models_stay_as_they_are() -> None:
    run = cluster_of(3, density=0.1, final_round=FinalRound.NONE)
    run.run()
    run.check_end()
    assert len({w.live.tobytes() for w in run.workers}) == 3
    assert run.machine.replica is not None
    assert run.machine.replica.position.round == 6


def test_a_run_ends_when_its_time_is_over() -> None:
    desk = Desk(config={"duration_s": 100.0, "final_round": FinalRound.NONE}).start(1)
    t0 = desk.now
    desk.now = t0 + 99
    desk.contribute(1)
    desk.now = t0 + 101
    desk.contribute(1)
    assert desk.machine.phase is Phase.FINISHED
    assert desk.last(1, Commit).plan.kind is RoundKind.END  # type: ignore[union-attr]
    assert desk.machine.elapsed_s(t0 + 500) == 101
    assert desk.logged(fx.RunFinished)[-1].reason == "the duration is over"


@pytest.mark.parametrize("by", ["a worker", "the operator"])
def test_a_run_ends_when_it_is_told_to(by: str) -> None:
    desk = Desk().start(1, 2)
    if by == "a worker":
        desk.send(2, StopRun("max steps"))
    else:
        desk.stop("max steps")
    for peer in 1, 2:
        desk.contribute(peer)
    plan = desk.last(1, Commit).plan  # type: ignore[union-attr]
    assert plan.kind is RoundKind.FINAL
    for peer in 1, 2:
        desk.contribute(peer)
    assert desk.machine.phase is Phase.FINISHED
    assert desk.logged(fx.RunFinished)[-1].reason == "max steps"


@pytest.mark.parametrize("false", [1, 3])
def test_one_members_false_steps_do_not_bring_the_end_nearer(false: int) -> None:
    """With --max-steps everybody's learning rate follows the fastest worker."""
    desk = Desk(config={"max_steps": 100}).start(1, 2)

    def told(peer: int, steps: int) -> int:
        desk.send(peer, Heartbeat(0, 0, WorkerReport(steps=steps)))
        reply = desk.last(peer, HeartbeatReply)
        assert reply is not None
        return reply.steps

    for steps in range(0, 40, 2):
        desk.tick(desk.now + 2.0)
        assert told(1, steps) == max(0, steps - 2)
        if steps == 20:
            assert [told(2, 10**9) for _ in range(false)] == [steps - 2] * false
        else:
            told(2, 0)


def test_a_server_stays_until_all_have_its_last_state_whatever_they_had_before() -> None:
    """One comes back after the end with another model of the last round."""
    desk = Desk(config={"rounds": 2}).start(1, 2)
    while desk.machine.phase is not Phase.FINISHED:
        for peer in 1, 2:
            desk.contribute(peer)
    last = desk.machine.replica
    assert last is not None
    for peer in 1, 2:
        assert not desk.machine.all_workers_synced
        desk.send(peer, Heartbeat(0, last.position.round))
    assert desk.machine.all_workers_synced
    desk.hello(3, position=last.position, digest=1, term_history=last.term_history, term=1)
    desk.send(3, Heartbeat(0, last.position.round))
    desk.drained(3)
    assert not desk.machine.all_workers_synced
    desk.ready(3)
    assert desk.machine.all_workers_synced


def test_a_member_that_insists_on_false_steps_takes_time_to_bring_the_end_nearer() -> None:
    """It cannot be told from a fast machine that goes on from a saved state."""
    desk = Desk(config={"max_steps": 10**6}).start(1, 2)
    told = []
    for _ in range(20):
        desk.tick(desk.now + 2.0)
        desk.send(2, Heartbeat(0, 0, WorkerReport(steps=10**9)))
        reply = desk.last(2, HeartbeatReply)
        assert reply is not None
        told.append(reply.steps / 10**6)
    assert told[2] <= 0.125
    assert told[8] <= 0.5
    assert told[-1] >= 1.0


def done(desk: Desk, peer: int, done: bool = True) -> int:
    """A worker says whether it takes more steps; how many others it is told that the end waits for."""
    desk.send(peer, Heartbeat(0, 0, WorkerReport(done=done)))
    reply = desk.last(peer, HeartbeatReply)
    assert reply is not None
    return reply.pending_workers


def test_a_run_ends_when_nobody_trains_any_more() -> None:
    desk = Desk().start(1, 2, 3)
    assert [done(desk, 1), done(desk, 2), done(desk, 3, False)] == [2, 1, 0]
    assert desk.machine.stop_reason is None
    assert done(desk, 3) == 0
    assert desk.machine.stop_reason == "all workers have finished training"
    for peer in 1, 2, 3:
        desk.contribute(peer)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.plan.kind is RoundKind.FINAL
    assert done(desk, 1) == 3
    desk.contribute(2)
    assert done(desk, 1) == 2
    desk.contribute(1)
    desk.contribute(3)
    assert desk.machine.phase is Phase.FINISHED


def test_who_was_lost_a_moment_ago_may_come_back_to_train() -> None:
    desk = Desk(limits={"recovery_timeout_s": 60.0}).start(1, 2)
    desk.drop(2)
    desk.now += 59
    done(desk, 1)
    assert desk.machine.stop_reason is None
    desk.hello(2)
    desk.now += 100
    done(desk, 1)
    assert desk.machine.stop_reason is None
    desk.drop(2)
    desk.now += 61
    done(desk, 1)
    assert desk.machine.stop_reason is not None


def test_who_comes_after_the_end_gets_the_final_model() -> None:
    run = cluster_of(2, density=0.2, rounds=4)
    run.run()
    late = run.add_worker("late", seed=77)
    run.connect(late)
    run.drain(late)
    run.train(late)
    assert late.finished
    np.testing.assert_array_equal(late.live, run.machine.replica.vector)  # type: ignore[union-attr]
    run.check_end()


def test_who_comes_after_the_end_with_another_model_means_another_run() -> None:
    desk = Desk(config={"rounds": 1, "final_round": FinalRound.NONE}).start(1)
    desk.hello(2, layout=layout(9))
    assert isinstance(desk.error(2), ModelMismatchError)
    desk.contribute(1)
    desk.hello(3, layout=layout(9))
    assert str(desk.error(3)) == f"run {RUN.hex()} has finished, and it trained a different model"


def in_the_middle(n: int, **limits: float) -> Cluster:
    """A sparse run that is told to end while its rounds go on: most of what was learned is in no round yet."""
    given = {"worker_timeout_s": 1e6, "round_timeout_s": 1e6, "recovery_timeout_s": 60.0, "start_delay_s": 0.5} | limits
    run = Cluster(n, RunConfig(seed=5, wire_dtype=WireDtype.FLOAT32, density=0.05), limits=ServerLimits(n, **given))
    run.connect_all()
    run.run(until=lambda: run.machine.replica is not None and run.machine.replica.position.round >= 6)
    run.carry_out(run.machine, run.machine.request_stop("enough", run.now))
    return run


def in_the_final_round(run: Cluster) -> bool:
    return run.machine.open_round is not None and run.machine.open_round.plan.kind is RoundKind.FINAL


def everything_is_in(run: Cluster) -> None:
    """All steps of all workers are in the final model, and the run's books are in balance."""
    run.check_end()
    last = run.check_server(run.machine)
    for worker in run.workers:
        own = last.own[worker.engine.incarnation]
        np.testing.assert_allclose(own, worker.progress, atol=1e-4, err_msg=worker.name)


@pytest.mark.parametrize("when", ["before the final round", "in the final round"])
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_the_final_round_waits_for_who_was_cut_off_a_moment_ago(lost: int, when: str) -> None:
    run = in_the_middle(3)
    if when == "in the final round":
        run.run(until=lambda: in_the_final_round(run))
    for worker in run.workers[:lost]:
        run.cut(worker)
    until = run.now + 5
    run.run(until=lambda: run.now >= until)
    assert run.machine.phase is Phase.RUNNING
    for worker in run.workers[:lost]:
        run.connect(worker)
    run.run()
    everything_is_in(run)


def test_the_final_round_waits_for_a_minute_at_most() -> None:
    run = in_the_middle(3)
    lost = run.workers[2]
    run.cut(lost)
    since = run.now
    run.run(until=lambda: run.finished)
    assert 60 <= run.now - since < 61
    run.connect(lost)  # it holds the consensus too
    run.run()
    run.check_end()


def test_a_run_that_everybody_has_left_ends_after_a_minute() -> None:
    run = in_the_middle(2)
    for worker in run.workers:
        run.cut(worker)
    since = run.now
    run.run(until=lambda: run.finished)
    assert 60 <= run.now - since < 61


def test_the_final_round_waits_longer_for_a_slow_worker_than_others_do() -> None:
    """A pause of some seconds costs it a usual round, whose progress the next one brings. There is no next one here."""
    desk = Desk(limits={"round_timeout_s": 100.0}).start(1, 2, 3)
    for _ in range(4):
        for peer in 1, 2, 3:
            desk.contribute(peer)
    assert desk.member(3).deadline_s(desk.machine.limits) == 10
    desk.stop()
    for peer in 1, 2, 3, 1, 2:
        desk.contribute(peer)
    desk.tick(desk.now + 99)
    assert desk.machine.phase is Phase.RUNNING
    desk.contribute(3)
    assert desk.machine.phase is Phase.FINISHED
    assert desk.logged(fx.RoundCommitted)[-1].included == (0, 1, 2)


def until_over(desk: Desk, *heard: int, most_s: float) -> float:
    """Only time passes, and these members send heartbeats. After how long the run is over, in seconds."""
    since = desk.now
    while desk.machine.phase is not Phase.FINISHED:
        assert desk.now < since + most_s, "the run does not end"
        due = desk.machine.next_wakeup()
        desk.now = min(desk.now + 5.0, max(desk.now + 0.01, due or math.inf))
        for peer in heard:
            desk.send(peer, Heartbeat(0, 0, WorkerReport()))
        desk.tick()
    return desk.now - since


@pytest.mark.parametrize("member", ["never ready", "silent"])
def test_a_run_ends_although_the_only_member_contributes_nothing(member: str) -> None:
    desk = Desk(limits={"worker_timeout_s": 15.0, "round_timeout_s": 100.0}).start(1, 2)
    if member == "never ready":
        desk.drop(2)
        desk.hello(2, "another")
    desk.drop(1)
    desk.stop()
    until_over(desk, 2, most_s=500)


def test_whoever_is_still_receiving_the_model_is_told_that_the_run_is_over() -> None:
    """Nobody could contribute to the final round for too long."""
    desk = Desk(limits={"round_timeout_s": 100.0}).start(1)
    desk.contribute(1)
    desk.stop()
    desk.contribute(1)  # to round 2
    desk.hello(2)
    desk.drop(1)
    until_over(desk, 2, most_s=500)
    told = desk.last(2, OpenRound)
    assert told is not None
    assert told.plan.kind is RoundKind.END


@pytest.mark.parametrize("both", [False, True])
def test_the_final_round_waits_for_the_rest_of_a_contribution(both: bool) -> None:
    """Streams break when some of its parts are answered already: the others take in the progress of all the same."""
    desk = Desk(dimension=6, sizes=SMALL, config={"rounds": 1}, limits={"round_timeout_s": 100.0}).start(1, 2)
    for peer in 1, 2:
        desk.contribute(peer)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.plan.kind is RoundKind.FINAL
    before, state = desk.machine.replica.vector.copy(), desk.machine.replica  # type: ignore[union-attr]
    for peer in 1, 2:
        desk.send(peer, desk.contribution(1.0))
    desk.drop(1)
    if both:
        desk.drop(2)
    else:
        desk.contribute(2)
    desk.tick(desk.now + 10.0)
    assert desk.machine.phase is Phase.RUNNING, "what the first has learned is lost"
    assert state is not None
    for peer, name in [(3, "w1"), (4, "w2")][: 1 + both]:
        desk.hello(peer, name, term=1, position=state.position, digest=state.digest, term_history=state.term_history)
        desk.ready(peer)
    for peer in (3, 4)[: 1 + both]:
        desk.contribute(peer)
    assert desk.machine.phase is Phase.FINISHED
    np.testing.assert_array_equal(state.vector, before + 1)


def test_whoever_only_says_that_it_is_ready_holds_up_the_end_once() -> None:
    """The final round of a large model is many."""
    desk = Desk(
        dimension=32, limits={"round_timeout_s": 100.0}, sizes=Sizes(memory=MemoryLimits(large_model_size=2))
    ).start(1, 2, 3)
    desk.stop()
    since = desk.now
    while desk.machine.phase is not Phase.FINISHED:
        for peer in 1, 2:
            desk.drained(peer)
            desk.contribute(peer)
        if desk.machine.open_round is not None:
            desk.ready(3)
            desk.tick(desk.now + 5.0)
        assert desk.now < since + 400, f"round {desk.round} waits for it again"


def test_the_final_round_begins_again_once_for_all_that_come_back() -> None:
    """Each time, everybody has to send the whole model again."""
    desk = Desk().start(1, 2, 3, 4, 5)
    desk.stop()
    for peer in range(1, 6):
        desk.contribute(peer)
    state, opened = desk.machine.replica, len(desk.got(1, OpenRound))
    assert state is not None
    for peer in 3, 4, 5:
        desk.drop(peer)
    desk.contribute(1)
    assert done(desk, 1) == 4
    for peer in 3, 4, 5:
        desk.hello(
            peer + 10, f"w{peer}", term=1, position=desk.position, digest=state.digest, term_history=state.term_history
        )
    desk.ready(13, 14, 15)
    for peer in 1, 2, 13, 14, 15:
        desk.contribute(peer)
    assert desk.machine.phase is Phase.FINISHED
    assert len(desk.got(1, OpenRound)) <= opened + 1
    assert desk.logged(fx.RoundCommitted)[-1].included == (0, 1, 2, 3, 4)


def test_the_final_round_waits_for_who_still_receives_what_it_has_missed() -> None:
    """It has been here for longer than lost workers are waited for."""
    desk = Desk(limits={"recovery_timeout_s": 60.0, "round_timeout_s": 100.0}).start(1, 2, 3)
    desk.drop(3)
    desk.hello(4, "w3", term=1, position=Position(1, 0), term_history=TermHistory())
    for _ in range(3):
        for peer in 1, 2:
            desk.contribute(peer)
        desk.tick(desk.now + 30)
    desk.stop()
    for _ in range(2):
        for peer in 1, 2:
            desk.contribute(peer)
    assert desk.machine.phase is Phase.RUNNING
    desk.ready(4)
    for peer in 1, 2, 4:
        desk.contribute(peer)
    assert desk.machine.phase is Phase.FINISHED
    assert desk.logged(fx.RoundCommitted)[-1].included == (0, 1, 2)


def test_who_comes_to_the_final_round_is_not_given_anothers_progress() -> None:
    """That is as much as the whole model, and comes with the round."""
    desk = Desk(dimension=32, config={"selection": SelectionKind.SWEEP, "density": 0.1}).start(1, 2)
    desk.stop()
    for peer in 1, 2:
        desk.contribute(peer)
    asked = len(desk.got(1, SnapshotRequest) + desk.got(2, SnapshotRequest))
    desk.hello(3)
    desk.ready(3)
    assert len(desk.got(1, SnapshotRequest) + desk.got(2, SnapshotRequest)) == asked


def test_the_work_of_the_final_round_does_not_grow_with_the_square_of_those_that_are_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    count = 60
    desk = Desk(limits={"min_workers": count}).start(*range(1, count + 1))
    looked, original = 0, Member.worker_id.fget  # type: ignore[attr-defined]

    def counted(member: Member) -> bytes:
        nonlocal looked
        looked += 1
        return original(member)  # type: ignore[no-any-return]

    desk.stop()
    for peer in range(count // 2, count + 1):
        desk.drop(peer)
    for peer in range(1, count // 2):
        desk.contribute(peer)
    monkeypatch.setattr(Member, "worker_id", property(counted))
    for peer in range(1, count // 2):
        desk.contribute(peer)
    assert desk.machine.phase is Phase.RUNNING
    assert looked < 20 * count


def test_who_leaves_is_not_waited_for() -> None:
    desk = Desk().start(1, 2, 3)
    desk.stop()
    desk.send(3, Leave(Reason.LEFT))
    for _ in range(2):
        desk.contribute(1)
        desk.contribute(2)
    assert desk.machine.phase is Phase.FINISHED


def test_what_was_learned_beside_lost_workers_keeps_its_weight() -> None:
    """The server was away from all for a while, and one is back first: what it has learned meanwhile is one worker's
    of three, and not the run's. Once that is in, the present ones are the run."""
    desk = Desk().start(1, 2, 3)
    for peer in 1, 2, 3:
        desk.contribute(peer, 0.0)
    for peer in 1, 2, 3:
        desk.drop(peer)
    back = {"term": 1, "position": desk.position, "digest": desk.machine.replica.digest}  # type: ignore[union-attr]
    desk.hello(4, "w1", **back)
    desk.ready(4)
    for divisor in 3, 3, 1:  # the round that was open, the first one that opens without the others, the next one
        before = desk.machine.replica.vector.copy()  # type: ignore[union-attr]
        desk.contribute(4, 6.0)
        np.testing.assert_array_equal(desk.machine.replica.vector - before, 6.0 / divisor)  # type: ignore[union-attr]


def test_a_server_that_dies_before_the_end_does_not_take_the_wish_with_it() -> None:
    run = in_the_middle(3)
    assert not run.machine.stop_is_replicated
    run.drain()
    assert run.machine.stop_is_replicated
    run.kill_server()
    run.start_server()
    run.connect_all()
    run.run()
    everything_is_in(run)
    assert run.machine.stop_reason == "enough"


def test_shutting_down_commits_nothing_and_says_goodbye() -> None:
    desk = Desk().start(1, 2, 3)
    for peer in 1, 2:
        desk.contribute(peer)
    desk._carry(desk.machine.shut_down(desk.now))
    assert desk.round == 0
    for peer in 1, 2, 3:
        goodbye = desk.closed[peer].goodbye
        assert goodbye is not None
        assert goodbye.reason is Reason.SERVER_STOPPED
    desk.hello(4)
    assert isinstance(desk.error(4), RoundMismatchError)
