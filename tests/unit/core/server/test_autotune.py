"""The server's choice of density, value type and pause, on simulated links."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest
from cluster import cluster_of
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.round_plan import RoundKind, plan_round
from loscar_core.protocol.sizes import Sizes
from loscar_core.server.aggregation.autotune import (
    DTYPE_STEP_BUDGETS,
    MAX_OVERHEAD_FRACTION,
    MAX_SWEEP_LENGTH,
    MIN_ROUND_INTERVAL_S,
    AutoTuner,
    SpeedEstimator,
)

HEARTBEAT_S = 2.0


@dataclass
class Link:
    """A run of one worker over a link whose speed the test changes.

    Attributes:
        fixed_s: the part of a round that does not depend on its size.
        rtt_s: the part of that which the worker measures.
        rate: bytes a second, both ways together.
        step_s: of the worker.
        overhead_s: of its training thread, for each contribution.
        overhead_fraction: of its training thread, however rare contributions are.
        noise: rounds take up to so much longer, as a share.
    """

    dimension: int = 1_000_000
    fixed_s: float = 0.05
    rtt_s: float = 0.05
    rate: float = 2.5e6
    step_s: float = 0.2
    overhead_s: float = 0.0
    overhead_fraction: float = 0.0
    noise: float = 0.0
    config: RunConfig = field(default_factory=RunConfig)

    def __post_init__(self) -> None:
        self.tuning = AutoTuner(self.config, self.dimension, Sizes())
        self.speed = SpeedEstimator()
        self.now = 0.0
        self.sent = 0
        self.said: list[tuple[float, str]] = []
        self._random = random.Random(1)
        self._beat_s = HEARTBEAT_S

    def run(self, seconds: float) -> AutoTuner:
        until = self.now + seconds
        while self.now < until:
            tuning = self.tuning
            plan = plan_round(self.config, self.dimension, Sizes(), 1, tuning.count, tuning.wire_dtype, stopping=False)
            took = self.fixed_s + payload_size(plan.wire_dtype, plan.count) / self.rate
            took = tuning.pause_s + took * (1 + self.noise * self._random.random())
            self.now += took
            self.sent += 1
            while self._beat_s <= self.now:
                steps, overhead_s = (
                    int(self._beat_s / self.step_s),
                    self.sent * self.overhead_s + self._beat_s * self.overhead_fraction,
                )
                report = WorkerReport(steps, elapsed_s=self._beat_s, sent=self.sent, overhead_s=overhead_s)
                self.speed.on_report(WorkerReport(**{**_fields(report), "rtt_s": self.rtt_s}), self._beat_s)
                self._beat_s += HEARTBEAT_S
            tuning.on_commit(plan, took, self.now)
            if tuning.is_due(self.now) and (text := tuning.autotune([self.speed], self.now)) is not None:
                self.said.append((self.now, text))
        return self.tuning

    @property
    def length(self) -> float:
        return self.dimension / self.tuning.count

    @property
    def cycle_s(self) -> float:
        """Time in which every coordinate is sent once."""
        size = payload_size(self.tuning.wire_dtype, self.tuning.count)
        return self.length * (self.tuning.pause_s + self.fixed_s + size / self.rate)


def _fields(report: WorkerReport) -> dict[str, object]:
    return {name: getattr(report, name) for name in WorkerReport.__dataclass_fields__}


def test_the_laboratory_s_link_is_used_as_was_best_there() -> None:
    link = Link()  # the whole model takes 200 ms in int4
    link.run(60)
    assert (link.length, link.tuning.wire_dtype) == (4, WireDtype.INT4)
    assert link.cycle_s < 0.5


def test_a_fast_link_carries_wide_values_as_often_as_is_useful() -> None:
    link = Link(rate=1e9, fixed_s=0.002, rtt_s=0.001)
    link.run(60)
    assert (link.length, link.tuning.wire_dtype) == (4, WireDtype.FLOAT32)
    assert 1.5 * link.step_s / 1.6 <= link.cycle_s <= 1.6 * 1.5 * link.step_s
    assert link.cycle_s >= link.length * MIN_ROUND_INTERVAL_S / 1.6


def test_a_slow_link_carries_the_model_in_many_short_rounds() -> None:
    link = Link(dimension=100_000_000, rate=2.5e6)  # 20 s in int4, 100 steps
    link.run(300)
    assert link.tuning.wire_dtype is WireDtype.INT2
    assert 16 <= link.length <= 64
    assert link.cycle_s < 1.25 * 10


def test_long_steps_of_a_very_large_model_get_small_rounds_and_no_empty_ones() -> None:
    """A worker copies an eighth of it for each step, at a cost that says nothing against small rounds."""
    link = Link(dimension=1 << 30, rate=12.5e6, step_s=20.0, overhead_s=0.1)
    link.run(2000)
    assert link.length == 128
    assert 6 * link.step_s < link.cycle_s < 12 * link.step_s


@given(st.floats(0.001, 0.5), st.floats(0.0, 1.0), st.floats(1e4, 1e10), st.floats(0.001, 20.0), st.integers(1, 10**9))
@settings(max_examples=60, deadline=None)
@pytest.mark.slow
def test_it_settles_within_its_bounds(
    fixed_s: float, measured: float, rate: float, step_s: float, dimension: int
) -> None:
    link = Link(dimension, fixed_s, measured * fixed_s, rate, step_s)
    link.run(50)
    for _ in range(20):
        tuning = link.run(50)
        assert 1 <= tuning.count <= dimension
        fewest = min(dimension, MemoryPolicy.for_model(dimension).min_sweep_length)
        assert dimension / MAX_SWEEP_LENGTH - 1 <= tuning.count <= -(-dimension // fewest)
        assert tuning.wire_dtype in [kind for kind, _ in DTYPE_STEP_BUDGETS]
        assert 0 <= tuning.pause_s <= max(MIN_ROUND_INTERVAL_S, 1.6 * 1.5 * step_s)
    assert not [text for at, text in link.said if at > link.now - 300]


def test_a_link_that_gets_ten_times_slower_and_back_is_followed_within_seconds() -> None:
    link = Link(dimension=4_000_000, rate=10e6)
    link.run(60)
    before = link.length, link.tuning.wire_dtype
    link.rate /= 10
    link.run(30)
    slow = link.length
    assert slow >= 2 * before[0]
    link.rate *= 10
    link.run(30)
    assert (link.length, link.tuning.wire_dtype) == before


@pytest.mark.parametrize("seconds", range(60, 70))
def test_once_a_thin_link_is_gone_rounds_do_not_race(seconds: int) -> None:
    """Rounds that were slow enough without a pause may take no time now, and the last decision may be a moment ago."""
    link = Link(fixed_s=2.0, rtt_s=1.0)
    assert link.run(seconds).pause_s == 0
    before, link.fixed_s, link.rate = link.sent, 0.0001, 1e9
    link.run(1)
    assert link.sent - before < 1.6 / MIN_ROUND_INTERVAL_S


@pytest.mark.parametrize("rate", [2.5e5, 2.5e6, 2.5e7])
def test_noise_changes_nothing(rate: float) -> None:
    link = Link(rate=rate, noise=0.5)
    link.run(120)
    settled = len(link.said)
    link.run(1200)
    assert link.said[settled:] == []


def test_what_does_not_depend_on_a_round_s_size_does_not_make_rounds_smaller() -> None:
    """On a busy machine a round takes long, however small it is."""
    link = Link(fixed_s=0.4, rtt_s=0.001, rate=1e8)
    link.run(60)
    assert link.length == 4


def test_training_threads_spend_little_of_their_time_on_averaging() -> None:
    link = Link(rate=1e8, fixed_s=0.005, rtt_s=0.005, overhead_s=0.02)
    link.run(60)
    assert link.overhead_s / (link.cycle_s / link.length) < 1.6 * MAX_OVERHEAD_FRACTION


def test_short_steps_that_each_cost_something_do_not_make_rounds_ever_rarer() -> None:
    link = Link(rate=1e8, fixed_s=0.005, rtt_s=0.005, overhead_fraction=0.1, step_s=0.002)
    assert link.run(600).pause_s <= MIN_ROUND_INTERVAL_S


def test_its_reasons_repeat_nothing_and_are_in_plain_numbers() -> None:
    said = Link().tuning._describe(0.047, 0.0470001, 0.9997)
    assert said.endswith("(round time 47 ms, all of it fixed latency, step time 1 s)")


def test_what_the_configuration_fixes_stays() -> None:
    fixed = RunConfig(density=0.25, wire_dtype=WireDtype.BFLOAT16, sync_interval_s=0.1)
    link = Link(config=fixed, rate=1e4)
    tuning = link.run(300)
    assert (tuning.count, tuning.wire_dtype, tuning.pause_s) == (250_000, WireDtype.BFLOAT16, 0.1)
    assert link.said == []
    alone = Link(config=RunConfig(density=0.25), rate=1e9)
    tuning = alone.run(60)
    assert (tuning.count, tuning.wire_dtype) == (250_000, WireDtype.FLOAT32)


@pytest.mark.parametrize("seed", range(3))
def test_replicas_stay_equal_whatever_changes_from_round_to_round(seed: int) -> None:
    run, rng = (
        cluster_of(3, seed=seed, schedule=seed, rounds=40, wire_dtype=None, local_steps=None),
        random.Random(seed),
    )

    def changed() -> bool:
        rounds = run.machine.aggregator
        if rounds is None:
            return False
        rounds.tuner.count = rng.randint(1, run.layout.num_parameters)
        rounds.tuner.wire_dtype = rng.choice(list(WireDtype))
        return rounds.ended

    run.run(until=changed)
    run.run()
    run.check_end()


def test_a_run_that_goes_on_elsewhere_keeps_its_last_settings() -> None:
    link = Link(dimension=100_000_000)
    count, kind = link.run(100).count, link.tuning.wire_dtype
    last = plan_round(link.config, link.dimension, Sizes(), 7, count, kind, stopping=False)
    assert last.kind is RoundKind.TRAIN
    again = AutoTuner(link.config, link.dimension, Sizes(), last)
    assert (again.count, again.wire_dtype) == (count, kind)
