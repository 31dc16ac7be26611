"""How a run starts: barriers, the first model, donors that leave."""

from __future__ import annotations

import pytest
from cluster import Cluster
from scripted_server import Desk, layout
from small_sizes import SMALL
from test_unconfirmed_run import after, claimed

from loscar_core.errors import ConfigError, RunMismatchError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.messages import (
    RECONNECT_REASONS,
    Goodbye,
    Heartbeat,
    HeartbeatReply,
    OpenRound,
    Reason,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    Welcome,
    WorkerReport,
)
from loscar_core.protocol.replica import state_checksum
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import Notice
from loscar_core.server.phases.handler import Phase


def awaited(desk: Desk) -> int:
    """How many workers the first one is told that the start waits for."""
    desk.send(1, Heartbeat(0, 0))
    reply = desk.last(1, HeartbeatReply)
    assert reply is not None
    return reply.pending_workers


def test_a_barrier_waits_for_all() -> None:
    desk = Desk(limits={"min_workers": 3})
    for peer in 1, 2:
        desk.hello(peer)
    assert [desk.last(p, Welcome).pending_workers for p in (1, 2)] == [2, 1]  # type: ignore[union-attr]
    desk.tick(1e5)
    assert desk.machine.phase is Phase.WAITING
    assert awaited(desk) == 1
    desk.hello(3)
    assert desk.machine.phase is Phase.TRANSFERRING
    assert desk.got(1, SnapshotRequest) == [SnapshotRequest(SnapshotKind.INITIAL_MODEL)]
    desk.give_model(1)
    desk.ready(1)
    assert awaited(desk) == 2
    desk.ready(2)
    assert desk.machine.phase is Phase.SYNCING
    desk.ready(3)
    assert desk.machine.phase is Phase.RUNNING
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.members == 3
    assert desk.machine.elapsed_s(1e5 + 3) == 3


def test_the_start_does_not_wait_for_ever_for_a_worker_that_left_before_the_others_came() -> None:
    desk = Desk(limits={"min_workers": 2, "round_timeout_s": 60.0})
    desk.hello(1)
    desk.drop(1)
    desk.hello(2)
    desk.tick(59)
    assert desk.machine.phase is Phase.WAITING
    desk.tick(60)
    assert desk.machine.phase is Phase.TRANSFERRING
    desk.give_model(2)
    desk.ready(2)
    assert desk.machine.phase is Phase.RUNNING


@pytest.mark.parametrize("again", [False, True])
def test_the_start_does_not_wait_for_ever_for_a_worker_that_was_here(*, again: bool) -> None:
    """It leaves at once, and may come back and leave again and again."""
    desk = Desk(limits={"min_workers": 3, "round_timeout_s": 60.0})
    desk.hello(1)
    desk.hello(2)
    desk.drop(2)
    desk.hello(2)
    desk.tick(1e4)
    assert desk.machine.phase is Phase.WAITING, "the third has not been here"
    desk.hello(3)
    desk.give_model(1)
    desk.ready(1, 2)
    desk.drop(3)
    for i in range(11 * again):
        desk.tick(1e4 + 5 * i)
        desk.hello(10 + i, "w3")
        desk.drop(10 + i)
    desk.tick(1e4 + 59)
    assert desk.machine.phase is Phase.SYNCING
    assert desk.machine.next_wakeup() == 1e4 + 60
    desk.tick(1e4 + 60)
    assert desk.machine.phase is Phase.RUNNING
    desk.hello(30, "w3")
    desk.ready(30)
    for peer in 1, 2:
        desk.contribute(peer)
    assert desk.round == 1


def test_the_nearest_of_those_with_the_same_model_gives_it() -> None:
    """The first worker's model counts; whoever else has it may have the better link."""
    desk = Desk(limits={"min_workers": 4})
    desk.hello(1)
    desk.hello(2, vector_checksum=99)
    desk.hello(3)
    for peer, rtt_s in (1, 0.1), (2, 0.01), (3, 0.05):
        desk.send(peer, Heartbeat(0, 0, WorkerReport(rtt_s=rtt_s)))
    desk.hello(4)
    assert [peer for peer in (1, 2, 3, 4) if desk.got(peer, SnapshotRequest)] == [3]


