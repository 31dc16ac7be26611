"""Workers with slow uploads take turns if their downloads have room, and the server adds their updates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.learning._scripts import Recipe
from benchmarks.learning._simulation import LOCAL_LINK, ScriptSimulation, ScriptTask
from benchmarks.learning.rare_averages import divide_like_large_model
from loscar._sync.model_sync import UnsentProgressTracker
from loscar_cli.link_spec import LinkSpec
from loscar_core.compression.dtypes import WireDtype, block_norms
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.buckets import Turn
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.autotune import AutoTuner
from loscar_core.server.aggregation.trials import TurnTrials
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate
from loscar_core.server.coordination import link_verdict
from loscar_core.worker.current_round import WorkerRound
from loscar_core.worker.effects import AggregateUpdate
from loscar_lab.simulator.result import SimulationPlan
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message

pytestmark = pytest.mark.timeout(600)

HOME_LINE = "rtt=40ms,up=10mbit,down=50mbit"
SIZE, SCALED_SIZE, RATE = 24_576, 50_000_000, 1e-3
RUN_S, PASS_S = 200, 0.09


def make_slope(steps: int, accumulation: int) -> Recipe:
    """Return a script in which each step lowers each weight by `RATE`."""
    model = nn.Linear(SIZE, 1, bias=False)
    nn.init.zeros_(model.weight)

    def draw(_: str, count: int, __: torch.Generator) -> Any:
        return torch.ones(count, 1), torch.zeros(count)

    model.forward = lambda _: model.weight  # type: ignore[method-assign]
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    return Recipe(model, [optimizer], draw, steps, 1, lambda _: 1.0, lambda out, _: out.sum(), accumulation)


class Fleet(ScriptSimulation):
    """A run in which an upload takes over 110 passes. It counts each worker's numbers of turns, by time."""

    def __init__(self, *links: str, accumulation: int = 1, **options: Any) -> None:
        self.steps = round(len(links) * RUN_S / PASS_S / accumulation)
        task = ScriptTask(partial(make_slope, self.steps, accumulation), seed=0)
        config, specs = RunConfig(steps=self.steps, **options), tuple(map(LinkSpec.parse, links))
        self.turns: list[Counter[int]] = [Counter() for _ in links]
        self.server_turns: Counter[int] = Counter()
        # A large model's uploads and downloads overlap without turns too, which leaves less room for them.
        has_large_buckets = property(lambda _tuner: False, lambda _tuner, _value: None)
        with divide_like_large_model(SIZE), mock.patch.object(AutoTuner, "has_large_buckets", has_large_buckets):
            steps_s = (PASS_S,) * len(links)
            super().__init__(SimulationPlan(task, config, len(links), specs, steps_s, payload_scale=SCALED_SIZE / SIZE))
            self.result = self.run()

    def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        for effect in effects:
            if isinstance(effect, fx.RoundCommitted) and effect.plan.kind is RoundKind.TRAIN:
                tuner = self._server.handler.aggregator.planner.tuner
                self.server_turns[tuner.turns.count] += round(1000 * effect.duration_s)
                for worker, counts in zip(self._workers, self.turns, strict=True):
                    if record := worker.session.engine.contribution_log.record:
                        counts[record.messages[0].num_turns] += round(1000 * effect.duration_s)

    @property
    def usual_turns(self) -> list[int]:
        return [counts.most_common(1)[0][0] for counts in self.turns]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("links", "expected"),
    [
        pytest.param((LOCAL_LINK, HOME_LINE), [0, 4], marks=pytest.mark.ci),
        ((LOCAL_LINK, HOME_LINE, HOME_LINE), [0, 4, 4]),
        ((HOME_LINE, HOME_LINE), [4, 4]),
        ((LOCAL_LINK, "rtt=40ms,up=10mbit,down=22mbit"), [0, 2]),
        ((LOCAL_LINK, "rtt=40ms,rate=10mbit"), [0, 0]),
    ],
)
def test_slow_uploads_take_as_many_turns_as_the_downloads_allow(links: tuple[str, ...], expected: list[int]) -> None:
    with mock.patch.object(link_verdict, "must_wait", return_value=False):  # All machines start together.
        fleet = Fleet(*links)
    assert fleet.usual_turns == expected
    assert all(np.array_equal(vector, fleet.result.vectors[0]) for vector in fleet.result.vectors)
    passes = [script.num_passes for script in fleet.scripts]
    # Remote workers lose a few percent at the start and in failed trials, and an eighth if assignments wait for data.
    assert min(passes) > 0.9 * max(passes), "assignments pass the data on a busy link"
    assert fleet.result.vectors[0] / (-RATE * fleet.steps) == pytest.approx(1, abs=0.25), "no progress is lost"


