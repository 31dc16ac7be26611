"""Simulated training in which only one worker trains some weights, and no worker trains others."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import Aggregation, OuterStepMode
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.accumulator import BucketSum
from loscar_core.server.rounds.straggler_aggregator import _AsyncAccumulator
from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.partition import BatchIterator
from tests.harness.protocol.fleets import LINK, SLOW_LINK, FaultyFleet, Imitation

NUM_ROWS = 384
STRAGGLING = f"{LINK};{LINK};{SLOW_LINK}"


class Lookup(Task):
    """Each row of an embedding learns a random target. A sample's label is the worker that holds it."""

    def __init__(self, width: int = 16, *, interleaved: bool = True, weight_decay: float = 0.0) -> None:
        rows = torch.arange(NUM_ROWS)
        self.owners = rows % 3 if interleaved else rows * 3 // NUM_ROWS
        self.targets = torch.randn(NUM_ROWS, width, generator=torch.Generator().manual_seed(7))
        self._weight_decay = weight_decay
        data = ArrayDataset(rows, self.owners)
        super().__init__("lookup", data, data, batch_size=32, lr=0.04)

    def build_model(self) -> nn.Module:
        return nn.Embedding(*self.targets.shape)

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=self.lr, weight_decay=self._weight_decay, fused=True)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        errors: Tensor = model(batch[0]) - self.targets[batch[0]]
        return errors.square().mean()


class OwnRows(FaultyFleet):
    """A run in which the last worker holds the third part of the rows, and the others hold the first two."""

    def _make_batches(self, index: int, incarnation: int) -> BatchIterator:
        owner = index + 3 - len(self._fleet.speeds)
        self._shared_data = False
        self._partitions[index] = np.flatnonzero(self._plan.task.labels() == owner)
        return super()._make_batches(index, incarnation)


def remaining_error(task: Lookup, speeds: list[float], **options: Any) -> float:
    """Train, and return the mean squared error of the last worker's rows. It is about 2 before training."""
    run = OwnRows(task, speeds, **options)
    model = run.run().global_model
    assert model is not None
    assert bool(run.logged("straggler")) == ("link" in options)
    errors = torch.from_numpy(model.parameters).view_as(task.targets) - task.targets
    return float(errors[task.owners == 2].square().mean())


BY_SPEED = {"config": {"aggregation": Aggregation.ADAPTIVE}}

RARE_ROW_CASES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "default": ({}, {}),
    "weight decay": ({"weight_decay": 0.01}, {}),
    "weight decay and weights by speed": ({"weight_decay": 0.01}, BY_SPEED),
    "int2": ({}, {"config": {"wire_dtype": WireDtype.INT2}}),
    "topk": ({}, {"config": {"selection": SelectionKind.TOPK}}),
    "weight decay and int2": ({"weight_decay": 0.01}, {"config": {"wire_dtype": WireDtype.INT2}}),
    "long rows": ({"width": 600, "weight_decay": 0.01}, {"config": {"wire_dtype": WireDtype.INT2}}),
    "expert": ({"interleaved": False, "weight_decay": 0.01}, {"config": {"wire_dtype": WireDtype.INT2}}),
    "biases": ({"width": 1}, {}),
    "equal weights": ({}, {"config": {"aggregation": Aggregation.EQUAL}}),
    "scattered selection": ({}, {"config": {"outer_step": OuterStepMode.OFF}}),
    "small batch": ({}, {"batch_sizes": (128, 128, 32)}),
    "straggler": ({}, {"link": STRAGGLING}),
    "straggler and weights by speed": ({}, {"link": STRAGGLING, **BY_SPEED}),
    "straggler and int2": ({}, {"link": STRAGGLING, "config": {"wire_dtype": WireDtype.INT2}}),
    "straggler with an expert": ({"interleaved": False, "weight_decay": 0.01}, {"link": STRAGGLING}),
}
MAX_RATIO_WITH_NOISE = {
    "weight decay and int2": 1.45,
    "long rows": 1.2,
    "straggler and int2": 1.45,
    "straggler": 1.25,
    "straggler and weights by speed": 1.15,
}
"""On interleaved rows, the quantization error can hide a slow worker.

It hides the straggler's last update, which is a sixth of its training. With the equal weights of different data, a
third of that update counts. With weights by speed, almost all of it does, because the others have stopped by then.
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "case", [name if name == "default" else pytest.param(name, marks=pytest.mark.slow) for name in RARE_ROW_CASES]
)
def test_rows_of_a_slow_worker_learn_as_if_it_trained_them_alone(case: str) -> None:
    task_options, options = RARE_ROW_CASES[case]
    task = Lookup(**task_options)
    alone = remaining_error(task, [1 / 3], config={"outer_step": OuterStepMode.OFF})
    together = remaining_error(task, [1, 1, 1 / 3], **options)
    assert together <= MAX_RATIO_WITH_NOISE.get(case, 1.1) * alone


@pytest.mark.slow
def test_rows_that_all_workers_train_are_not_rare_for_a_slow_straggler(monkeypatch: pytest.MonkeyPatch) -> None:
    rare_fractions = []
    aggregate = _AsyncAccumulator._aggregate

    def record(accumulator: _AsyncAccumulator, state: BucketSum, out: Any) -> None:
        rare_fractions.append(sum(np.diff(ranges)[::2].sum() for ranges in state.weights.rare_rows) / out.size)
        aggregate(accumulator, state, out)

    monkeypatch.setattr(_AsyncAccumulator, "_aggregate", record)
    config = {"wire_dtype": WireDtype.INT2}
    # With small batches, the straggler does little work, but its updates are as long as the others'.
    FaultyFleet(Imitation(), [1, 1, 1], link=STRAGGLING, batch_sizes=(128, 128, 8), config=config).run()
    assert np.mean(rare_fractions) < 0.05


class Pruned(Imitation):
    """The gradients of a random half of the first layer are masked, and half of those weights are zero."""

    is_trained = torch.rand(64, 32, generator=torch.Generator().manual_seed(0)) < 0.5

    def build_model(self) -> nn.Module:
        model = super().build_model()
        weight = next(model.parameters())
        weight.data = torch.where(self.is_trained, weight.data, torch.arange(32) % 2 / 8)
        weight.register_hook(lambda gradient: gradient * self.is_trained)
        return model


@pytest.mark.extended
@pytest.mark.parametrize(
    ("dtype", "link"),
    [
        (WireDtype.INT2, LINK),
        *(pytest.param(dtype, STRAGGLING, marks=pytest.mark.slow) for dtype in WireDtype),
    ],
)
def test_weights_that_no_worker_trains_stay_exact(dtype: WireDtype, link: str) -> None:
    task = Pruned()
    run = FaultyFleet(task, [1, 1, 0.5], link=link, config={"wire_dtype": dtype})
    assert run.loss() < 1.2  # It is 2.3 before training.
    initial = next(task.build_model().parameters())
    for model in (run.final_model, *(worker.session.flat_model.module for worker in run._workers)):
        assert torch.equal(next(model.parameters())[~task.is_trained], initial[~task.is_trained])
