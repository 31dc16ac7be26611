"""Tests of a worker's four times and its timeline, as its heartbeats report them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from loscar._sync.activity_log import MAX_CLOCK_SAMPLES, MAX_SPANS_PER_PERIOD
from loscar._sync.splitting.pass_timing import PassTimer
from loscar._sync.training_stats import TrainingStats
from loscar_core.protocol.timeline import MAX_TIMELINE_BYTES, Activity, decode_spans, encode_span

COMPUTING, SKIPPING, SYNCHRONIZING, WAITING, IN_FLIGHT = Activity


class Loop:
    """A training loop whose clock reads 100 at the start of the run, and which the test advances."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.stats = TrainingStats(lambda: self.now_s)
        self.log = self.stats.activity
        self.log.observe_run_time(0.0)
        self.log.start()

    def take_steps(self, count: int, step_s: float) -> None:
        for _ in range(count):
            self.now_s += step_s
            self.log.end_span()

    def pop_spans(self) -> list[tuple[int, float, float]]:
        return decode_spans(self.log.pop_timeline())


def test_every_moment_of_training_counts_for_one_activity() -> None:
    loop = Loop()
    loop.now_s += 1
    loop.stats.on_pass(0, 2, is_own=False)
    loop.now_s += 2
    with loop.stats.count_overhead():
        loop.now_s += 7
        loop.stats.record_wait(4)
    loop.now_s += 5
    loop.stats.end_training()
    loop.take_steps(1, 60)

    assert list(loop.log.totals_s.values()) == [1, 7, loop.stats.overhead_s, loop.stats.idle_s, 0]
    expected = [(COMPUTING, 0, 1), (SKIPPING, 1, 3), (SYNCHRONIZING, 3, 6), (WAITING, 6, 10), (SKIPPING, 10, 15)]
    assert loop.pop_spans() == expected
    assert loop.pop_spans() == []


def test_loading_and_evaluating_after_skipped_pass_count_as_computing() -> None:
    loop = Loop()
    model: Any = SimpleNamespace(storages=[])
    timer = PassTimer(model, loop.stats)
    timer.start(0, 1, is_own=False)
    loop.now_s += 0.75
    timer.record_loading(0.5)
    loop.now_s += 30
    timer.stop()
    loop.log.stop()
    assert (loop.log.totals_s[COMPUTING], loop.log.totals_s[SKIPPING]) == (30.5, 0.25)


def test_fast_loop_records_only_start_of_each_period_with_its_updates() -> None:
    loop = Loop()
    loop.take_steps(4000, 0.001)
    loop.log.add_span(IN_FLIGHT, 100.1, 102)
    loop.log.add_span(IN_FLIGHT, 102, 104)
    *steps, update = loop.pop_spans()
    assert (len(steps), update) == (MAX_SPANS_PER_PERIOD, (IN_FLIGHT, 0.1, 2))

    loop.take_steps(4000, 0.001)
    assert loop.pop_spans()[0][1] == pytest.approx(5, abs=0.002)
    assert loop.log.totals_s[COMPUTING] == pytest.approx(8)


def test_timeline_stays_bounded_in_outage_and_then_follows_server_clock() -> None:
    loop = Loop()
    loop.take_steps(1000, 1)
    assert len(loop.log.pop_timeline()) == MAX_TIMELINE_BYTES
    for run_time_s in range(1, 2 * MAX_CLOCK_SAMPLES):
        loop.take_steps(1, 1)
        loop.log.observe_run_time(run_time_s)
    assert loop.pop_spans()[-1] == (COMPUTING, run_time_s - 1, run_time_s)


def test_correction_of_clock_does_not_start_next_period_early() -> None:
    loop = Loop()
    for _ in range(MAX_CLOCK_SAMPLES):
        loop.take_steps(50, 0.01)
        loop.log.observe_run_time(loop.now_s - 100.05)
    loop.pop_spans()
    loop.take_steps(200, 0.01)
    assert loop.pop_spans()[0][2] >= 5


def test_span_outside_of_format_is_clipped() -> None:
    early, long = decode_spans(encode_span(WAITING, -2, -1) + encode_span(WAITING, 0, 1e12))
    assert early[2] == 0
    assert (long[0], round(long[2] - long[1])) == (WAITING, 1678)
