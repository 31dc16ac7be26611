"""Tests of `loscar plan`: its output, and its predictions against the protocol's sizes and simulated runs."""

from __future__ import annotations

import json
import re
import shlex
import tracemalloc
from functools import partial
from typing import Any

import numpy as np
import pytest
from paths import ROOT
from processes import Processes

from loscar.tasks import load_task
from loscar_cli import options
from loscar_cli.main import build_parser, main
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Contribution, Heartbeat, HeartbeatReply, WorkerReport
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.config import ServerLimits
from loscar_lab.commands.plan import read_scenario
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.plan import run_estimator
from loscar_lab.plan.estimate_output import round_timeout_s
from loscar_lab.plan.run_estimator import (
    HEARTBEAT_BYTES_PER_DAY,
    ClusterScenario,
    RoundProfile,
    RunEstimate,
    WorkerGroup,
    estimate_run,
)
from loscar_lab.simulator.cpu import DEFAULT_CPU_COSTS
from loscar_lab.simulator.network import FRAME_BYTES
from loscar_lab.simulator.result import SimulatedMerge, SimulationPlan
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_proto.convert.messages import encode_server_message, encode_worker_message

MODEL = ["plan", "--params", "124e6", "--step-time", "350ms", "--link", "4g", "--workers", "8"]
SLOW = LinkSpec.parse("rtt=60ms,rate=400kbit")


