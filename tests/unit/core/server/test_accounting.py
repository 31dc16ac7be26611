"""Tests of the losses, the shares, the gain and the remaining time in a run's status."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from loscar_core.protocol.checkpoint import RunAccount
from loscar_core.protocol.messages import Heartbeat, Leave, LeaveReason, Validation, WorkerReport, WorkReport
from loscar_core.server.accounting import MAX_WARNINGS, Accountant
from loscar_core.server.status_builder import build_status
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchReport
from loscar_proto.convert.fields import CONVERTER
from tests.harness.protocol.scripted_server import ScriptedServer


def record(accountant: Accountant, name: str, batches: int, pace_s: float, at_s: float = 0.0, process: int = 0) -> None:
    """Record a worker that needs `pace_s` for each of its batches of 8 samples."""
    work = WorkReport(batches, 8.0 * batches, batches * pace_s)
    accountant.record(name, bytes([process]), WorkerReport(loss=pace_s, work=work), at_s)


def test_gain_compares_with_the_fastest_worker_and_is_divided_among_the_others() -> None:
    accountant = Accountant()
    record(accountant, "fast", 100, 1.0)
    assert accountant.estimate_gain(110.0, None, is_final=True).alone_s is None, "one worker has no gain"
    record(accountant, "half", 50, 2.0)
    record(accountant, "slow", 2, 50.0)
    shares, fastest, alone_s, alone_range_s = accountant.estimate_gain(100.0, None, is_final=True)
    assert (fastest, alone_s, alone_range_s) == ("fast", 152.0, (152.0, 152.0))
    assert shares == {
        "fast": (100 / 152, 1, None, None, None),
        "half": (50 / 152, 0.5, 50.0, True, 304.0),
        "slow": (2 / 152, 0.02, 2.0, False, 7600.0),
    }
    assert accountant.estimate_gain(160.0, None, is_final=True).shares["half"].helps is False, "the run is slower"


def test_new_worker_is_not_judged_at_once() -> None:
    accountant = Accountant()
    record(accountant, "old", 1000, 1.0)
    record(accountant, "new", 5, 1.0, at_s=995.0)
    assert accountant.estimate_gain(1000.0, None, is_final=False).shares["new"].helps is None


@pytest.mark.parametrize(("fast_batches", "helps"), [(6, False), (8, None)])
def test_worker_is_judged_only_by_the_time_in_which_the_fastest_trained_too(fast_batches: int, helps: object) -> None:
    accountant = Accountant()
    for interval in range(1, 21):
        if interval <= 10:
            record(accountant, "fast", fast_batches * interval, 1.0, at_s=8.0 * interval)
        record(accountant, "slow", 2 * interval, 4.0, at_s=8.0 * interval)
    for is_final in (False, True):
        assert accountant.estimate_gain(160.0, None, is_final=is_final).shares["slow"].helps is helps


def test_work_of_restarted_workers_and_servers_counts_once() -> None:
    accountant = Accountant()
    record(accountant, "a", 30, 1.0)
    record(accountant, "a", 5, 1.0, process=1)
    record(accountant, "gone", 20, 2.0)
    accountant.add_warning("a warning")
    resumed = Accountant(CONVERTER.from_pb(RunAccount, CONVERTER.to_pb(accountant.export_state())))
    record(resumed, "a", 50, 1.0, process=1)
    assert resumed.estimate_gain(90.0, None, is_final=True) == (
        {"a": (0.8, 1, None, None, None), "gone": (0.2, 0.5, 10, True, 200)},
        "a",
        100,
        (100, 100),
    )
    assert resumed.account.warnings == ("a warning",)


def test_loss_is_weighted_by_batches_and_leaves_out_absent_workers() -> None:
    accountant = Accountant()
    record(accountant, "a", 30, 1.0)
    record(accountant, "b", 10, 3.0)
    assert accountant.loss == 1.5
    record(accountant, "a", 90, 0.5, at_s=60.0)
    assert accountant.loss == 0.5
    record(accountant, "a", 91, math.nan, at_s=61.0)
    assert accountant.loss is None


def test_validation_loss_of_a_worker_that_skips_forward_is_ignored() -> None:
    accountant = Accountant()
    seen = []
    for validation in Validation(2.0, 50), Validation(9.0, 10), Validation(1.0, 50, is_final=True):
        accountant.record("w", b"", WorkerReport(work=WorkReport(validation=validation)), 0.0)
        seen.append(accountant.account.validation.loss)
    assert seen == [2.0, 2.0, 1.0]


def test_warnings_are_bounded_and_not_repeated() -> None:
    server = ScriptedServer()
    for number in (*range(99), 98):
        server.machine.warn(str(number))
    assert build_status(server.machine, 0.0).warnings == tuple(map(str, range(99 - MAX_WARNINGS, 99)))


def report_step(server: ScriptedServer, peer: int, step: int, own_steps: int) -> None:
    ticks = step * TICKS_PER_STEP
    done = ((0, ticks),)
    loop = MicroBatchReport(1, total_steps=1000, position=ticks, empty=done, compute_s=1.0, num_timed=1, is_early=True)
    work = WorkReport(own_steps, own_steps, own_steps)
    report = WorkerReport(own_steps, elapsed_s=server.machine.handler.elapsed_s(server.now), work=work)
    server.send(peer, Heartbeat(0, 0, report, micro_batches=loop))


def test_range_of_a_short_runs_speedup_allows_for_a_join_that_takes_no_time() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1e4}).start(1, 2)
    for second in range(1, 4):
        server.tick(server.now + 1)
        report_step(server, 1, 2 * second, second)
        report_step(server, 2, 2 * second, second)
    status = build_status(server.machine, server.now)
    assert status.min_speedup is not None
    assert status.min_speedup < 1.7
    assert status.max_speedup == pytest.approx(2)


def test_time_left_follows_the_recent_speed_and_the_scripts_own_total() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1e4}, config={"steps": 50}).start(1, 2)
    for second in range(1, 101):  # The script takes more steps than --steps says.
        server.tick(server.now + 1)
        report_step(server, 1, 2 * second, second)
        report_step(server, 2, 2 * second, second)
    status = build_status(server.machine, server.now)
    assert (status.step, status.total_steps, status.progress) == (200, 1000, 0.2)
    assert (status.eta_s, status.alone_eta_s, status.speedup) == pytest.approx((400, 800, 2), rel=0.02)
    server.send(2, Leave(LeaveReason.LEFT))
    for second in range(1, 11):
        server.tick(server.now + 1)
        report_step(server, 1, 200 + second, 100 + second)
    status = build_status(server.machine, server.now)
    assert status.eta_s == pytest.approx(790)
    assert status.members[0].batches_per_second == pytest.approx(1)
    assert [share.alone_s for share in status.shares] == [None, pytest.approx(status.alone_s)]


def test_first_time_left_after_an_outage_counts_the_training_without_a_server() -> None:
    server = ScriptedServer(limits={"round_timeout_s": 1e4}, config={"steps": 50}).start(1)
    server.tick(server.now + 5)
    server.send(1, Heartbeat(0, 0, WorkerReport(elapsed_s=25.0)))
    report_step(server, 1, 100, 100)
    assert build_status(server.machine, server.now).eta_s == pytest.approx(9 * 25)


def test_time_without_a_server_counts_against_the_gain() -> None:
    server = ScriptedServer().start(1)
    server.tick(server.now + 5)
    server.send(1, Heartbeat(0, 0, WorkerReport(elapsed_s=server.machine.handler.elapsed_s(server.now) + 30)))
    status = build_status(server.machine, server.now)
    assert status.duration_s == pytest.approx(status.elapsed_s + 30)


def test_invalid_amount_of_work_counts_as_unknown() -> None:
    for amount in (math.nan, math.inf, -1.0, 1e-300):
        message = CONVERTER.to_pb(replace(WorkReport(), amount=amount))
        assert CONVERTER.from_pb(WorkReport, message).amount == 0


def test_pause_of_a_split_run_counts_only_as_long_as_workers_can_train() -> None:
    report = WorkerReport(elapsed_s=600.0, work=WorkReport(batches=1))
    for splits_work, outage_s in ((True, 30.0), (False, 500.0)):
        accountant = Accountant(splits_work=splits_work)
        accountant.record("w", b"", report, 100.0)
        assert accountant.account.outage_s == outage_s
