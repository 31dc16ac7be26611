"""Tests of the auto-tuning of density, wire dtype and sync interval on simulated links."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import MAX_COPY_FRACTION_PER_STEP, RoundKind, RoundPlan, plan_round
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.autotune import (
    MAX_OVERHEAD_FRACTION,
    MAX_SWEEP_LENGTH,
    MIN_ROUND_INTERVAL_S,
    AutoTuner,
)
from loscar_core.server.aggregation.encodings import Encoding
from loscar_core.server.aggregation.round_timer import TUNING_INTERVAL_ROUNDS
from loscar_core.server.aggregation.worker_speed import WorkerSpeedEstimator
from tests.harness.protocol.cluster import make_cluster
from tests.harness.protocol.lone_worker import LoneWorker

HEARTBEAT_S = 2.0


@dataclass
class Link:
    """A simulated run of one worker over a link whose speed the test can change.

    Attributes:
        fixed_s: Duration of a round apart from the transfer of its payload.
        rtt_s: Round-trip time that the worker reports, which is included in `fixed_s`.
        rate: Bandwidth in bytes per second, for both directions together.
        step_s: Duration of a local step.
        overhead_s: Time that the training thread spends on each contribution.
        overhead_fraction: Fraction of the training thread's time that is overhead at any sync interval.
        noise: Maximum random increase in the duration of a round, as a fraction.
        has_exact_step_time: Whether reports exclude the time of the unfinished step. Otherwise the measured step time
            can jump after many minutes, when a step first ends on the other side of a heartbeat.
        copy_interval_s: Time between the worker's copies of a part of a large model, or 0 if no round lacks values.
    """

    dimension: int = 1_000_000
    fixed_s: float = 0.05
    rtt_s: float = 0.05
    rate: float = 2.5e6
    step_s: float = 0.2
    overhead_s: float = 0.0
    overhead_fraction: float = 0.0
    noise: float = 0.0
    has_exact_step_time: bool = False
    copy_interval_s: float = 0.0
    stride: float = 1.0
    device: str = "cpu"
    config: RunConfig = field(default_factory=RunConfig)

    def __post_init__(self) -> None:
        self.tuner = AutoTuner(self.config, self.dimension, TransferSizes())
        self.speed = WorkerSpeedEstimator()
        self.now = 0.0
        self.sent = 0
        self.log: list[tuple[float, str]] = []
        self._random = random.Random(1)
        self._beat_s = HEARTBEAT_S
        self._copy_s = 0.0
        self._copies: list[RoundPlan] = []

    def _take_copy(self, plan: RoundPlan) -> bool:
        """Return whether the worker has values for a round. A change of the settings makes its copies useless."""
        if self.now >= self._copy_s:
            self._copy_s += self.copy_interval_s
            self._copies = [plan] * math.ceil(MAX_COPY_FRACTION_PER_STEP * self.length)
        return bool(self._copies) and self._copies.pop().equals_except_round(plan)

    def run(self, seconds: float) -> AutoTuner:
        until = self.now + seconds
        while self.now < until:
            tuner = self.tuner
            plan = plan_round(
                self.config, self.dimension, TransferSizes(), 1, tuner.count, tuner.encoding.wire_dtype, stopping=False
            )
            plan = replace(plan, top_k=tuner.top_k)
            has_values = self._take_copy(plan)
            duration_s = self.fixed_s + has_values * plan.contribution_bytes / self.rate
            duration_s = tuner.pause_s + duration_s * (1 + self.noise * self._random.random())
            self.now += duration_s
            self.sent += 1
            while self._beat_s <= self.now:
                steps, overhead_s = (
                    int(self._beat_s / self.step_s),
                    self.sent * self.overhead_s + self._beat_s * self.overhead_fraction,
                )
                report = WorkerReport(steps, elapsed_s=self._beat_s, sent=self.sent, overhead_s=overhead_s)
                idle_s = max(0.0, self._beat_s - steps * self.step_s) if self.has_exact_step_time else 0.0
                self.speed.on_report(replace(report, rtt_s=self.rtt_s, idle_s=idle_s, device=self.device))
                self._beat_s += HEARTBEAT_S
            tuner.on_commit(plan, duration_s, self.now, is_full=has_values)
            if tuner.is_due(self.now) and (text := tuner.autotune([self.speed], self.now, self.stride)) is not None:
                self.log.append((self.now, text))
        return self.tuner

    @property
    def length(self) -> float:
        return self.dimension / self.tuner.count

    @property
    def sweep_s(self) -> float:
        """Time needed to send every coordinate once."""
        size = self.tuner.round_bytes
        return self.length * (self.tuner.pause_s + self.fixed_s + size / self.rate)


def test_moderate_link_gets_int4_and_a_sweep_of_four_rounds() -> None:
    link = Link()  # Sending the full model takes 200 ms in int4.
    link.run(60)
    assert (link.length, link.tuner.encoding.wire_dtype) == (4, WireDtype.INT4)
    assert link.sweep_s < 0.5


def test_fast_link_gets_float32_and_a_sweep_time_near_the_step_time() -> None:
    link = Link(rate=1e9, fixed_s=0.002, rtt_s=0.001)
    link.run(60)
    assert (link.length, link.tuner.encoding.wire_dtype) == (4, WireDtype.FLOAT32)
    assert 1.5 * link.step_s / 1.6 <= link.sweep_s <= 1.6 * 1.5 * link.step_s
    assert link.sweep_s >= link.length * MIN_ROUND_INTERVAL_S / 1.6


def test_run_that_splits_work_averages_less_often_on_a_fast_link() -> None:
    link = Link(rate=1e9, step_s=1.0, config=RunConfig(split_work=True))
    link.run(120)
    assert 2.5 < link.sweep_s / link.step_s < 4.5


def test_slow_first_step_is_forgotten_at_the_next_report() -> None:
    speed = WorkerSpeedEstimator()
    for steps, elapsed_s in ((0, 0.0), (1, 30.0), (3, 32.0)):
        speed.on_report(WorkerReport(steps=steps, elapsed_s=elapsed_s))
    assert speed.step_s == 1


def test_very_large_model_gets_small_rounds_while_its_sweep_stays_short() -> None:
    link = Link(dimension=124_000_000, rate=25e6, step_s=0.3)
    link.run(120)
    assert link.length >= 32
    assert link.sweep_s < 20 * link.step_s


def test_large_model_gets_rounds_so_large_that_round_trips_leave_the_link_mostly_busy() -> None:
    link = Link(dimension=124_000_000, rate=12.5e6, step_s=0.12)
    tuner = link.run(120)
    assert (link.length, tuner.encoding.wire_dtype) == (8, WireDtype.INT2)
    assert link.sweep_s < 1.2 * payload_size(WireDtype.INT2, link.dimension) / link.rate


def test_link_gets_top_k_only_while_it_is_too_slow_for_dense_messages() -> None:
    link = Link(dimension=100_000_000, rate=2.5e6)  # 10 s in int2, which is 50 steps.
    assert link.run(300).top_k == pytest.approx(link.tuner.count / 32, abs=1)
    assert link.sweep_s < 3
    link.rate *= 10
    assert link.run(300).top_k == 0


def test_first_decision_on_a_slow_link_skips_int2() -> None:
    link = Link(dimension=100_000_000, rate=2.5e6)
    link.run(30)
    assert "top 3%" in link.log[0][1]


def test_link_that_needs_a_few_steps_for_the_model_gets_int2() -> None:
    link = Link(dimension=10_000_000)  # 10 steps in int4, 5 steps in int2
    assert link.run(120).encoding.wire_dtype is WireDtype.INT2


@pytest.mark.parametrize("config", [RunConfig(selection=SelectionKind.RANGE), RunConfig(method="dppf")])
def test_slow_link_stays_dense_if_an_option_rules_out_top_k(config: RunConfig) -> None:
    tuner = Link(dimension=1_000_000_000, config=config).run(600)
    assert (tuner.top_k, tuner.encoding.wire_dtype) == (0, WireDtype.INT2)


def test_very_large_model_with_long_steps_gets_small_non_empty_rounds() -> None:
    """The worker copies a sixth of the model per step. This overhead must not make the rounds larger."""
    link = Link(dimension=1 << 30, rate=12.5e6, step_s=20.0, overhead_s=0.1)
    link.run(2000)
    assert link.length == 128
    assert 6 * link.step_s < link.sweep_s < 12 * link.step_s


@pytest.mark.parametrize("dimension", [20_000_000, 82_000_000, 500_000_000])
@pytest.mark.parametrize("step_s", [1.5, 4.2, 15.0])
@pytest.mark.parametrize("slowdown", [1, 2, 3])
def test_empty_rounds_between_long_steps_do_not_make_a_link_seem_fast(
    dimension: int, step_s: float, slowdown: int
) -> None:
    """The link carries the model in int2 within four steps of the fastest worker, and belongs to a slower one."""
    rate = payload_size(WireDtype.INT2, dimension) / (4 * step_s)
    link = Link(
        dimension, rate=rate, step_s=step_s, copy_interval_s=slowdown * step_s, config=RunConfig(split_work=True)
    )
    link.run(40 * step_s)
    link.log.clear()
    assert link.run(200 * step_s).encoding.wire_dtype is WireDtype.INT2
    assert link.log == []


@pytest.mark.parametrize("has_values", [False, True])
def test_server_measures_only_the_rounds_with_values_of_a_large_model(has_values: bool) -> None:
    worker = LoneWorker(nn.Linear(100, 50), WireDtype.FLOAT32)
    for _ in range(TUNING_INTERVAL_ROUNDS):
        if has_values:
            worker.train()
        worker.run_round()
    aggregator = worker.server.handler.aggregator
    assert aggregator.replica.position.round == TUNING_INTERVAL_ROUNDS
    assert aggregator.planner.tuner.is_due(20.0) == has_values


@pytest.mark.parametrize("step_s", [2.0, 4.2, 15.0])
def test_empty_rounds_do_not_delay_the_first_decision_about_top_k_messages(step_s: float) -> None:
    config = RunConfig(split_work=True, selection=SelectionKind.TOPK)
    link = Link(82_000_000, rate=1e6, step_s=step_s, copy_interval_s=4 * step_s, config=config)
    link.run(10)
    assert link.log


def test_tuner_decides_although_a_worker_sends_no_values_for_long() -> None:
    link = Link(82_000_000, step_s=2.0)
    tuner = link.run(60)
    plan = plan_round(link.config, link.dimension, TransferSizes(), 1, tuner.count, WireDtype.INT2, stopping=False)
    for index in range(40):
        tuner.on_commit(plan, 0.5, link.now + index / 2, is_full=False)
    assert tuner.is_due(link.now + 20)


@given(st.floats(0.001, 0.5), st.floats(0.0, 1.0), st.floats(1e4, 1e10), st.floats(0.001, 20.0), st.integers(1, 10**9))
@example(0.3125, 0.625, 1e4, 1.001, 63)
@settings(max_examples=60, deadline=None)
@pytest.mark.slow
def test_tuner_converges_within_its_bounds(
    fixed_s: float, measured: float, rate: float, step_s: float, dimension: int
) -> None:
    link = Link(dimension, fixed_s, measured * fixed_s, rate, step_s, has_exact_step_time=True)
    link.run(50)
    for _ in range(20):
        tuner = link.run(50)
        assert 1 <= tuner.count <= dimension
        min_length = min(dimension, MemoryPolicy.for_model(dimension).min_sweep_length)
        assert dimension / MAX_SWEEP_LENGTH - 1 <= tuner.count <= -(-dimension // min_length)
        assert 0 <= tuner.pause_s <= max(MIN_ROUND_INTERVAL_S, 1.6 * 1.5 * step_s)
    assert not [text for at, text in link.log if at > link.now - 300]


def test_tuner_follows_a_tenfold_bandwidth_drop_and_recovery() -> None:
    link = Link(dimension=4_000_000, rate=10e6)
    link.run(60)
    before, before_bytes = (link.length, link.tuner.encoding.wire_dtype), link.tuner.round_bytes
    link.rate /= 10
    link.run(30)
    assert link.tuner.round_bytes < 0.6 * before_bytes
    link.rate *= 10
    link.run(30)
    assert (link.length, link.tuner.encoding.wire_dtype) == before


@pytest.mark.parametrize("seconds", range(60, 70))
def test_round_rate_stays_bounded_when_a_slow_link_becomes_fast(seconds: int) -> None:
    """Slow rounds need no pause. They may become almost instant just after the tuner's last decision."""
    link = Link(fixed_s=2.0, rtt_s=1.0)
    assert link.run(seconds).pause_s == 0
    before, link.fixed_s, link.rate = link.sent, 0.0001, 1e9
    link.run(1)
    assert link.sent - before < 1.6 / MIN_ROUND_INTERVAL_S


