"""Tests of a loop's position, from which a data loader learns in advance which batches it may skip."""

from __future__ import annotations

from loscar._attach.loops.step_position import StepPosition


def test_future_passes_continue_in_later_steps() -> None:
    position = StepPosition(read_per_step=lambda: 3, step=7)
    position.count_pass(1.0)
    assert [position.locate(distance) for distance in (0, 1, 2, 6)] == [(7, 1), (7, 2), (8, 0), (9, 1)]


def test_trainer_that_ends_a_step_early_begins_the_next_one_with_its_first_pass() -> None:
    position = StepPosition(read_per_step=lambda: 3, read_step=lambda: 8, step=7, index=2)
    assert position.locate(0) == (8, 0)


def test_update_clears_the_pending_passes_but_not_the_totals() -> None:
    position = StepPosition(read_per_step=lambda: 3, num_early_passes=3)
    for weight in (1.0, 0.0, 1.5):
        position.count_pass(weight)
    assert (position.num_pending, position.num_pending_computed) == (3, 2)

    position.count_update()
    assert (position.num_pending, position.num_pending_computed) == (0, 0)
    assert (position.total_passes, position.num_skipped, position.num_reweighted) == (6, 1, 2)
