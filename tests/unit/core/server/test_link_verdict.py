"""Tests of the verdict on a worker's link. Worker 1 is the main worker, and a step takes a second."""

from __future__ import annotations

import random
from typing import Any

import pytest

from loscar_core.errors import LinkPendingError, SlowLinkError
from loscar_core.protocol.link_speed import LinkSpeed
from loscar_core.protocol.messages import CatchUp, Commit, Contribution, Heartbeat, OpenRound, Ready, WorkerReport
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.coordination import link_verdict
from loscar_core.server.coordination.link_verdict import READMISSION_DELAY_S, Verdict
from loscar_core.server.effects import AsyncUpdateApplied, LogLine
from loscar_core.server.membership.participation import Participation
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchReport
from loscar_proto.convert.fields import CONVERTER
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation

NUM_PARAMETERS = 40_000
FAST, SLOW = 1e7, 1000.0
"""Bytes per second. At the slow rate, an average takes 10 s, the final exchange 40 s and the download 160 s."""


class Run(ScriptedServer):
    def __init__(
        self,
        total_steps: int,
        selection: SelectionKind | None = SelectionKind.ALL,
        pause_s: float | None = None,
        **limits: Any,
    ) -> None:
        """With the default `selection`, all messages are dense."""
        config = {"split_work": True, "local_steps": None, "selection": selection, "sync_interval_s": pause_s}
        super().__init__(num_parameters=NUM_PARAMETERS, config=config, limits=limits)
        self.total_steps = total_steps

    def report(self, peer: int, step: int, trained: range = range(0), *, has_ended: bool = False) -> None:
        loop = MicroBatchReport(
            per_step=1,
            total_steps=self.total_steps,
            position=step * TICKS_PER_STEP,
            trained=tuple((number * TICKS_PER_STEP, (number + 1) * TICKS_PER_STEP) for number in trained),
            compute_s=1.0,
            has_ended=has_ended,
        )
        self.send(peer, Heartbeat(0, 0, WorkerReport(done=has_ended), micro_batches=loop))

    def knock(self, peer: int = 100) -> None:
        self.hello(peer, "w2", measures_link=True)
        assert isinstance(self.error(peer), LinkPendingError)

    def ask(self, up: float, down: float = FAST) -> Verdict:
        verdict, effects = self.machine.on_link_measured(incarnation("w2"), LinkSpeed(up, down, 0.05), self.now)
        self._apply_effects(effects)
        return verdict

    def play_rounds(self, latency_s: float, count: int = 3, *, has_ended: bool = False) -> None:
        for _ in range(count):
            self.contribute(1)
            assert self.machine.handler.aggregator is not None
            self.now = max(self.now, self.machine.handler.aggregator.pause_end_s) + latency_s
            self.contribute(2)
            self.drained(1)
            self.drained(2)
            self.report(2, 10, has_ended=has_ended)

    @property
    def is_excluded(self) -> bool:
        return self.machine.split_run.scheduler.workers[incarnation("w2")].is_excluded

    @property
    def num_verdicts(self) -> int:
        return sum("w2 gets" in line.text for line in self.logged(LogLine))


def with_waiting_worker(total_steps: int, step: int = 10, **options: Any) -> Run:
    run = Run(total_steps, **options)
    run.start(1, measures_link=True)
    run.report(1, step, range(step))
    run.knock()
    return run


def with_member(total_steps: int = 40, **options: Any) -> Run:
    run = Run(total_steps, **options)
    run.hello(1)
    run.knock()
    assert run.ask(FAST).may_join
    run.hello(2, measures_link=True)
    run.tick(run.machine.limits.start_delay_s)
    run.send_initial_model(1)
    run.ready(1, 2)
    run.tick(2 * run.machine.limits.start_delay_s)
    run.report(1, 10, range(8))
    run.report(2, 10, range(8, 10))
    return run