def test_without_a_barrier_the_first_round_opens_after_the_last_join() -> None:
    desk = Desk(limits={"start_delay_s": 5.0})
    assert desk.machine.next_wakeup() is None
    desk.hello(1)
    desk.tick(4.9)
    desk.hello(2)
    desk.tick(9.8)
    assert desk.machine.phase is Phase.WAITING
    assert desk.machine.next_wakeup() == pytest.approx(9.9)
    desk.tick(9.9)
    assert desk.machine.phase is Phase.TRANSFERRING


@pytest.mark.parametrize(("density", "said"), [(0.9, "density 0.5: selection sweep does not support 0.9"), (0.5, "")])
def test_the_log_says_what_a_sweep_carries_instead(density: float, said: str) -> None:
    desk = Desk(dimension=4813, config={"density": density, "selection": SelectionKind.SWEEP}).start(1)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.plan.count == 2407
    told = [note.text for note in desk.logged(Notice) if "does not support" in note.text]
    assert told == ["using density 0.5: selection sweep does not support 0.9"] * (density == 0.9)


def test_a_worker_that_comes_during_the_transfer_takes_part_like_any_other() -> None:
    desk = Desk()
    desk.hello(1)
    desk.tick(5.0)
    desk.hello(2)
    told = desk.last(2, Welcome)
    assert told is not None
    assert not told.recovering
    assert told.term == 1
    run = Cluster(1, RunConfig(rounds=3), limits=ServerLimits(start_delay_s=1.0, worker_timeout_s=1e6))
    run.connect_all()
    run.deliver_up(run.workers[0])
    run.tick(2.0)
    assert run.machine.phase is Phase.TRANSFERRING
    late = run.add_worker("late", seed=9)
    run.connect(late)
    run.run()
    run.check_end()
    assert late.engine.contribution_log.included > 1


def test_a_donor_that_leaves_in_the_middle_is_replaced() -> None:
    desk = Desk(limits={"min_workers": 2})
    desk.hello(1)
    desk.hello(2)
    desk.send(1, SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, 8, desk.vector[:3].tobytes()))
    desk.drop(1)
    assert desk.machine.phase is Phase.WAITING
    desk.hello(3)
    assert desk.last(2, SnapshotRequest) is not None
    desk.give_model(2)
    assert desk.machine.phase is Phase.SYNCING


def test_the_model_of_a_worker_that_was_refused_or_left_does_not_stay() -> None:
    desk = Desk()
    desk.hello(1, layout=layout(5), slot=1 << 30)
    assert isinstance(desk.error(1), ConfigError)
    assert desk.machine.layout is None
    desk.hello(2, layout=layout(7))
    desk.drop(2)
    desk.hello(3)
    assert desk.machine.layout == desk.layout


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("until", [Phase.WAITING, Phase.TRANSFERRING, Phase.SYNCING, Phase.RUNNING])
def test_whoever_waits_for_round_1_joins_the_run_of_a_server_that_is_started_again(workers: int, until: Phase) -> None:
    """That run has another id. Some have trained already, and keep that."""
    run = Cluster(workers, RunConfig(rounds=6, seed=5, density=0.5), seed=3, identical=False)
    run.connect_all()
    run.run(until=lambda: run.machine.phase is until)
    for worker in run.workers:
        for _ in range(3):
            run.train(worker)
    run.kill_server()
    run.run_id = b"another run's id"
    run.start_server()
    run.connect_all()
    run.run()
    run.check_end()
    assert {w.engine.run_id for w in run.workers} == {run.run_id}


def test_a_term_of_another_run_says_nothing() -> None:
    """A worker that has met many servers of a run that never began comes to one whose run is on."""
    desk = Desk().start(1)
    desk.drop(1)
    desk.hello(2, run_id=b"another run's id", term=9, position=Position(9, 0), any_run=True)
    assert desk.error(2) is None
    told = desk.last(2, Welcome)
    assert told is not None
    assert told.term == 1
    run = Cluster(1, RunConfig(rounds=3, seed=5), booked=False)
    run.connect_all()
    run.run(until=lambda: run.workers[0].engine.term > 0)
    progress = run.workers[0].engine._progress
    progress.term = progress.highest_seen_term = 9
    run.kill_server()
    run.run_id = b"another run's id"
    run.start_server()
    run.connect_all()
    run.run()
    assert run.workers[0].engine.term == 1


