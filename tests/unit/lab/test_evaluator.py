"""Tests of which rounds the evaluator of `loscar run` tests, and of what it records."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from loscar._torch.flat_model import FlatModel
from loscar.tasks import Task, load_task
from loscar_core.protocol.term_history import Position
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_lab.demo import evaluator
from loscar_proto.rpc.admin_client import AdminClient, FetchedModel


class ScriptedClient:
    """Reports the next of `rounds` at each status call. The global model is the task's model with the round as seed."""

    def __init__(self, task: Task, rounds: list[int]) -> None:
        self._task = task
        self._rounds = iter(rounds)
        self._round = 0

    async def status(self) -> RunStatus:
        round_ = next(self._rounds, None)
        if round_ is None:
            return RunStatus(phase="finished", round=1000)
        self._round = round_
        return RunStatus(phase="running", round=round_, elapsed_s=round_ / 2, members=(MemberStatus(steps=3 * round_),))

    async def fetch_model(self) -> FetchedModel:
        model = FlatModel(self._task.make_model(self._round))
        return FetchedModel(model.layout, Position(1, self._round), model.read_parameters(), model.read_buffers())


def test_evaluator_tests_the_global_model_when_due_and_skips_missed_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluator, "POLL_INTERVAL_S", 0.0)
    task = load_task("digits")
    client = cast(AdminClient, ScriptedClient(task, [0, 4, 5, 5, 9, 23, 24, 25]))

    async def collect() -> list[dict[str, Any]]:
        return [record async for record in evaluator.evaluate_global_model(client, task, eval_every=5)]

    records = asyncio.run(collect())
    assert [(r["round"], r["elapsed_s"]) for r in records] == [(5, 2.5), (23, 11.5), (25, 12.5)]
    assert [r["steps"] for r in records] == [[15], [69], [75]]
    assert [r["loss"] for r in records] == [task.evaluate(task.make_model(seed)).loss for seed in (5, 23, 25)]
