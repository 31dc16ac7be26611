"""Tests of which steps of a loop take the fast path, and which are audited."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest
import torch

from loscar._attach.loops.call_record import MAX_RECORDED_CALLS, NUM_VERIFIED_STEPS, CallRecord
from loscar_core.split_work.micro_batches import AUDIT_INTERVAL_STEPS

FORWARD, BACKWARD, STEP = ((("train.py", line),) for line in (1, 2, 3))


class RecordedLoop:
    """A loop whose worker computes the steps for which `is_own` is true."""

    def __init__(self, is_own: Callable[[int], bool] = lambda _: True) -> None:
        self.call_record = CallRecord()
        self.optimizer = torch.optim.SGD([torch.zeros(1)])
        self.audits: list[int] = []
        self.step = 0
        self._is_own = is_own

    def take_step(self, backward: tuple[tuple[str, int], ...] = BACKWARD) -> list[bool]:
        """Return whether the backward call and the optimizer's step were on the fast path."""
        self.call_record.follow_call(FORWARD)
        self.call_record.begin_step(self.step, self._is_own)
        paths = [self.call_record.follow_call(backward), self.call_record.follow_call(STEP, self.optimizer)]
        if self._is_own(self.step):
            self.call_record.count_computed_step()
        if self.call_record.is_audited:
            self.audits.append(self.step)
        self.step += 1
        return paths

    def run_until(self, step: int) -> None:
        while self.step < step:
            self.take_step()


def test_lone_worker_audits_its_first_steps_and_then_the_common_ones() -> None:
    loop = RecordedLoop()
    loop.run_until(100)
    assert loop.audits == [*range(NUM_VERIFIED_STEPS + 1), 32, 64, 96]


def test_worker_that_owns_no_common_audit_still_audits_its_computed_steps() -> None:
    loop = RecordedLoop(lambda step: step % 2 == 1)
    loop.run_until(1000)
    assert set(range(0, 1000, AUDIT_INTERVAL_STEPS)) <= set(loop.audits)
    own_audits = [step for step in loop.audits if step % 2 and step > 100]
    assert own_audits == list(range(own_audits[0], 1000, 2 * AUDIT_INTERVAL_STEPS))


def test_worker_that_only_skips_takes_the_fast_path() -> None:
    loop = RecordedLoop(lambda _: False)
    loop.run_until(10)
    assert loop.take_step() == [True, True]


def test_call_from_a_new_line_leaves_the_fast_path_before_it_runs_and_starts_audits() -> None:
    loop = RecordedLoop()
    loop.run_until(40)
    assert loop.take_step() == [True, True]
    assert loop.take_step(backward=(("train.py", 9),)) == [False, False]
    loop.run_until(60)
    assert loop.audits[-NUM_VERIFIED_STEPS:] == list(range(42, 42 + NUM_VERIFIED_STEPS))
    assert loop.take_step(backward=(("train.py", 9),)) == [True, True]


def test_step_whose_closure_begins_it_after_a_new_call_is_audited_even_if_it_is_skipped() -> None:
    loop = RecordedLoop(lambda _: False)
    loop.run_until(40)
    loop.call_record.follow_step(loop.optimizer)
    loop.call_record.begin_step(40, lambda _: False)
    assert loop.call_record.is_audited


def test_known_calls_in_a_new_order_leave_the_fast_path() -> None:
    loop = RecordedLoop()
    loop.run_until(40)
    assert loop.take_step(backward=FORWARD) == [False, False]


def test_new_optimizer_leaves_the_fast_path_even_at_the_address_of_the_old_one() -> None:
    loop = RecordedLoop()
    loop.run_until(40)
    del loop.optimizer
    loop.optimizer = torch.optim.SGD([torch.zeros(1)])
    assert loop.take_step() == [True, False]


def test_loop_that_never_repeats_its_calls_is_told_once_and_has_a_bounded_record(
    caplog: pytest.LogCaptureFixture,
) -> None:
    loop = RecordedLoop()
    with caplog.at_level(logging.INFO, "loscar.worker"):
        for line in range(MAX_RECORDED_CALLS):
            loop.take_step(backward=(("train.py", 10 + line),))
    [message] = caplog.messages
    assert "keeps changing the order or the origin of its calls, as at train.py:" in message
    assert len(loop.call_record._pairs) <= MAX_RECORDED_CALLS