@pytest.mark.parametrize(
    ("up", "down", "total_steps", "step", "obstacle"),
    [
        (FAST, FAST, 12, 10, ""),
        (SLOW, FAST, 100, 10, "make the model worse: its connection, with 8 kbit/s of upload"),
        (FAST, SLOW, 100, 10, "make the model worse: its connection, with 8 kbit/s of download"),
        (SLOW, SLOW, 1000, 10, ""),
        (SLOW, FAST, 1000, 750, ""),
        (SLOW, SLOW, 1000, 750, "prolong the run"),  # Because of the download.
        (SLOW, FAST, 1000, 900, "prolong the run"),  # Because of the final exchange.
    ],
)
def test_worker_joins_only_if_its_link_suits_the_run(
    up: float, down: float, total_steps: int, step: int, obstacle: str
) -> None:
    run = with_waiting_worker(total_steps, step)
    assert obstacle in run.ask(up, down).obstacle
    run.hello(2, measures_link=True)
    assert len(run.machine.members) == (1 if obstacle else 2)


@pytest.mark.parametrize("selection", [SelectionKind.ALL, None])
@pytest.mark.parametrize(("total_steps", "may_join"), [(400, False), (600, True)])
def test_fast_link_gets_no_work_if_the_server_cannot_average_often_enough(
    selection: SelectionKind | None, total_steps: int, may_join: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model costs the server as much time as one of a billion parameters: 15 s for each average."""
    monkeypatch.setattr(link_verdict, "SERVER_VALUE_S", link_verdict.SERVER_VALUE_S * 1e9 / NUM_PARAMETERS)
    run = with_waiting_worker(total_steps, selection=selection)
    verdict = run.ask(FAST)
    assert verdict.may_join == may_join
    assert ("the server's CPU needs 15" in verdict.obstacle) != may_join


def test_script_of_unknown_length_admits_a_slow_link_once_it_has_run_long_enough() -> None:
    run = with_waiting_worker(total_steps=0)
    assert "--steps" in run.ask(SLOW).obstacle
    assert run.machine.accountant.warnings
    run.report(1, 400, range(10, 400))
    assert run.ask(SLOW).may_join
    assert not run.machine.accountant.warnings


def test_only_a_much_faster_measurement_reverses_a_narrow_verdict() -> None:
    run = with_waiting_worker(total_steps=300)
    assert with_waiting_worker(total_steps=300).ask(1.3 * SLOW).may_join
    rng = random.Random(0)
    # A measurement during a passing congestion must not make the usual rate look like an improvement.
    for factor in (1.0, 0.1, *(rng.uniform(0.7, 1.5) for _ in range(50))):
        assert not run.ask(factor * SLOW).may_join
    assert run.num_verdicts == 1
    assert run.ask(3 * SLOW).may_join


def test_slow_link_is_admitted_only_after_a_long_absence_of_all_others() -> None:
    run = with_waiting_worker(total_steps=100)
    run.ask(SLOW)
    run.drop(1)
    assert not run.ask(SLOW).may_join
    run.tick(run.now + run.machine.limits.recovery_timeout_s)
    assert run.ask(SLOW).may_join


def test_waiting_worker_delays_neither_the_start_nor_the_end() -> None:
    run = Run(total_steps=10, min_workers=2)
    run.hello(1)
    run.knock()
    assert run.ask(SLOW) == Verdict(may_join=False)
    run.send_initial_model(1)
    run.ready(1)
    run.report(1, 10, range(10), has_ended=True)
    for _ in ("open round", "final round"):
        run.contribute(1)
    # The server stays until it has told the worker, unless that has stopped asking.
    assert link_verdict.expects_question(run.machine, run.now)
    assert not link_verdict.expects_question(run.machine, run.now + link_verdict.MAX_QUESTION_GAP_S)
    with pytest.raises(SlowLinkError):
        run.ask(SLOW)
    assert not link_verdict.expects_question(run.machine, run.now)


def test_waiting_worker_may_ask_again_after_the_main_worker_has_left_before_the_start() -> None:
    run = Run(total_steps=10, min_workers=2)
    run.hello(1)
    run.knock()
    run.drop(1)
    assert run.ask(SLOW).may_join


def test_slow_link_of_the_main_worker_keeps_a_fast_worker_out() -> None:
    run = Run(total_steps=100, min_workers=1)
    run.hello(1)
    run.now += 4 * NUM_PARAMETERS / SLOW
    run.send_initial_model(1)
    run.ready(1)
    run.report(1, 10, range(10))
    run.knock()
    assert "Run the server on the main worker's machine" in run.ask(FAST).obstacle


def test_member_loses_its_work_only_while_its_rounds_stay_slow() -> None:
    run = with_member()
    for latency_s, count, is_excluded in [
        (9, 2, False),
        (0.1, 1, False),
        (9, 3, True),
        (0.1, 1, True),
        (4, 3, True),
        (0.1, 3, False),
        (4, 3, False),
    ]:
        run.play_rounds(latency_s, count)
        assert run.is_excluded == is_excluded
    assert run.num_verdicts == 2


@pytest.mark.parametrize(("has_ended", "latency_s"), [(True, -1.0), (True, 0.001), (False, -1.0)])
def test_member_that_skips_the_pause_does_not_make_its_link_seem_fast(has_ended: bool, latency_s: float) -> None:
    """All uploads take about nine seconds, and so does the pause. The first three follow the pause."""
    run = with_member(pause_s=9.0)
    run.play_rounds(9)
    run.report(2, 10, has_ended=has_ended)
    assert link_verdict.participation_of(run.machine, run.member(2)) is Participation.NONE
    run.play_rounds(latency_s, has_ended=has_ended)
    assert run.round == 6
    assert link_verdict.participation_of(run.machine, run.member(2)) is Participation.NONE


def test_slowed_member_leaves_after_its_last_batch_and_returns_only_with_a_faster_link() -> None:
    run = with_member()
    run.play_rounds(9)
    run.tick()
    assert run.error(2) is None
    run.report(1, 20)
    run.report(2, 20, range(10, 20))
    run.tick()
    assert isinstance(run.error(2), LinkPendingError)
    run.knock(101)
    assert [run.ask(rate, rate).may_join for rate in (SLOW, 1.5 * SLOW, FAST)] == [False, False, True]

    # A link that allows short bursts looks fast to every probe, so a second dismissal makes the worker wait.
    run.hello(102, "w2", measures_link=True)
    run.machine.links[incarnation("w2")].participation = Participation.NONE
    run.tick()
    assert not run.ask(FAST).may_join
    run.now += READMISSION_DELAY_S
    assert run.ask(FAST).may_join


def test_member_that_has_missed_a_round_gets_no_work_until_it_has_caught_up() -> None:
    run = with_member()
    run.contribute(1)
    run.tick(run.now + run.machine.limits.round_timeout_s + 1)
    run.report(2, 10)
    assert run.is_excluded
    run.ready(2)
    run.report(2, 10)
    assert (run.is_excluded, run.num_verdicts) == (False, 0)


def test_link_that_carries_only_heartbeats_delays_neither_the_end_nor_the_exit() -> None:
    run = with_member(total_steps=10)
    run.report(2, 10, has_ended=True)
    run.report(1, 10, has_ended=True)
    run.contribute(1)
    assert run.round == 0
    for _ in range(5):
        run.report(2, 10, has_ended=True)
        run.tick(run.now + 1)
    assert run.round == 1
    run.contribute(1)
    assert run.machine.phase is ServerPhase.FINISHED
    run.machine.end_late_deliveries(run.now, run.now + 2)
    assert [member.name for member in run.machine.members.workers()] == ["w1"]


@pytest.mark.parametrize("rate", [FAST, SLOW])
def test_early_measurement_admits_a_worker_at_once_but_never_condemns_its_link(rate: float) -> None:
    run = Run(100)
    run.start(1, measures_link=True)
    run.report(1, 10, range(10))
    run.hello(2, measures_link=True, link=LinkSpeed(rate, rate, 0.05))
    assert isinstance(run.error(2), LinkPendingError) == (rate == SLOW)
    assert run.ask(FAST).may_join
    assert run.num_verdicts == 0


@pytest.mark.parametrize("rate", [0.0, -1.0, 5e-324, float("nan")])
def test_impossible_rate_in_a_hello_counts_as_the_slowest(rate: float) -> None:
    assert CONVERTER.from_pb(LinkSpeed, CONVERTER.to_pb(LinkSpeed(FAST, rate, 0.05))).rate == 1


# --- Top-k messages -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("total_steps", "step", "first_round"),
    [(100, 5, "top-k"), (0, 5, "top-k"), (100, 10, "int2"), (1000, 750, "int4")],
    ids=["early", "unknown length", "late", "too late for a download"],
)
def test_worker_on_a_slow_link_joins_without_a_snapshot(total_steps: int, step: int, first_round: str) -> None:
    run = with_waiting_worker(total_steps, step, selection=None)
    for _ in range(4):
        run.contribute(1)
    assert run.ask(SLOW, 3 * SLOW).may_join
    run.hello(2, measures_link=True)
    [catch_up], [opened] = run.received(2, CatchUp), run.received(2, OpenRound)
    assert catch_up.is_empty
    assert opened.plan.kind.is_async
    assert ("top-k" if opened.plan.top_k else opened.plan.wire_dtype.value) == first_round
    run.report(2, step)
    assert run.is_excluded == (first_round != "top-k")


def test_link_that_is_too_slow_even_for_top_k_is_refused() -> None:
    assert "make the model worse" in with_waiting_worker(100, selection=None).ask(SLOW / 8).obstacle


def test_member_whose_link_slows_down_keeps_its_work_with_top_k() -> None:
    run = with_member(total_steps=100, selection=None)
    run.play_rounds(9, count=4)
    assert not run.is_excluded
    assert run.received(2, Commit)[-1].plan.top_k


def test_top_k_worker_resumes_its_first_round_without_a_snapshot_after_a_reconnection() -> None:
    run = with_waiting_worker(100, 5, selection=None)
    for _ in range(4):
        run.contribute(1)
    run.ask(SLOW, 3 * SLOW)
    run.hello(2, measures_link=True)
    straggler = run.member(2).straggler_aggregator
    assert straggler is not None

    run.drop(2)
    replica = straggler.replica
    run.hello(3, "w2", measures_link=True, run_id=run.machine.run_id, position=replica.position, digest=replica.digest)
    [catch_up] = run.received(3, CatchUp)
    assert catch_up.is_empty
    assert run.member(3).straggler_aggregator is straggler


def test_restarted_server_applies_no_asynchronous_update_before_its_first_commit() -> None:
    first = with_waiting_worker(100, 5, selection=None)
    first.contribute(1)
    *_, saved = first.machine.iter_saved_state()
    assert saved is not None
    run = Run(100, selection=None, min_workers=1)
    run.machine = ServerStateMachine(saved.config, run.machine.limits, saved.run_id, run.now, saved)
    state = {"run_id": saved.run_id, "position": saved.replica.position, "digest": saved.replica.digest}
    run.hello(1, **state)
    run.wait_for_start_delay()
    run.ready(1)
    run.report(1, 5, range(5))
    run.knock()
    run.ask(SLOW, 3 * SLOW)
    run.hello(2, measures_link=True)

    straggler = run.member(2).straggler_aggregator
    assert straggler is not None
    assert straggler.open_round is not None
    run.send(2, Ready(straggler.replica.position))
    opened, term = straggler.open_round, run.machine.term
    for bucket in opened.buckets:
        run.send(2, Contribution(term, opened.plan.round, bucket.index, b"", opened.checksum))
    assert not run.logged(AsyncUpdateApplied)
    run.contribute(1)
    assert [event.position.term for event in run.logged(AsyncUpdateApplied)] == [term]