@pytest.mark.parametrize("rate", [2.5e5, 2.5e6, 2.5e7])
def test_timing_noise_does_not_change_the_settings(rate: float) -> None:
    link = Link(rate=rate, noise=0.5)
    link.run(120)
    settled = len(link.log)
    link.run(1200)
    assert link.log[settled:] == []


def test_fixed_latency_does_not_make_rounds_smaller() -> None:
    """On a busy machine a round takes long, however small it is."""
    link = Link(fixed_s=0.4, rtt_s=0.001, rate=1e8)
    link.run(60)
    assert link.length == 4


def test_sync_overhead_stays_a_small_fraction_of_training_time() -> None:
    link = Link(rate=1e8, fixed_s=0.005, rtt_s=0.005, overhead_s=0.02)
    link.run(60)
    assert link.overhead_s / (link.sweep_s / link.length) < 1.6 * MAX_OVERHEAD_FRACTION


def test_per_step_overhead_does_not_increase_the_sync_interval() -> None:
    link = Link(rate=1e8, fixed_s=0.005, rtt_s=0.005, overhead_fraction=0.1, step_s=0.002)
    assert link.run(600).pause_s <= MIN_ROUND_INTERVAL_S


def test_log_message_rounds_numbers_and_omits_duplicates() -> None:
    description = Link().tuner._describe(0.047, 0.0470001, 0.9997)
    assert description.endswith("(round time 47 ms, all of it fixed latency, step time 1 s)")