@pytest.mark.slow
def test_turns_end_if_a_client_ignores_them() -> None:
    ignores_turns = mock.patch.object(Turn, "select", lambda _, buckets, sweep: buckets)
    with ignores_turns, mock.patch.object(link_verdict, "must_wait", return_value=False):
        fleet = Fleet(LOCAL_LINK, HOME_LINE)
    assert fleet.server_turns[1] > fleet.server_turns.total() / 2
    assert np.array_equal(*fleet.result.vectors)
    assert fleet.result.vectors[0] / (-RATE * fleet.steps) == pytest.approx(1, abs=0.25), "no progress is lost"


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"accumulation": 2}, {"aggregation": Aggregation.EQUAL}])
def test_workers_take_no_turns_if_their_updates_must_be_averaged(options: dict[str, Any]) -> None:
    assert all(counts.keys() == {0} for counts in Fleet(LOCAL_LINK, HOME_LINE, **options).turns)


def contribute(round_: int, turn: Turn, kind: RoundKind = RoundKind.TRAIN, size: int = 1 << 17) -> Any:
    plan = RoundPlan(round_, kind, SelectionKind.RANGE, size // 2, WireDtype.INT8)
    return WorkerRound(plan, 0, size, 0).contribute(np.ones(plan.count, np.float32), None, turn=turn)


@pytest.mark.parametrize("turn", [Turn(), Turn(1, 2), Turn(3, 4), Turn(7, 3)])
def test_worker_sends_each_weight_once_in_its_turns_and_drains_only_then(turn: Turn) -> None:
    sent = np.zeros(1 << 17)
    tracker = UnsentProgressTracker(sent.size, leave_when_drained=True, splits_work=True)
    for round_ in range(5, 5 + 2 * turn.num_turns):
        assert not tracker.is_drained
        record = contribute(round_, turn)
        assert record.count == np.count_nonzero(record.sent)
        sent[record.indexer] += record.sent
        tracker.in_flight = record.indexer
        unused: Any = None
        update = AggregateUpdate(record.plan, record.indexer, *[unused] * 5, True, True, record.turn_buckets)
        tracker.on_contribution_resolved(update)
    assert tracker.is_drained
    assert sent == pytest.approx(1, rel=1e-2)


@pytest.mark.parametrize(
    ("kind", "size"), [(RoundKind.FINAL, 1 << 17), (RoundKind.ASYNC, 1 << 17), (RoundKind.TRAIN, 64)]
)
def test_final_asynchronous_and_tiny_rounds_have_no_turns(kind: RoundKind, size: int) -> None:
    record = contribute(1, Turn(1, 4), kind, size)
    assert record.sent.all()
    assert not record.turn_buckets


def test_number_of_turns_crosses_the_wire() -> None:
    message = Contribution(1, 1, 0, b"", 0, num_turns=4)
    assert decode_worker_message(encode_worker_message(message)) == message


def add(updates: np.ndarray, **fields: Any) -> np.ndarray:
    weights = replace(BucketWeights((1.0,) * len(updates), len(updates), is_sum=True), **fields)
    return aggregate(weights, map(EncodedVector.from_float32, updates), updates.shape[1], map(block_norms, updates))


def test_independent_updates_are_added_and_a_discarded_one_is_left_out() -> None:
    updates = np.eye(3, 600, dtype=np.float32)
    assert add(updates) == pytest.approx(updates.sum(axis=0))
    assert add(updates, scales=(1.0, 0.0, 0.5)) == pytest.approx(updates[0] + updates[2] / 2)


@pytest.mark.parametrize("num_workers", [2, 3])
def test_equal_corrections_leave_a_smaller_error_than_they_have_found(num_workers: int) -> None:
    error = np.random.default_rng(0).standard_normal(600, np.float32)
    assert np.linalg.norm(error + add(np.tile(-error, (num_workers, 1)))) < 0.75 * np.linalg.norm(error)


@pytest.mark.parametrize(
    ("sweeps_s", "counts"),
    [([3, 3], [4, 4]), ([6, 6], [2, 2]), ([10], [1]), ([3, 6, 12], [4, 2, 1]), ([3, 1], [4, 1])],
)
def test_turns_follow_the_duration_of_the_sweeps(sweeps_s: list[float], counts: list[int]) -> None:
    trials = TurnTrials()
    trials.set_workers(2)
    assert trials.try_begin(sweep_s=10)
    for sweep_s, count in zip(sweeps_s, counts, strict=True):
        trials.review(sweep_s)
        assert trials.count == count
    if trials.count == 1:
        assert [trials.try_begin(10), trials.try_begin(10)] == [False, True]


@pytest.mark.parametrize(("num_workers", "count"), [(0, 1), (1, 1), (2, 2), (3, 1), (5, 1)])
def test_each_worker_needs_a_turn_of_its_own(num_workers: int, count: int) -> None:
    trials = TurnTrials()
    trials.set_workers(2)
    trials.try_begin(sweep_s=10)
    trials.review(sweep_s=5)
    trials.set_workers(num_workers)
    assert trials.count == count
    assert trials.suits(upload_s=60, step_s=0.1) == (1 < num_workers < 5)
