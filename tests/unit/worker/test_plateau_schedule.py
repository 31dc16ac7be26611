"""Tests how a worker follows the main worker's `ReduceLROnPlateau` across that worker's absence."""

from types import SimpleNamespace

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from loscar._attach.loops.plateau_schedule import PlateauSchedule
from loscar._hooks.patches import Patches
from loscar_core.split_work.rate_decisions import RateDecisions


def test_own_decision_lasts_only_until_the_main_worker_returns():
    parameters = [torch.nn.Parameter(torch.ones(1))]
    optimizer = torch.optim.SGD(parameters, 1.0)
    scheduler = ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    splitter = SimpleNamespace(
        is_active=True,
        is_main=False,
        is_behind=lambda _: False,
        tell=lambda _: None,
        rate_decisions=None,
        local_state=SimpleNamespace(restores_rates=set()),
    )
    schedule = PlateauSchedule(splitter, SimpleNamespace(steps_taken=10), parameters)
    with Patches() as patches:
        schedule.watch(patches, [scheduler])
        for _ in range(3):
            scheduler.step(1.0)
        assert optimizer.param_groups[0]["lr"] == 0.25

        splitter.rate_decisions = RateDecisions(10)
        schedule.on_pass()
        assert optimizer.param_groups[0]["lr"] == 1.0