def test_tuner_keeps_explicitly_configured_settings() -> None:
    fixed = RunConfig(density=0.25, wire_dtype=WireDtype.BFLOAT16, sync_interval_s=0.1)
    link = Link(config=fixed, rate=1e4)
    tuner = link.run(300)
    assert (tuner.count, tuner.encoding.wire_dtype, tuner.pause_s) == (250_000, WireDtype.BFLOAT16, 0.1)
    assert link.log == []
    density_only = Link(config=RunConfig(density=0.25), rate=1e9)
    tuner = density_only.run(60)
    assert (tuner.count, tuner.encoding.wire_dtype) == (250_000, WireDtype.FLOAT32)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_replicas_stay_equal_when_settings_change_between_rounds(seed: int) -> None:
    run, rng = (
        make_cluster(3, seed=seed, schedule=seed, rounds=40, wire_dtype=None, local_steps=None),
        random.Random(seed),
    )

    def randomize_settings() -> bool:
        aggregator = run.machine.handler.aggregator
        if aggregator is None:
            return False
        aggregator.planner.tuner.count = rng.randint(1, run.layout.num_parameters)
        aggregator.planner.tuner.encoding = Encoding(rng.choice(list(WireDtype)), top_k_ratio=rng.choice([0, 0, 4]))
        return aggregator.ended

    run.run(until=randomize_settings)
    run.run()
    run.check_end()


