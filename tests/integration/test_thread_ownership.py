"""Tests that the training thread never uses the protocol engine, which belongs to the I/O thread."""

from __future__ import annotations

import sys
import threading
from typing import Any

import pytest
import torch
from torch import nn

import loscar
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.processes.commands import Processes


def engine_classes() -> set[type]:
    """Return the classes of the engine and of all its components."""
    layout = Layout((TensorSpec("weight", (1,), "float32"),))
    engine = WorkerStateMachine("w", bytes(16), layout, torch.zeros(1).numpy(), torch.zeros(0).numpy())
    classes = {type(value) for value in (engine, *vars(engine).values())}
    return {cls for cls in classes if cls.__module__.startswith("loscar_core.worker.")}


def record_uses_by_this_thread(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return a set that receives every attribute of an engine or its components that this thread reads or writes."""
    uses: set[str] = set()
    thread_id = threading.get_ident()

    def watch(access: Any) -> Any:
        def watched(self: object, name: str, *value: object) -> Any:
            if threading.get_ident() == thread_id:
                uses.add(f"{sys._getframe(1).f_code.co_name} uses {type(self).__name__}.{name}")
            return access(self, name, *value)

        return watched

    for cls in engine_classes():
        for method in ("__getattribute__", "__setattr__"):
            monkeypatch.setattr(cls, method, watch(getattr(cls, method)))
    return uses


@pytest.mark.parametrize("schedule", [[], ["--local-steps", "1"]], ids=["prefetched", "fixed"])
def test_training_thread_does_not_use_the_engine(
    schedule: list[str], processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker joins, leaves, joins again, trains and finishes with two shards."""
    options = ["--min-workers", "1", "--selection", "range", "--density", "0.25", "--run-name", "run", *schedule]
    address = ";".join(processes.server(*options, "--shard", f"{index}/2").address for index in range(2))
    uses = record_uses_by_this_thread(monkeypatch)
    model = nn.Linear(20, 20)

    def train(session: loscar.Session) -> None:
        last_round = session.round + 4
        while session.round < last_round:
            with torch.no_grad():
                model.weight += 0.01
            session.step(torch.ones(()))

    session = loscar.join(address, model, name="w")
    train(session)
    session.close()
    with loscar.join(address, model, name="w") as session:
        train(session)
        with session.global_model():
            session.stop_run()
    assert session.finished
    assert uses == set()
