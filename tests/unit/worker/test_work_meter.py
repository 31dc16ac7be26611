"""Tests of a worker's estimate of the time that its script would need alone."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from types import SimpleNamespace

import pytest

from loscar._hooks import script_clock
from loscar._sync.work_meter import WorkMeter
from loscar_core.protocol.messages import WorkerReport
from loscar_core.server.accounting import Accountant

PASS_S, SKIP_S, UPDATE_S, LOADING_S, EVALUATION_S = 1.0, 0.1, 0.5, 0.05, 20.0
STEPS = 600
ALONE_S = STEPS * (2 * PASS_S + UPDATE_S + LOADING_S) + STEPS // 50 * EVALUATION_S


@pytest.mark.parametrize(
    ("is_own", "skips_whole_steps"),
    [
        pytest.param(lambda _: True, False, id="all passes"),
        pytest.param(lambda number: number % 2 == 0, False, id="first pass of each step"),
        pytest.param(lambda number: number % 5 == 0, False, id="slow worker"),
        pytest.param(lambda number: number > 1000, False, id="late worker"),
        pytest.param(lambda number: number % 6 < 2, True, id="loop that skips its optimizer"),
    ],
)
def test_time_alone_includes_evaluations_but_not_skipping(
    is_own: Callable[[int], bool], skips_whole_steps: bool
) -> None:
    now_s = 0.0
    meter = WorkMeter(lambda: now_s)
    for step in range(STEPS):
        owned = [is_own(2 * step + index) for index in range(2)]
        for own in owned:
            meter.on_pass(step, 2, is_own=own)
            now_s += PASS_S if own else SKIP_S
        if any(owned) or not skips_whole_steps:
            meter.on_update(applies=any(owned))
            now_s += UPDATE_S * any(owned) + LOADING_S
        now_s += EVALUATION_S * (step % 50 == 25)
    report = meter.make_report()
    assert report.batches == 2 * report.amount == sum(map(is_own, range(2 * STEPS)))
    assert report.alone_s / report.amount * STEPS == pytest.approx(ALONE_S, rel=0.005)


def test_run_without_split_work_measures_samples() -> None:
    now_s = 0.0
    meter = WorkMeter(lambda: now_s)
    for _ in range(10):
        now_s += 2.0
        meter.on_step(32)
    report = meter.make_report()
    assert (report.batches, report.amount, report.alone_s) == (10, 320, 20.0)


@pytest.mark.parametrize(
    ("slow_wait_s", "fast_wait_s", "is_known"), [(0.5, 0.01, True), (0, 0.1, False), (1.5, 0, False)]
)
def test_gain_is_a_range_if_waits_for_a_core_could_change_it(
    slow_wait_s: float, fast_wait_s: float, is_known: bool
) -> None:
    accountant = Accountant()
    for name, step_s, wait_s in (("fast", 1.0, fast_wait_s), ("slow", 2.0, slow_wait_s)):
        meter = WorkMeter(count(0, step_s).__next__, count(0, wait_s).__next__)
        for _ in range(20):
            meter.on_step(32)
        accountant.record(name, b"", WorkerReport(work=meter.make_report()), elapsed_s=40)
    gain = accountant.estimate_gain(40, None, is_final=True)
    assert gain.alone_s == (40 if is_known else None)
    assert gain.alone_range_s == (pytest.approx(40 * min(1 - fast_wait_s, 2 - slow_wait_s), rel=0.2), 40)


def test_script_clock_counts_only_the_scripts_work_within_a_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(script_clock, "time", SimpleNamespace(perf_counter=lambda: now_s))
    clock = script_clock.ScriptClock()
    with clock.paused:
        now_s += 1
        with clock.running:
            now_s += 2
        with clock.paused:
            now_s += 4
        now_s += 8
        assert clock.read() == 2
    now_s += 16
    assert clock.read() == 18