def test_tuner_on_a_new_server_resumes_from_the_last_plan() -> None:
    link = Link(dimension=100_000_000)
    count, dtype = link.run(100).count, link.tuner.encoding.wire_dtype
    last = plan_round(link.config, link.dimension, TransferSizes(), 7, count, dtype, stopping=False)
    assert last.kind is RoundKind.TRAIN
    resumed = AutoTuner(link.config, link.dimension, TransferSizes(), last)
    assert (resumed.count, resumed.encoding.wire_dtype) == (count, dtype)


def test_large_model_with_short_steps_on_a_cpu_bound_link_is_averaged_every_few_steps() -> None:
    """A round costs 8 ms in the training thread, and about 10 ns per int2 value until its commit."""
    link = Link(dimension=124_000_000, fixed_s=0.002, rtt_s=0.001, rate=30e6, step_s=0.25, overhead_s=0.008)
    tuner = link.run(60)
    assert tuner.encoding.wire_dtype.itemsize <= WireDtype.INT2.itemsize
    assert link.length == 32
    assert link.sweep_s < 8.5 * link.step_s


@pytest.mark.parametrize(
    ("device", "dimension", "step_s", "sweep_steps"),
    [
        ("cpu", 50_000, 0.5, 3.4),
        ("cpu", 1_500_000, 0.2, 8.5),
        ("cpu", 4_000_000, 0.125, 20),
        ("RTX 4090", 4_000_000, 0.125, 3.4),
    ],
)
def test_old_split_run_on_an_idle_link_keeps_eight_bits_and_stretches_its_sweeps_only_for_the_cpu(
    device: str, dimension: int, step_s: float, sweep_steps: float
) -> None:
    link = Link(dimension, rate=1e9, step_s=step_s, device=device, config=RunConfig(split_work=True))
    link.run(75 * step_s)
    assert link.sweep_s / step_s == pytest.approx(3.4, rel=0.3)
    link.run(10_000 * step_s)
    assert link.sweep_s / step_s == pytest.approx(sweep_steps, rel=0.3)
    assert link.tuner.encoding.wire_dtype is WireDtype.INT8


