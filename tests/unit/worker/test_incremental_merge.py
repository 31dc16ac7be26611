"""Tests of merges that are spread over several step boundaries. All values are integers, so sums are exact."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from itertools import count

import numpy as np
import pytest
import torch
from torch import nn

from loscar._sync.model_sync import MIN_MERGE_TIME_BUDGET_S
from loscar._torch.flat_model import FlatModel
from loscar.round_record import RoundRecord
from loscar.simulation import SimulatedSync
from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.encoded_vector import EncodedChunk, EncodedVector
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import AggregateUpdate, CatchUpUpdate, CorrectionUpdate, ModelUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.session_engine import merge_pending

SIZE = 200
BLOCK_SIZE, BLOCKS_PER_SLICE = 8, 4
"""Number of coordinates in a block, and the maximum number of blocks in a time slice."""


def ticking_clock() -> Callable[[], float]:
    """Return a clock that advances by a fraction of a time slice whenever it is read."""
    ticks = count()
    return lambda: next(ticks) * MIN_MERGE_TIME_BUDGET_S / BLOCKS_PER_SLICE


class Worker(SimulatedSync):
    """A worker that only receives updates. Its model starts as zeros in two dtypes.

    Attributes:
        records: Records of the merged rounds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.model = nn.ParameterList(torch.zeros(SIZE // 2, dtype=dtype) for dtype in (torch.float32, torch.float64))
        self.records: list[RoundRecord] = []
        view = FlatModel(self.model, sizes=TransferSizes(merge_block_size=BLOCK_SIZE))
        engine = WorkerStateMachine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
        super().__init__(view, engine, lambda _: None, clock=clock, on_round=self.records.append)

    def current_values(self) -> Floats:
        """Return the current parameters without completing a merge that is in progress."""
        return self.flat_model.read_parameters()

    def train(self, step: Floats) -> None:
        with torch.no_grad():
            for parameter, change in zip(self.model, torch.from_numpy(step).split(SIZE // 2), strict=True):
                parameter += change


def make_aggregate(round_: int, size: int, rng: np.random.Generator) -> AggregateUpdate:
    plan = RoundPlan(round_, RoundKind.TRAIN, SelectionKind.RANDOM, size, WireDtype.FLOAT32)
    replica, new, sent = rng.integers(-50, 50, (3, size)).astype(np.float32)
    indices = np.sort(rng.choice(SIZE, size, replace=False))
    aggregate, encoded_sent = (
        EncodedVector(WireDtype.FLOAT32, size, [EncodedChunk(0, size, values.tobytes())])
        for values in (new - replica, sent)
    )
    return AggregateUpdate(
        plan, indices, replica, new, aggregate, encoded_sent, None, contributed=False, fully_included=False
    )


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(25))
def test_incremental_merge_gives_the_same_model_as_merging_at_once(seed: int) -> None:
    """Updates of every kind arrive at random times."""
    rng = np.random.default_rng(seed)
    at_once, sliced = Worker(lambda: 0.0), Worker(ticking_clock())
    partial_merges, round_ = 0, 0
    for _ in range(80):
        while rng.random() < 0.2:
            round_ += 1
            values, more = rng.integers(-50, 50, (2, SIZE)).astype(np.float32)
            updates: list[ModelUpdate] = [make_aggregate(round_, int(rng.integers(1, SIZE)), rng)] * 5
            updates += [CatchUpUpdate(slice(0, values.size), values, more, None, long_absence=False)]
            updates += [CorrectionUpdate(slice(0, values.size), values)]
            update = updates[rng.integers(len(updates))]
            for worker in (at_once, sliced):
                worker.communicator.deliver_to_training_thread([deepcopy(update)])
        for worker in (at_once, sliced):
            assert worker.advance_until_trainable()
        partial_merges += not np.array_equal(at_once.current_values(), sliced.current_values())
        step = rng.integers(-9, 9, SIZE).astype(np.float32)
        for worker in (at_once, sliced):
            worker.train(step)
    assert partial_merges > 5
    for worker in (at_once, sliced):
        merge_pending(worker.primary)
    assert sliced.flat_model.read_values().tobytes() == at_once.flat_model.read_values().tobytes()
    assert [record.round for record in sliced.records] == [record.round for record in at_once.records]


def test_slices_are_small_and_the_round_counts_after_the_last_one() -> None:
    worker, update = Worker(ticking_clock()), make_aggregate(1, SIZE, np.random.default_rng(0))
    assert update.sent is not None
    update.new_replica[:] = update.replica + update.sent.decode() + 1  # Each coordinate changes by 1.
    worker.communicator.deliver_to_training_thread([update])
    merged = []
    while worker.primary.round == 0:
        assert not worker.records
        assert worker.advance_until_trainable()
        merged.append(int(worker.current_values().sum()) - sum(merged))
    assert sum(merged) == SIZE
    assert min(merged) > 0
    assert max(merged) <= BLOCKS_PER_SLICE * BLOCK_SIZE
    assert [record.round for record in worker.records] == [1]


def test_merges_keep_up_with_rounds_that_follow_quickly() -> None:
    worker, rng = Worker(ticking_clock()), np.random.default_rng(0)
    for round_ in range(1, 300):
        worker.communicator.deliver_to_training_thread([make_aggregate(round_, SIZE, rng)])
        worker.advance_until_trainable()
        assert len(worker.mailbox.updates) < 20
