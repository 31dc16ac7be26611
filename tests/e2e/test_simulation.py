"""Tests that the simulator is deterministic and matches real processes over gRPC bit for bit."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from loscar_cli.link_spec import parse_links
from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.selection.selectors import SelectionKind
from loscar_lab.simulator.cpu import CpuCosts
from loscar_lab.simulator.result import WorkerChurn
from loscar_lab.simulator.simulator import Simulation, SimulationPlan, SimulationResult, summarize
from loscar_lab.tasks import ArrayDataset, load_task
from tests.harness.protocol.observed_simulation import ObservedSimulation, SimulatedMerge


def _plan(workers: int = 3, link: str = "none", eval_every: int = 0, **changes: object) -> SimulationPlan:
    settings: dict[str, object] = {"rounds": 6, "density": 0.1, "local_steps": 3, "overlap_steps": 2}
    config = RunConfig(**{**settings, **changes})  # type: ignore[arg-type]
    links = parse_links(link, workers)
    step_s = tuple([0.01] * (workers - 1) + [0.02])
    return SimulationPlan(load_task("digits"), config, workers, links, step_s, eval_every=eval_every)


def _global_model_bytes(result: SimulationResult) -> bytes:
    assert result.global_model is not None
    return result.global_model.parameters.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "selection"),
    [
        (WireDtype.FLOAT32, SelectionKind.RANDOM),
        (WireDtype.BFLOAT16, SelectionKind.RANDOM),
        (WireDtype.INT8, SelectionKind.TOPK),
        (WireDtype.INT4, SelectionKind.RANDOM),
    ],
)
def test_simulation_matches_real_processes_bitwise(tmp_path: Path, dtype: WireDtype, selection: SelectionKind) -> None:
    out = tmp_path / "run"
    command = [sys.executable, "-m", "loscar_cli", "run", "--output", str(out), "--json", "--workers", "3"]
    command += ["--rounds", "6", "--density", "0.1", "--local-steps", "3", "--overlap-steps", "2", "--link", "none"]
    command += ["--selection", selection.value]
    command += ["--wire-dtype", dtype.value, "--step-time", "5ms", "--slowdown", "1,1,2"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert process.returncode == 0, process.stderr
    plan = _plan(link="rtt=80ms,jitter=10ms,rate=5mbit", wire_dtype=dtype, selection=selection)
    result = Simulation(plan).run()
    saved = load_file(out / "model.safetensors")
    names = [n for n, p in load_task("digits").make_model(0).named_parameters() if p.requires_grad]
    real = np.concatenate([saved[n].ravel() for n in names])
    assert _global_model_bytes(result) == real.tobytes()
    assert json.loads(process.stdout)["contributions"]["sent"] == sum(
        worker["contributions"]["sent"] for worker in result.workers
    )


def test_simulation_is_determined_by_its_seed() -> None:
    plan = {"link": "rtt=100ms,jitter=30ms,rate=2mbit", "overlap_steps": None, "local_steps": None, "rounds": 3}
    first = Simulation(_plan(sync_interval_s=0.2, **plan)).run()
    second = Simulation(_plan(sync_interval_s=0.2, **plan)).run()
    other = Simulation(_plan(sync_interval_s=0.2, seed=1, **plan)).run()
    assert _global_model_bytes(first) == _global_model_bytes(second)
    assert [worker["steps"] for worker in first.workers] == [worker["steps"] for worker in second.workers]
    assert first.status.elapsed_s == second.status.elapsed_s
    assert _global_model_bytes(first) != _global_model_bytes(other)


def test_simulated_time_follows_from_links_and_steps() -> None:
    blocking = Simulation(_plan(link="rtt=200ms", overlap_steps=0, final_round=FinalRound.NONE)).run()
    # Six rounds of three steps of the slowest worker and one round trip each.
    assert blocking.status.elapsed_s == pytest.approx(6 * (3 * 0.02 + 0.2), rel=0.01)
    # The fast workers wait for the slow worker and the link. The slow worker waits only for the link.
    assert blocking.workers[2]["idle_fraction"] == pytest.approx(0.2 / 0.26, abs=0.03)
    assert blocking.workers[0]["idle_fraction"] > blocking.workers[2]["idle_fraction"]
    overlapped = Simulation(_plan(link="rtt=200ms", overlap_steps=None, final_round=FinalRound.NONE)).run()
    assert max([worker["idle_fraction"] for worker in overlapped.workers]) == 0


def test_target_loss_ends_the_run() -> None:
    plan = _plan(rounds=400, eval_every=2, local_steps=8, overlap_steps=None)
    result = Simulation(replace(plan, target_loss=1.0)).run()
    assert result.seconds_to_target is not None
    assert result.status.round < 400
    losses = [e.loss for e in result.evaluations]
    assert losses[-1] <= 1.0 < losses[0]
    assert [e.round for e in result.evaluations] == list(range(2, 2 * len(losses) + 1, 2))
    summary = summarize(plan, result)
    assert summary["accuracy"] > 0.5
    assert summary["evaluations"][-1]["time"] <= summary["virtual_seconds"]


@pytest.mark.slow
def test_straggler_rounds_are_excluded_from_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    """A straggler's asynchronous rounds are numbered separately."""
    links = "rtt=20ms,rate=100mbit;" * 2 + "rtt=20ms,rate=500kbit"
    schedule = {"local_steps": None, "overlap_steps": None, "sync_interval_s": None}
    plan = replace(_plan(link=links, rounds=60, eval_every=1, density=None, **schedule), payload_scale=100.0)
    last: dict[int, str] = {}
    merged, exposed = set(), set()

    def on_merge(merge: SimulatedMerge) -> None:
        last[merge.worker] = merge.record.kind
        merged.add((merge.worker, merge.record.kind))

    monkeypatch.setattr(Simulation, "_collect_model", lambda _, index, __: exposed.add((index, last[index])))
    ObservedSimulation(plan, on_merge=on_merge).run()
    assert (2, "async") in merged
    assert exposed == {(0, "train"), (1, "train"), (2, "train")}


