"""Merges that are spread over several step boundaries. All values are whole numbers, so that sums are exact."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from itertools import count

import numpy as np
import pytest
import torch
from torch import nn

from loscar._sync.model_sync import MIN_TIME_SLICE_S
from loscar._sync.round_reporter import SessionHooks
from loscar._torch.flat_model import FlatModel
from loscar.round_record import RoundRecord
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.replica import Floats
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, CorrectionUpdate, ModelUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync

SIZE = 200
PASS, PASSES = 8, 4
"""Coordinates in a pass, and the most passes in a slice."""


def ticking() -> Callable[[], float]:
    """A clock on which each reading takes a share of a slice."""
    ticks = count()
    return lambda: next(ticks) * MIN_TIME_SLICE_S / PASSES


class Worker(SimulatedSync):
    """A worker with a model of zeros in two dtypes, which only gets updates.

    Attributes:
        records: of the rounds that it has merged.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.model = nn.ParameterList(torch.zeros(SIZE // 2, dtype=dtype) for dtype in (torch.float32, torch.float64))
        self.records: list[RoundRecord] = []
        view = FlatModel(self.model, sizes=Sizes(merge_block_size=PASS))
        engine = WorkerEngine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
        super().__init__(view, engine, lambda _: None, clock=clock, hooks=SessionHooks(self.records.append))

    def now(self) -> Floats:
        """The model as it is, without the rest of a merge."""
        return self.flat_model.read_parameters()

    def train(self, step: Floats) -> None:
        with torch.no_grad():
            for parameter, change in zip(self.model, torch.from_numpy(step).split(SIZE // 2), strict=True):
                parameter += change


def average(round_: int, size: int, rng: np.random.Generator) -> AggregateUpdate:
    plan = RoundPlan(round_, RoundKind.TRAIN, SelectionKind.RANDOM, size, WireDtype.FLOAT32)
    anchor, new, sent = rng.integers(-50, 50, (3, size)).astype(np.float32)
    indices = np.sort(rng.choice(SIZE, size, replace=False))
    return AggregateUpdate(plan, indices, anchor, new, sent, None, contributed=False, fully_included=False)


@pytest.mark.parametrize("seed", range(25))
def test_slices_give_the_same_model_as_a_whole_merge(seed: int) -> None:
    """With updates of every kind, at any time."""
    rng = np.random.default_rng(seed)
    whole, sliced = Worker(lambda: 0.0), Worker(ticking())
    parts, round_ = 0, 0
    for _ in range(80):
        while rng.random() < 0.2:
            round_ += 1
            values, more = rng.integers(-50, 50, (2, SIZE)).astype(np.float32)
            updates: list[ModelUpdate] = [average(round_, int(rng.integers(1, SIZE)), rng)] * 5
            updates += [CatchUpUpdate(None, values, more, None, long_absence=False)]
            updates += [CorrectionUpdate(None, values)]
            update = updates[rng.integers(len(updates))]
            for worker in (whole, sliced):
                worker.communicator.deliver([deepcopy(update)])
        for worker in (whole, sliced):
            assert worker.advance_until_trainable()
        parts += not np.array_equal(whole.now(), sliced.now())
        step = rng.integers(-9, 9, SIZE).astype(np.float32)
        for worker in (whole, sliced):
            worker.train(step)
    assert parts > 5
    for worker in (whole, sliced):
        worker.primary.merge_pending()
    assert sliced.copy_local_values().tobytes() == whole.copy_local_values().tobytes()
    assert [record.round for record in sliced.records] == [record.round for record in whole.records]


def test_a_slice_is_small_and_the_round_counts_when_all_is_merged() -> None:
    worker, update = Worker(ticking()), average(1, SIZE, np.random.default_rng(0))
    update.new_anchor[:] = update.anchor + update.sent + 1  # each coordinate changes by 1
    worker.communicator.deliver([update])
    merged = []
    while worker.round == 0:
        assert not worker.records
        assert worker.advance_until_trainable()
        merged.append(int(worker.now().sum()) - sum(merged))
    assert sum(merged) == SIZE
    assert min(merged) > 0
    assert max(merged) <= PASSES * PASS
    assert [record.round for record in worker.records] == [1]


def test_merges_keep_up_with_rounds_that_follow_quickly() -> None:
    worker, rng = Worker(ticking()), np.random.default_rng(0)
    for round_ in range(1, 300):
        worker.communicator.deliver([average(round_, SIZE, rng)])
        worker.advance_until_trainable()
        assert len(worker.mailbox.updates) < 20