def test_split_run_averages_after_fewer_updates_if_each_stands_for_many_steps() -> None:
    link = Link(rate=1e9, step_s=1.0, config=RunConfig(split_work=True))
    link.stride = 8
    link.run(40)
    assert 1.2 < link.sweep_s / link.step_s < 2


def test_small_round_is_one_bucket_unless_the_link_gains_from_pipelining() -> None:
    link = Link(rate=1e8, config=RunConfig(density=0.25, wire_dtype=WireDtype.INT2))
    assert link.run(20).has_large_buckets
    link.rate = 1e5
    assert not link.run(20).has_large_buckets


def test_buckets_of_a_fixed_schedule_do_not_depend_on_the_link() -> None:
    assert not Link(rate=1e12, config=RunConfig(local_steps=4)).run(20).has_large_buckets


@pytest.mark.parametrize(("step_s", "rtt_s", "length"), [(0.03, 0.005, 2), (0.03, 0.2, 4), (1.0, 0.005, 4)])
def test_only_short_steps_on_a_near_link_get_fewer_and_larger_rounds(step_s: float, rtt_s: float, length: int) -> None:
    link = Link(fixed_s=rtt_s, rtt_s=rtt_s, rate=1e9, step_s=step_s, config=RunConfig(split_work=True))
    assert link.run(10).sweep_length == length
