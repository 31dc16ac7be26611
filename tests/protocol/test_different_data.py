"""Tests of drift correction on the server, and of its effect on simulated workers with different digits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from loscar.simulation import DriftCorrection
from loscar_cli.main import build_parser
from loscar_core.compression.dtypes import decode, encode
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import Aggregation
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE
from loscar_core.protocol.messages import GradientBlock
from loscar_core.server import effects as fx
from loscar_core.server.aggregation.weighting import MIN_MOMENTUM_GAIN
from loscar_core.server.coordination.different_data import CORRECTION_STARTED, DATA_DIFFER
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.result import summarize
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.simulator.worker_state import SimulatedWorker
from tests.harness.protocol.scripted_server import ScriptedServer


class Run(Simulation):
    def __init__(self, flags: str, site_steps: tuple[int, ...] | None = None) -> None:
        fleet = "--slowdown 1,2,4,8 --duration 10s --step-time 10ms --link rtt=100ms --wire-dtype int4 --eval-every 0"
        plan = simulation_plan(build_parser("simulate").parse_args(f"simulate {fleet} {flags}".split()))
        if site_steps is not None:
            plan = replace(plan, config=replace(plan.config, duration_s=None), site_steps=site_steps)
        super().__init__(plan)
        self.log: list[str] = []
        self.last_step_s: dict[int, float] = {}
        self.result = self.run()
        summary = summarize(plan, self.result)
        self.loss = summary["loss"]
        self.accuracy = summary["accuracy"]
        self.traffic = sum(self.result.wire_up + self.result.wire_down)

    def _end_step(self, worker: SimulatedWorker) -> None:
        self.last_step_s[worker.index] = self._events.now
        super()._end_step(worker)

    def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        self.log += [effect.text for effect in effects if isinstance(effect, fx.LogLine)]


simulate = cache(Run)


@pytest.mark.slow
@pytest.mark.ci
def test_default_closes_half_of_the_gap() -> None:
    shuffled = simulate("--partition iid")
    plain = simulate("--partition by-label --aggregation adaptive")
    corrected = simulate("--partition by-label")

    assert corrected.loss < (shuffled.loss + plain.loss) / 2
    assert corrected.traffic < 1.3 * plain.traffic
    assert all(np.array_equal(vector, corrected.result.vectors[0]) for vector in corrected.result.vectors)
    assert corrected.log.count(DATA_DIFFER) == 1


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["--link rtt=20ms", "--drift-correction"], ids=["frequent averages", "on request"])
def test_sgd_gets_the_correction(setting: str) -> None:
    assert simulate(f"--partition by-label {setting}").log.count(CORRECTION_STARTED) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fleet", ["", "--slowdown 1,1,1,1", "--link rtt=600ms"], ids=["unequal", "equal", "distant"])
def test_default_is_within_two_points_of_the_best_setting(fleet: str) -> None:
    settings = "--aggregation adaptive", "--aggregation equal", "--drift-correction"
    best = max(simulate(f"--partition by-label {fleet} {setting}").accuracy for setting in settings)
    assert simulate(f"--partition by-label {fleet}").accuracy >= best - 0.02


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["", "--drift-correction"])
def test_correction_does_not_harm_shuffled_data(setting: str) -> None:
    assert simulate(f"--partition iid {setting}").loss < 1.1 * simulate("--partition iid --aggregation adaptive").loss


@pytest.mark.slow
def test_top_k_runs_get_the_correction() -> None:
    flags = "--partition by-label --selection topk --density 0.2"
    assert simulate(flags).loss < simulate(f"{flags} --aggregation adaptive").loss


@pytest.mark.slow
def test_workers_without_memory_for_the_correction_count_equally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{DriftCorrection.__module__}.estimate_free_bytes", lambda _: 0)
    run = Run("--partition by-label")
    assert DATA_DIFFER in run.log
    assert CORRECTION_STARTED not in run.log
    assert run.accuracy >= simulate("--partition by-label --aggregation equal").accuracy - 0.02


@pytest.mark.extended
@pytest.mark.parametrize(
    ("slowdowns", "site_steps"),
    [((1, 3), (400, 400)), ((1, 1), (150, 600)), ((1, 1), (400, 400))],
    ids=["faster site", "smaller site", "equal sites"],
)
def test_sites_end_together_without_prolonging_the_run(slowdowns: tuple[int, int], site_steps: tuple[int, int]) -> None:
    run = Run(f"--partition by-label --workers 2 --slowdown {slowdowns[0]},{slowdowns[1]}", site_steps)
    longest_s = 0.01 * slowdowns[1] * site_steps[1]
    assert run.last_step_s[0] == pytest.approx(run.last_step_s[1], abs=0.03 * longest_s)
    assert max(run.last_step_s.values()) < 1.05 * longest_s + 0.5  # The start takes a few round trips.
    assert run.accuracy > 0.85


def test_outer_step_counts_workers_with_identical_batches_as_one() -> None:
    gains: list[float] = []

    class RepeatingRun(Run):
        def _end_step(self, worker: SimulatedWorker) -> None:
            worker.session.stats.batch_fingerprint = 1
            super()._end_step(worker)

        def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
            commits = (effect for effect in effects if isinstance(effect, fx.RoundCommitted))
            steps = (weights.outer_step for commit in commits for weights in commit.weights)
            gains.extend(step.momentum_gain for step in steps if step is not None)

    RepeatingRun("--slowdown 1,1,1,1 --step-time 100ms --duration 5s")
    assert max(gains) > 3  # Until the first heartbeats.
    assert gains[-1] == MIN_MOMENTUM_GAIN


def gradient(value: float, block: int = 0, size: int = 8) -> GradientBlock:
    return GradientBlock(block, encode(np.full(size, value, np.float32), GRADIENT_DTYPE))


def received_means(server: ScriptedServer, peer: int) -> list[float | None]:
    replies = server.received(peer, GradientBlock)
    return [float(decode(reply.values, GRADIENT_DTYPE, 8)[0]) if reply.values else None for reply in replies]


def test_diverging_gradient_is_left_out_of_the_mean() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2, 3)
    for peer, value in ((1, 28), (2, -14), (3, 1e6)):
        server.send(peer, gradient(value))
    assert [received_means(server, peer) for peer in (1, 2, 3)] == [[7], [7], [None]]


def test_worker_with_steadily_larger_gradients_is_included_after_a_while() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2)
    for _ in range(3):
        server.send(1, gradient(-7))
        server.send(2, gradient(231))
    assert received_means(server, 1) == [None, None, 112]


def test_worker_without_gradients_delays_the_mean_by_one_exchange() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2, 3)
    server.send(1, gradient(14))
    server.send(2, gradient(-14))
    assert received_means(server, 2) == []
    server.send(1, gradient(28))
    assert received_means(server, 2) == [7]


@pytest.mark.parametrize(
    ("is_enabled", "message"),
    [(False, gradient(1)), (True, gradient(1, block=1)), (True, gradient(1, size=4)), (True, GradientBlock(0, b""))],
)
def test_invalid_gradient_ends_only_its_senders_stream(is_enabled: bool, message: GradientBlock) -> None:
    server = ScriptedServer(config={"drift_correction": is_enabled, "aggregation": Aggregation.ADAPTIVE}).start(1, 2)
    server.send(1, message)
    assert isinstance(server.error(1), MalformedMessageError)
    assert server.error(2) is None
