"""Tests that copies in advance resume after many steps without a round."""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from loscar._sync.prefetch import Prefetcher
from loscar._sync.thread_mailbox import LocalValues, PendingRound, StagedValues
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.state_machine import WorkerStateMachine


def test_worker_sends_values_again_after_an_outage() -> None:
    model = FlatModel(nn.Linear(7, 1))
    engine = WorkerStateMachine("w", b"w" * 16, model.layout, model.read_parameters(), model.read_buffers())
    engine.run.config = RunConfig()
    sent: list[LocalValues] = []
    timeouts: list[Callable[[], None]] = []
    prefetcher = Prefetcher(engine, model, sent.append, print, lambda _, callback: timeouts.append(callback), None)
    # Three rounds open in each step, then none for a while, and then one.
    for step, num_rounds in enumerate([3] * 8 + [0] * 100 + [1] * 20, start=1):
        for _ in range(num_rounds):
            plan = RoundPlan(len(timeouts) + 1, RoundKind.TRAIN, SelectionKind.RANGE, 2, WireDtype.FLOAT32)
            opened = engine._make_round(plan).request_capture(contributed=False, pause_s=0.0)
            prefetcher.on_round_open(PendingRound(opened, model.select(opened.indexer)))
        if copies := {plan: model.gather(selection) for plan, selection in prefetcher.prefetch_requests.items()}:
            counts = {"num_merged": 0, "overlap_steps": 0, "num_step_boundaries": 1, "samples_per_step": 0}
            staged = StagedValues(values=copies, buffers=model.copy_buffers(), steps=step, elapsed_s=step, **counts)
            prefetcher.on_staged_values(staged)
    assert [contribution.values is not None for contribution in sent[-8:]] == [True] * 8