@pytest.mark.slow
@pytest.mark.parametrize("selection", [SelectionKind.SWEEP, SelectionKind.TOPK])
def test_training_converges_with_churn(selection: SelectionKind) -> None:
    schedule = {"rounds": 40, "local_steps": 8, "overlap_steps": None}
    plan = _plan(workers=6, link="rtt=50ms", selection=selection, **schedule)
    plan = replace(plan, churn=WorkerChurn(0.3, interval_s=1.0, downtime_s=0.5))
    result = Simulation(plan).run()
    assert result.deaths > 3
    assert result.status.round == 41
    assert summarize(plan, result)["accuracy"] > 0.9


def test_more_workers_than_samples() -> None:
    plan = _plan(workers=5, rounds=2)
    data = plan.task.train
    plan.task.train = ArrayDataset(data.inputs[:3], data.targets[:3])
    result = Simulation(plan).run()
    assert sum(worker["contributions"]["included"] for worker in result.workers) == 5 * 3


def test_both_merges_and_every_selection_run() -> None:
    for selection in (SelectionKind.RANDOM, SelectionKind.ALL, SelectionKind.TOPK):
        merge = MergeKind.DELAY_CORRECTED if selection is SelectionKind.TOPK else MergeKind.OVERWRITE
        assert Simulation(_plan(selection=selection, merge=merge)).run().status.round == 7


def test_invalid_plans_are_rejected() -> None:
    plan = _plan()
    with pytest.raises(ConfigError):
        WorkerChurn(1.5)
    for bad in ({"step_s": (0.0, 1.0, 1.0)}, {"links": parse_links("none", 2)}):
        with pytest.raises(ConfigError):
            replace(plan, **bad)
    with pytest.raises(ConfigError, match="did not end"):
        Simulation(replace(_plan(rounds=1000), max_virtual_s=1.0)).run()


@pytest.mark.parametrize("payload_scale", [1.0, 10.0])
@pytest.mark.parametrize(("costs", "total_ns"), [(CpuCosts(4e4, 0), 4e4), (CpuCosts(0, 4e4), 3 * 4e4)])
def test_rounds_take_the_cpu_time_of_their_values(costs: CpuCosts, total_ns: float, payload_scale: float) -> None:
    """The three workers compute in parallel, and the server handles their contributions one after the other."""
    plan = _plan(overlap_steps=0, final_round=FinalRound.NONE, rounds=4)
    plan = replace(plan, step_s=(0.01,) * 3, payload_scale=payload_scale, cpu_costs=costs)
    simulation = Simulation(plan)
    result = simulation.run()
    cpu_s = 1e-9 * total_ns * payload_scale * simulation._server.handler.aggregator.planner.tuner.count
    # The run ends at the last commit, before the workers merge it.
    last_merge_s = cpu_s / 2 if costs.worker_ns else 0
    assert result.status.elapsed_s == pytest.approx(4 * (3 * 0.01 + cpu_s) - last_merge_s, rel=0.01)