@pytest.fixture
def short_tuning(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the rounds in which auto-tuning converges, for tests that do not depend on its result."""
    monkeypatch.setattr(run_estimator, "TUNING_ROUNDS", 0)


def plan_for_link(link: str, **config: Any) -> RunEstimate:
    """Return the plan for a million parameters and 4 workers that each take steps of 200 ms."""
    group = WorkerGroup(0.2, LinkSpec.parse(link), 4)
    return estimate_run(ClusterScenario(1_000_000, (group,), RunConfig(**config)))


# --- choice of settings -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_fast_link_gets_larger_rounds_than_slow_link() -> None:
    fast, slow = plan_for_link("rtt=2ms,rate=1gbit"), plan_for_link("rtt=60ms,rate=400kbit")
    assert (fast.coordinates, fast.wire_dtype) == (250_000, WireDtype.FLOAT32)
    assert slow.coordinates < fast.coordinates
    assert slow.wire_dtype in (WireDtype.INT2, WireDtype.INT1)
    for plan in fast, slow:
        assert plan.profiles[0].idle_fraction == 0
        step_wait_s = 0.1  # The next step boundary is half a step away on average.
        assert 4 * (plan.flight_s - step_wait_s) <= 1.3 * plan.rounds_per_coordinate * plan.round_s


@pytest.mark.slow
def test_server_link_is_shared_among_workers(capsys: pytest.CaptureFixture[str]) -> None:
    """Eight workers at 20 Mbit/s that share a server link of 50 Mbit/s behave as if each had 6.25 Mbit/s."""
    large = ["plan", "--params", "124M", "--step-time", "2s", "--workers", "8", "--json"]
    assert main([*large, "--link", "50ms,20mbit", "--server-link", "50mbit"]) == 0
    shared = json.loads(capsys.readouterr().out)
    assert main([*large, "--link", "50ms,6.25mbit"]) == 0
    equivalent = json.loads(capsys.readouterr().out)
    assert shared | {"commands": None} == equivalent | {"commands": None}
    assert 20 < shared["server_bytes_in_per_day"] * 8e-6 / 86_400 < 50


@pytest.mark.slow
def test_plan_for_many_machines_on_a_slow_link_counts_their_real_steps() -> None:
    group = WorkerGroup(0.2, LinkSpec.parse("rtt=50ms,rate=1mbit"), 64)
    plan = estimate_run(ClusterScenario(124_000_000, (group,), RunConfig(split_work=True)))
    assert plan.wire_dtype is WireDtype.INT2
    assert plan.round_s / plan.profiles[0].steps == pytest.approx(group.step_s / group.count, rel=0.1)


@pytest.mark.parametrize("step_s", [2.0, pytest.param(60.0, marks=pytest.mark.slow)])
def test_plan_of_split_work_has_shorter_steps_and_longer_sweeps(step_s: float) -> None:
    group = WorkerGroup(step_s, LinkSpec.parse("rtt=10ms,rate=100mbit"), 2)
    plan = estimate_run(ClusterScenario(8000, (group,), RunConfig(split_work=True)))
    assert plan.round_s / plan.profiles[0].steps == pytest.approx(step_s / 2, rel=0.1)
    assert 2.5 < plan.steps_per_coordinate < 4.5


@pytest.mark.usefixtures("short_tuning")
@pytest.mark.parametrize("mode", [[], ["--no-split-work"]], ids=["split work", "own pace"])
def test_launch_command_has_the_planned_mode(mode: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", "--params", "8000", "--step-time", "50ms", "--workers", "2", "--json", *mode]) == 0
    plan = json.loads(capsys.readouterr().out)
    launch = build_parser().parse_args(shlex.split(plan["commands"]["launch"])[1:])
    assert launch.no_split_work == bool(mode)


@pytest.mark.usefixtures("short_tuning")
def test_explicit_settings_are_kept() -> None:
    plan = plan_for_link(
        "rtt=60ms,rate=4mbit", density=0.03, wire_dtype=WireDtype.BFLOAT16, selection=SelectionKind.RANDOM
    )
    assert (plan.coordinates, plan.wire_dtype, plan.payload) == (30_000, WireDtype.BFLOAT16, 60_000)
    blocking = plan_for_link("rtt=60ms,rate=4mbit", density=0.03, local_steps=2, overlap_steps=0)
    flight_s = 0.06 + 2 * 120_000 / 500_000
    assert blocking.profiles[0].idle_fraction == pytest.approx(flight_s / (flight_s + 0.4), rel=0.05)


@pytest.mark.slow
def test_start_and_final_round_transfer_full_model() -> None:
    group = WorkerGroup(0.05, LinkSpec.parse("rate=8mbit"), 4)
    plan = estimate_run(ClusterScenario(100_000_000, (group,), RunConfig(local_steps=1)))
    assert plan.start_s == pytest.approx(800, rel=0.1), "an upload followed by a download"
    assert plan.final_s == pytest.approx(400 * 9 / 8, rel=0.15), "the buckets are pipelined"


# --- memory -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("wire_dtype", [WireDtype.FLOAT32, WireDtype.INT8])
def test_predicted_server_memory_matches_allocations(wire_dtype: WireDtype) -> None:
    """In the worst case, all contributions wait for the contribution from the lowest slot."""
    dimension, workers, count = 2_000_000, 5, 500_000
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.SWEEP, count, wire_dtype)
    payloads = [encode(np.ones(p.size, np.float32), wire_dtype) for p in plan.buckets(0, dimension)]
    tracemalloc.start()
    try:
        replica = GlobalModelReplica.initial(np.zeros(dimension, np.float32), np.empty(0, np.float32))
        fetched = replica.vector.copy()  # `FetchModel` makes such a copy.
        residual = None if wire_dtype is WireDtype.FLOAT32 else np.zeros(dimension, np.float32)
        slots = {i: bytes([i]) * 16 for i in range(workers)}
        weights = BucketWeights((1.0,) * workers, workers, (1.0,) * workers)
        accumulator = RoundAccumulator(plan, 0, replica, residual, slots, ServerLimits(), lambda *_: weights)
        for slot in reversed(range(workers)):
            for bucket in accumulator.buckets:
                values = bytes(bytearray(payloads[bucket.index]))
                accumulator.add(slot, Contribution(1, 1, bucket.index, values, accumulator.checksum))
        aggregates = [accumulator.aggregate_bucket(bucket.index) for bucket in accumulator.buckets]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(aggregates) == len(accumulator.buckets)
    assert fetched.size == dimension
    config = RunConfig(wire_dtype=wire_dtype, selection=plan.selection, final_round=FinalRound.NONE)
    scenario = ClusterScenario(dimension, (WorkerGroup(1.0, SLOW, workers),), config)
    profile = RoundProfile(
        steps=1.0,
        overlap_steps=1.0,
        idle_fraction=0.0,
        wire_up=0.0,
        wire_down=0.0,
        uplink_utilization=0.0,
        downlink_utilization=0.0,
        round_s=1.0,
    )
    expected = RunEstimate(scenario, count, wire_dtype, 0.0, 1.0, 1.0, (profile,), 0.0, 0.0).memory().server_bytes
    assert 0.7 * expected < peak <= 1.05 * expected


# --- predictions against simulated runs ---------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        "--workers 3 --link rtt=60ms,rate=400kbit --overlap-steps 0 --local-steps 10",
        "--workers 2 --link rtt=200ms,up=300kbit,down=1mbit --overlap-steps 6 --density 0.5 --local-steps 3",
        "--workers 2 --link rtt=60ms,rate=400kbit --density 0.5 --wire-dtype float32 --sync-interval 100ms",
    ],
    ids=["blocking", "fixed", "short interval"],
)
def test_simulated_run_matches_plan(setting: str, capsys: pytest.CaptureFixture[str]) -> None:
    model = load_task("digits").make_model(0)
    size = sum(p.numel() for p in model.parameters())
    flags = ["--params", str(size), "--step-time", "20ms", "--no-split-work", *shlex.split(setting)]
    assert main(["plan", *flags, "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    command = ["simulate", *shlex.split(plan["commands"]["try"])[2:]]
    assert main([*command, "--rounds", "40", "--final-round", "none", "--json"]) == 0
    run = json.loads(capsys.readouterr().out)
    days = run["virtual_seconds"] / 86_400
    expected = days * plan["worker_payload_bytes_per_day"]
    for sent in (*run["bytes_up"], *run["bytes_down"]):
        assert sent == pytest.approx(expected, rel=0.1)
    for direction in ("up", "down"):
        wire = run[f"bytes_wire_{direction}"]
        if direction == "up":
            wire[0] -= plan["start_bytes"]  # Only the first worker uploads the initial model.
        for sent in wire:
            # Joining and leaving add a few bytes.
            assert sent == pytest.approx(days * plan[f"worker_bytes_{direction}_per_day"][0], rel=0.1, abs=300)
    for measured, idle in zip(run["idle_fraction"], plan["idle_fraction"], strict=True):
        assert measured == pytest.approx(idle, rel=0.1, abs=0.01)
    for steps, expected in zip(run["steps"], plan["steps_per_round"], strict=True):
        assert steps / run["rounds"] == pytest.approx(expected, rel=0.1)


def test_round_timeout_is_raised_for_long_rounds() -> None:
    config = RunConfig(density=0.5)
    scenario = ClusterScenario(1_000_000, (WorkerGroup(1.0, SLOW, 2),), config)
    plans = [
        RunEstimate(scenario, 500_000, WireDtype.INT8, 0.0, round_s, 1.0, (), 0.0, 0.0) for round_s in (79.0, 200.0)
    ]
    assert [round_timeout_s(plan) for plan in plans] == [None, 400]


# --- the command --------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("short_tuning")
def test_json_output_and_commands_match_plan(capsys: pytest.CaptureFixture[str]) -> None:
    extra_flags = ["--density", "0.02", "--json"]
    assert main([*MODEL, "--params", "1M", *extra_flags]) == 0
    plan = json.loads(capsys.readouterr().out)
    lines = plan["commands"]
    launch = build_parser().parse_args(shlex.split(lines["launch"])[1:])
    attempt = build_parser().parse_args(shlex.split(lines["try"])[1:])
    for args in (launch, attempt):
        assert options.read_run_config(args) == RunConfig(density=0.02)
        assert options.explicit_options(ServerLimits, args) == {}
    assert plan["round_timeout_seconds"] is None
    assert (attempt.link, attempt.step_time, attempt.slowdown) == ("4g", "350ms", "1")
    join = build_parser().parse_args(shlex.split(lines["join"])[1:])
    assert (join.server, join.command) == ("JOIN_URL", launch.command)

    assert plan["server_bytes_in_per_day"] == pytest.approx(sum(plan["worker_bytes_up_per_day"]))
    assert plan["server_bytes_out_per_day"] == pytest.approx(sum(plan["worker_bytes_down_per_day"]))
    per_day = plan["round_wire_bytes_up"] * 86_400 / plan["round_seconds"]
    assert 0 < plan["worker_bytes_up_per_day"][0] - per_day < 1e7  # heartbeats
    assert len(plan["idle_fraction"]) == len(plan["overlap_steps"]) == 8


@pytest.mark.usefixtures("short_tuning")
def test_table_is_followed_by_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*MODEL, "--params", "8000"]) == 0
    printed = capsys.readouterr().out
    assert printed.startswith("density")
    assert re.findall(r"^    loscar (\w+) ", printed, re.MULTILINE) == ["run", "launch", "join"]


def test_heartbeat_traffic_matches_full_report_size() -> None:
    report = WorkerReport(10**6, 1.0, 1.0, 1.0, 10**4, 10**4, 1, 10**9, 10**9, 0.1, done=True, overhead_s=1.0)
    reply = HeartbeatReply(1 << 55, 0, 10**6)
    beat = encode_worker_message(Heartbeat(1 << 55, 1000, report)), encode_server_message(reply)
    per_day = [(len(message) + FRAME_BYTES) * 86_400 / ServerLimits().heartbeat_s for message in beat]
    assert per_day == pytest.approx(list(HEARTBEAT_BYTES_PER_DAY), rel=0.1)


def test_equivalent_units_give_same_scenario() -> None:
    short = ["--params", "124M", "--step-time", "0.35", "--link", "rtt=0.06,jitter=15ms,up=1MB/s,down=20mbit"]
    scenario = read_scenario(build_parser().parse_args(["plan", *short, "--workers", "8"]))
    assert scenario == read_scenario(build_parser().parse_args(MODEL))


WRONG = [
    (["--params", "0"], "--params must be at least 1, got '0'"),
    (["--params", "big"], "--params must be an integer, got 'big'"),
    (["--step-time", "0ms"], "--step-time must be greater than 0, got '0ms'"),
    (["--step-time", "5w"], "--step-time must be a duration such as 15ms (units: us, ms, s, m, h or d), got '5w'"),
    (["--link", "5g"], "link: unknown item '5g'"),
    (["--link", "4g;wan"], "2 specs given"),
    (["--workers", "0"], "--workers must be at least 1, got '0'"),
    (["--slowdown", "1,2"], "--slowdown must be one value, or one for each of the 8 workers, got '1,2'"),
    (["--density", "1.5"], "--density must be in (0, 1], got 1.5"),
    (["--density", "0"], "--density must be in (0, 1], got 0"),
    (["--density", "nan"], "--density must be a finite number, got 'nan'"),
    (["--selection", "topk"], "--selection topk cannot be planned: use sweep"),
    (["--selection", "some"], "--selection must be one of"),
    (["--local-steps", "0", "--overlap-steps", "0"], "would average without ever training"),
    (["--overlap-steps", "some"], "--overlap-steps must be a number of steps or auto, got 'some'"),
]


@pytest.mark.parametrize(("wrong", "text"), WRONG, ids=[" ".join(w) for w, _ in WRONG])
def test_invalid_values_are_rejected_without_traceback(
    wrong: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*MODEL, *wrong]) == 3
    printed = capsys.readouterr()
    assert printed.out == ""
    assert text in printed.err
    assert "Traceback" not in printed.err


@pytest.mark.slow
def test_documented_example_prints_the_line_that_the_page_explains(capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs" / "speedup.md").read_text(encoding="utf-8")
    [command] = re.findall(r"^\$ (loscar plan .*)$", page, re.MULTILINE)
    [label] = re.findall(r"The line `(.+?)`", page)
    assert main(shlex.split(command)[1:]) == 0
    assert any(line.startswith(label) for line in capsys.readouterr().out.splitlines())


@pytest.mark.parametrize("slowdown", ["1,1.5,10", "1,1,100"])
@pytest.mark.slow
def test_plan_with_unequal_links_fits_each_link(slowdown: str, capsys: pytest.CaptureFixture[str]) -> None:
    links = "lan;rtt=30ms,up=10mbit,down=100mbit;lan"
    arguments = ["--params", "135e6", "--step-time", "0.3s", "--workers", "3", "--slowdown", slowdown, "--link", links]
    assert main(["plan", *arguments, "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert plan["flight_seconds"] <= plan["round_seconds"]
    fast, remote, slow = plan["worker_bytes_up_per_day"]
    assert 0.5 < remote / (10e6 / 8 * 86_400) <= 1
    assert slow < fast / 2, "a worker sends values only if it has taken a step since its last contribution"
    assert plan["server_bytes_in_per_day"] == pytest.approx(fast + remote + slow)


@pytest.mark.slow
@pytest.mark.parametrize("mbit", [10, 20])
def test_plan_with_a_slow_worker_fits_the_link_and_logs_nothing(processes: Processes, mbit: int) -> None:
    fleet = ["--workers", "2", "--slowdown", "1,3", "--link", f"{mbit}mbit"]
    command = processes.loscar("plan", "--params", "20e6", "--step-time", "1s", *fleet, "--json")
    assert command.wait() == 0
    plan = json.loads(command.out)
    assert max(plan["worker_bytes_down_per_day"]) <= mbit * 1e6 / 8 * 86_400
    assert min(plan["worker_bytes_up_per_day"]) > 1e9, "the slow worker contributes"
    assert command.err == ""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 64])
def test_plan_predicts_no_more_values_per_second_than_the_cpus_can_average(workers: int) -> None:
    config = RunConfig(density=1 / 32, local_steps=1, overlap_steps=0, wire_dtype=WireDtype.INT4)
    group = WorkerGroup(0.5, LinkSpec.parse("none"), workers)
    estimate = estimate_run(ClusterScenario(124_000_000, (group,), config))
    costs = DEFAULT_CPU_COSTS
    expected_ns = costs.worker_ns + workers * costs.server_ns_per_contribution + costs.outer_step_ns
    assert 1e9 * (estimate.round_s - group.step_s) / estimate.coordinates == pytest.approx(expected_ns, rel=0.05)


class LateJoinerSimulation(Simulation):
    """A simulation whose second worker starts while the run is under way."""

    def _start_worker(self, worker: SimulatedWorker) -> None:
        self._events.call_later(10.0 * worker.index, partial(super()._start_worker, worker))


@pytest.mark.parametrize("link", ["rate=40mbit", "rtt=300ms,rate=40mbit"])
def test_simulated_worker_downloads_a_large_model_once_while_rounds_go_on(link: str) -> None:
    """A real server queues the next chunk when the previous one has left, and sends rounds between the chunks."""
    size, proxy_size = 20_000_000, 8192
    plan = SimulationPlan(
        run_estimator._ProxyTask(proxy_size, 2, identical_models=False),
        RunConfig(duration_s=45, density=1 / 32, wire_dtype=WireDtype.INT2, sync_interval_s=0.3),
        2,
        (LinkSpec.parse("rate=1gbit"), LinkSpec.parse(link)),
        (0.5, 0.5),
        limits=ServerLimits(min_workers=1, start_delay_s=0.0),
        payload_scale=size / proxy_size,
    )
    merges: list[SimulatedMerge] = []
    LateJoinerSimulation(plan, on_merge=merges.append).run()
    own = [merge for merge in merges if merge.worker == 1 and merge.record.kind == "train" and merge.record.steps]
    assert own, "the worker takes part before the run ends"
    assert 4 * size < own[-1].wire_down < 2 * 4 * size
