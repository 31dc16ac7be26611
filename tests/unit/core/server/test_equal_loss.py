"""Tests of the estimated speedup to an equal loss, from the workers' messages to the summary."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_cli.monitor.status_text import format_headline, format_summary
from loscar_core.protocol.config import OuterStepMode
from loscar_core.protocol.messages import Heartbeat, WorkerReport, WorkReport
from loscar_core.server.equal_loss import Averaging, Limit, UpdateLog
from loscar_core.server.status_builder import build_status
from loscar_core.split_work.micro_batches import TICKS_PER_STEP, MicroBatchReport
from tests.harness.protocol.scripted_server import ScriptedServer

OWN_STEPS = 4096


def train(steps_per_average: int, *, step_s: float = 1.0, core_wait: float = 0.0, **config: object) -> ScriptedServer:
    """Let two workers take turns. A step takes one second alone, and `step_s` in the run."""
    config |= {"steps": 2 * OWN_STEPS}
    server = ScriptedServer(limits={"round_timeout_s": 1e6}, config=config).start(1, 2)
    for steps in range(steps_per_average, OWN_STEPS + 1, steps_per_average):
        server.tick(server.now + steps_per_average * step_s)
        ticks = 2 * steps * TICKS_PER_STEP
        loop = MicroBatchReport(1, position=ticks, empty=((0, ticks),), compute_s=1.0, num_timed=1, is_early=True)
        work = WorkReport(steps, steps, steps, alone_error_s=core_wait * steps)
        report = WorkerReport(steps, elapsed_s=server.machine.handler.elapsed_s(server.now), work=work)
        update = server.contribution(total_steps=steps, update_steps=steps_per_average)
        for peer in 1, 2:
            server.send(peer, Heartbeat(0, 0, report, micro_batches=replace(loop, total_steps=4 * OWN_STEPS)))
            server.send(peer, update)
    return server


def summarize(server: ScriptedServer, busy_fraction: float = 0.0) -> str:
    return format_summary(build_status(server.machine, server.now, busy_s=busy_fraction * server.now))


def test_frequent_averages_keep_nearly_all_of_the_throughput_and_name_no_limit() -> None:
    server = train(steps_per_average=16)
    status = build_status(server.machine, server.now)
    assert (status.steps_per_average, status.limited_by) == (16, "")
    assert status.equal_loss_speedup == pytest.approx(1.95, abs=0.05)
    assert format_headline(status)["to an equal loss"] == f"{status.equal_loss_speedup:.1f}×"
    assert f"Estimated speedup to an equal loss: {status.equal_loss_speedup:.1f}×." in summarize(server)
    assert "limits it" not in summarize(server)


@pytest.mark.parametrize(("busy_fraction", "cause"), [(0.1, "A slow connection"), (0.9, "The server's CPU")])
def test_rare_averages_are_blamed_on_the_link_unless_the_server_is_busy(busy_fraction: float, cause: str) -> None:
    server = train(steps_per_average=1024)
    status = build_status(server.machine, server.now)
    assert status.speedup == pytest.approx(2, abs=0.01)
    assert status.equal_loss_speedup is not None
    assert 1 < status.equal_loss_speedup < 1.7
    assert f"{cause} limits it: each weight is averaged only every 1,024 steps." in summarize(server, busy_fraction)


def test_time_between_the_passes_is_blamed_on_the_script_even_if_the_server_is_busy() -> None:
    summary = summarize(train(steps_per_average=16, step_s=1.5), busy_fraction=0.9)
    assert "Estimated speedup to an equal loss: 1.3×." in summary
    assert "The script limits it: the workers share only its training passes" in summary


def test_many_workers_with_frequent_averages_are_limited_by_the_script() -> None:
    averaging = Averaging(largest_share=1 / 8, steps_per_average=2)
    assert averaging.find_limit(throughput=8, num_steps=1000, is_server_busy=True) is Limit.SCRIPT


def test_narrow_range_of_the_throughput_still_gives_one_number_and_a_wide_one_only_a_bound() -> None:
    narrow, wide = (train(steps_per_average=16, core_wait=fraction) for fraction in (0.1, 0.8))
    assert "Estimated speedup to an equal loss: 1.8×." in summarize(narrow)
    assert "Estimated speedup to an equal loss: at most 1.9×." in summarize(wide)
    assert build_status(wide.machine, wide.now).equal_loss_speedup is None


def test_run_with_another_training_rule_gets_no_estimate() -> None:
    server = train(steps_per_average=256, outer_step=OuterStepMode.OFF)
    assert build_status(server.machine, server.now).useful_fraction is None
    assert "Estimated speedup" not in summarize(server)


def test_updates_count_by_the_training_that_they_hold() -> None:
    log = UpdateLog()
    log.record(0, 1.0, now=0.0, is_top_k=True)
    assert (log.steps_per_average, log.top_k_fraction) == (None, 0.0)
    for index in range(30):  # A fast worker has 300 steps in short updates, and a slow one 100 in a single sweep.
        log.record(10, 1.0, now=index, is_top_k=False)
    for _ in range(4):
        log.record(100, 0.25, now=30.0, is_top_k=True)
    assert (log.steps_per_average, log.top_k_fraction, log.duration_s) == (32.5, 0.25, 30.0)


def test_each_obstacle_lowers_the_useful_fraction_but_never_below_the_largest_share() -> None:
    best = Averaging(largest_share=0.5, steps_per_average=8)
    worse = best._replace(largest_share=0.25), best._replace(steps_per_average=1e9), best._replace(top_k_fraction=1.0)
    for averaging in worse:
        assert averaging.largest_share < averaging.estimate_useful_fraction() < best.estimate_useful_fraction()