def test_whoever_holds_a_round_joins_no_other_run() -> None:
    run = Cluster(2, RunConfig(seed=5))
    run.connect_all()
    run.run(until=lambda: all(w.engine.anchor.position.round > 0 for w in run.workers))
    run.kill_server()
    run.run_id = b"another run's id"
    run.start_server()
    run.expected = (RunMismatchError,)
    run.connect_all()
    run.drain()
    assert [type(w.error) for w in run.workers] == [RunMismatchError] * 2


def test_a_run_ended_before_it_began_tells_everybody() -> None:
    desk = Desk(limits={"min_workers": 2})
    desk.hello(1)
    desk.stop()
    assert desk.machine.phase is Phase.FINISHED
    assert desk.closed[1].goodbye == Goodbye(Reason.FINISHED, "enough")
    desk.hello(2)
    assert desk.closed[2].goodbye is not None
    syncing = Desk(limits={"min_workers": 1})
    syncing.hello(1)
    syncing.give_model(1)
    syncing.stop()
    told = syncing.last(1, OpenRound)
    assert told is not None
    assert told.plan.kind is RoundKind.END


@pytest.mark.parametrize("purpose", [SnapshotKind.INITIAL_MODEL, SnapshotKind.ANCHOR])
def test_a_worker_that_does_not_give_the_model_is_replaced(purpose: SnapshotKind) -> None:
    """It has the length of a lease for each usual message. While it comes back, the others have their turn."""
    held = claimed(after(3, 1, 2, 3, value=1.0)) if purpose is SnapshotKind.ANCHOR else {}
    desk = Desk(limits={"worker_timeout_s": 15.0, "start_delay_s": 1.0}, sizes=Sizes(snapshot_chunk_size=2))

    def pass_time(seconds: int) -> None:
        for _ in range(seconds):
            for peer in desk.machine.members.by_peer.copy():
                desk.send(peer, Heartbeat(0, 0))
            desk.tick(desk.now + 1)

    def asked() -> list[int]:
        return [p for p in range(1, 10) if SnapshotRequest(purpose) in desk.got(p, SnapshotRequest)]

    for peer in (1, 2, 3):
        desk.hello(peer, **held)
    pass_time(1)
    assert asked() == [1]
    pass_time(15)
    assert asked() == [1, 2]
    assert desk.closed[1].goodbye is not None
    assert desk.closed[1].goodbye.reason in RECONNECT_REASONS
    desk.hello(4, "w1", **held)
    if purpose is SnapshotKind.INITIAL_MODEL:
        for offset in (0, 2):
            desk.send(2, SnapshotChunk(purpose, offset, 8, bytes(8)))
        pass_time(30)
        assert asked() == [1, 2]
    pass_time(15)
    assert asked() == [1, 2, 3]


def test_a_worker_that_is_never_ready_does_not_hold_up_the_start() -> None:
    """Nor does one that is started again and again. The time in which one is sent the model does not count."""
    desk = Desk(limits={"min_workers": 3, "round_timeout_s": 60.0}, dimension=20, sizes=SMALL)
    for peer in 1, 2, 3:
        desk.hello(peer, vector_checksum=peer if peer == 3 else state_checksum(desk.vector, desk.statistics))
    desk.give_model(1)
    desk.ready(1, 2)
    desk.now = 50.0
    desk.drained(3)
    desk.tick(109.0)
    assert desk.machine.phase is Phase.SYNCING
    desk.drop(3)
    desk.hello(4, "w3", vector_checksum=3)
    assert desk.machine.next_wakeup() == 110.0
    desk.tick(110.0)
    assert desk.machine.phase is Phase.RUNNING
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.members == 2
    desk.drained(4)
    desk.drained(4)
    desk.ready(4)
    for peer in 1, 2:
        desk.contribute(peer)
    assert desk.machine.open_round.members == 3
