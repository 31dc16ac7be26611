"""Each part of the training rule that serves a rare case has a test elsewhere that fails without that part."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import patch

import pytest
import torch

from benchmarks.learning.ablation import without
from loscar_core.server.aggregation import outer_step, rare_rows, step_tracker, weighting
from loscar_core.server.aggregation.step_tracker import WorkerStepTracker
from tests.protocol import test_heterogeneous_fleets as fleets
from tests.protocol import test_late_updates as outages
from tests.protocol import test_rare_and_unchanged_weights as rows
from tests.unit.core import test_training_policy as policy
from tests.unit.core.server import test_outer_step as outer
from tests.unit.core.server import test_weighting as weights
from tests.unit.worker import test_step_scaling as scaling

slow_worker = partial(fleets.test_no_fleet_ends_more_than_one_percent_above_its_fastest_machine, "three slow", "adam")
small_batches = partial(fleets.test_different_batch_sizes_learn_as_well_as_the_better_machine, "sgd", 0.1)
outage = outages.test_training_during_an_outage_is_kept_if_the_other_worker_is_far_slower
late_update = partial(weights.test_late_progress_is_not_applied_on_top_of_the_progress_of_the_others, 5)
own_rows = rows.test_rows_of_a_slow_worker_learn_as_if_it_trained_them_alone
one_worker = outer.test_whitening_does_not_slow_the_steady_progress_of_one_worker
low_rank = partial(outer.test_update_of_low_rank_is_kept_and_gets_no_new_directions, 2)
persisting_updates = outer.test_server_moves_at_least_by_the_sum_of_updates_that_persist
stable_sgd = partial(scaling.test_sgd_that_is_stable_alone_stays_stable, lr=1.9, momentum=0.0, stride=4)
gradient_spike = scaling.test_gradient_spike_lowers_the_scaled_rate_only_of_sgd_and_only_briefly
steady_update = partial(policy.test_steady_update_moves_the_model_as_far_as_on_one_machine, "range", stride=2)
shared_steps = policy.test_outer_momentum_does_not_amplify_the_noise_of_workers_that_share_each_step


def false_count() -> None:
    assert weights.Workers(3).play((100, 1.0), (100, 1.0), (2**63, -0.3)) > -0.5


RULES: dict[str, tuple[Callable[[], None], AbstractContextManager[object]]] = {
    "speeds": (slow_worker, patch.object(WorkerStepTracker, "recent_steps", lambda *_: None)),
    "batch sizes": (small_batches, patch.object(WorkerStepTracker, "step_size", lambda *_: 1.0)),
    "late updates": (late_update, patch.object(WorkerStepTracker, "stale_update_discount", lambda *_: 1.0)),
    "reserved weight": (late_update, patch.object(step_tracker, "RESERVED_SWEEPS", 0.0)),
    "lowest speed": (false_count, patch.object(weighting, "MIN_RELATIVE_WORKER_SPEED", 0.0)),
    "rare rows": (partial(own_rows, "default"), patch.object(rare_rows, "MAX_UNTRAINED_RATIO", -1.0)),
    "decaying rows": (
        partial(own_rows, "weight decay and weights by speed"),
        patch.object(rare_rows, "MIN_DECAYING_ROW", 10**9),
    ),
    "fade-in": (outage, patch.object(weighting, "SHORT_UPDATE_STEPS", 10**9)),
    "momentum": (persisting_updates, patch.object(weighting, "MAX_FLEET_GAIN", 1)),
    "momentum of one worker": (one_worker, patch.object(weighting, "MIN_MOMENTUM_GAIN", 1.0)),
    "noise gain": (low_rank, patch.object(outer_step, "MAX_NOISE_GAIN", 1e9)),
    "oscillation": (stable_sgd, without("oscillation")),
    "spike": (partial(gradient_spike, torch.optim.SGD, 2**0.5, 1.0), without("spike")),
    "steady updates": (steady_update, without("steady")),
    "noise threshold": (shared_steps, without("floor")),
}
"""The test of each rule, and a context that disables the rule."""


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_case_fails_without_its_rule(rule: str) -> None:
    case, disabled = RULES[rule]
    case()  # This also caches the case's reference losses while the rule still applies.
    with disabled, pytest.raises(AssertionError):
        case()
