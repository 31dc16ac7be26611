"""Whether an update counts as late, from the step counts in the contributions."""

from __future__ import annotations

import pytest

from loscar_core.server.aggregation.step_tracker import WorkerStepTracker


@pytest.mark.parametrize("was_deferred", [True, False])
def test_update_is_not_late_if_its_trial_has_ended_during_a_long_step(was_deferred: bool) -> None:
    """Such a worker's last contribution in the trial is empty, so the next one still reports the missed steps."""
    tracker = WorkerStepTracker()
    for step in range(1, 43):
        tracker.on_round_opened(1.0, ["main", "other"], is_final=False)
        counts = {"total_steps": step, "is_straggler": False}
        tracker.on_contribution("main", b"main", update_steps=1, missed_steps=0, **counts)
        is_last = step == 42
        counts |= {"update_steps": step * is_last, "missed_steps": step, "was_deferred": was_deferred and not is_last}
        tracker.on_contribution("other", b"other", **counts)
    assert bool(tracker.late_updates) != was_deferred
