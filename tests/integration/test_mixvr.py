"""Tests of Local MixVR: its options, its iterates, and workers that join late, die or lose their server."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import loscar
from loscar._torch.flat_model import FlatModel
from loscar.optim.mixvr import MixVR
from loscar.simulation import SimulatedSync
from loscar_cli.link_spec import LinkSpec
from loscar_cli.run_dir.summary import CONTRIBUTION_COUNTS
from loscar_core.errors import ConfigError
from loscar_core.methods import apply_method_config, parse_method
from loscar_core.methods.mixvr import MixVr, MixVrSchedule
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.worker.effects import CatchUpUpdate, CorrectionUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.simulator.result import SimulationPlan, WorkerChurn
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.tasks import load_task
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Processes, status_of, wait_until
from tests.harness.protocol.mixvr_reference import mixvr_iterates
from tests.harness.protocol.session_engine import merge_pending


@pytest.mark.parametrize(
    ("budget", "sync_fraction", "local", "averaging"),
    [(16, 0.1, 14, 2), (10, 0.1, 9, 1), (2, 0.5, 1, 1), (100, 0.29, 71, 29)],
)
def test_budget_is_split_into_local_steps_and_averaging_batches(
    budget: int, sync_fraction: float, local: int, averaging: int
) -> None:
    method = MixVr(budget, sync_fraction)
    assert (method.local_steps, method.averaging_batches) == (local, averaging)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("mixvr:budget=4,sync_fraction=0.9", "leave 0 local steps and 4 minibatches"),
        ("mixvr:budget=1", "leave 0 local steps and 1 minibatches"),
        ("mixvr:sync_fraction=0", r"must be in \(0, 1\), got"),
        ("mixvr:sync_fraction=1", r"must be in \(0, 1\), got"),
        ("mixvr:gamma=0", "gamma must be in .* got 0"),
        ("mixvr:beta=2", "beta must be in .* got 2"),
        ("mixvr:budget=many", "must be an integer"),
        ("mixvr:budget=" + "9" * 400, "is not in 1"),
        ("mixvr:budget=-3", "is not in 1"),
    ],
)
def test_invalid_options_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_method(text)


def run_config(text: str, **values: object) -> RunConfig:
    method = parse_method(text)
    return RunConfig(**apply_method_config(method, values | {"method": method.to_spec()}, ()))


def test_step_coefficients_follow_the_schedule() -> None:
    theory = MixVr(schedule=MixVrSchedule.THEORY)
    assert theory.step_coefficients(1) == (1.0, 2 / 3, 1.0)
    assert theory.step_coefficients(8) == (8.0, 0.2, 0.125)
    fixed = MixVr(schedule=MixVrSchedule.FIXED, gamma=0.9, beta=0.2)
    assert (fixed.step_coefficients(1), fixed.step_coefficients(8)) == ((1.0, 0.9, 1.0), (1.0, 0.9, 0.2))


def test_single_worker_without_noise_finds_the_minimum() -> None:
    """The schedule from the paper's theory runs on a quadratic, with η = 1/(8 L T)."""
    scales = torch.tensor([1.0, 0.5, 0.1])
    model = nn.Linear(3, 1, bias=False)
    with torch.no_grad():
        model.weight.fill_(1.0)

    def loss() -> torch.Tensor:
        return 0.5 * (scales * model.weight[0] ** 2).sum()

    steps = 400
    optimizer = MixVR(model, lr=1 / (8 * steps), minibatch=lambda: loss)
    optimizer._method = MixVr(schedule=MixVrSchedule.THEORY)
    optimizer.state[model.weight]["d"].copy_(scales)  # The initial gradient.
    losses = [float(optimizer.step(loss)) for _ in range(steps)]
    assert optimizer.param_groups[0]["t"] == steps + 1
    assert losses[-1] < 0.02 * losses[0]
    with pytest.raises(TypeError, match="closure"):
        optimizer.step()


@pytest.mark.parametrize(
    ("text", "lr"),
    [
        ("mixvr:budget=5,sync_fraction=0.3,schedule=theory", 0.001),
        ("mixvr:budget=4,schedule=fixed,gamma=0.8,beta=0.3", 0.1),
    ],
)
def test_simulated_iterates_match_the_reference(text: str, lr: float) -> None:
    """The workers differ in speed, so the slowest one is the last in every round."""
    task, method = load_task("digits", batch_size=16, lr=lr), parse_method(text)
    assert isinstance(method, MixVr)
    for synchronizations in (1, 6):
        config = run_config(text, rounds=2 * synchronizations, seed=3, final_round=FinalRound.NONE)
        result = Simulation(SimulationPlan(task, config, 3, (LinkSpec(),) * 3, (0.01, 0.05, 7.0))).run()
        expected = mixvr_iterates(task, method, 3, synchronizations, seed=3)
        distance = np.linalg.norm(expected[-1] - expected[0])
        for vector in result.vectors:
            assert np.linalg.norm(vector[: expected[-1].size] - expected[-1]) < 1e-3 * distance


def status_at(open_round: int, text: str = "mixvr:budget=8,sync_fraction=0.25") -> Any:
    return SimpleNamespace(method=parse_method(text), open_round=open_round)


def make_optimizer(model: nn.Module, loss: Any) -> MixVR:
    return MixVR(model, lr=0.1, minibatch=lambda: loss)


def begin_round(optimizer: MixVR, open_round: int) -> bool:
    """Let a new worker pass the round before `open_round`, and return whether its next contribution is complete."""
    assert optimizer.prepare_round(status_at(open_round - 1))
    return optimizer.prepare_round(status_at(open_round))


def test_run_of_another_method_is_rejected() -> None:
    model = nn.Linear(2, 1)
    with pytest.raises(ConfigError, match="the run's method is dppf, not mixvr"):
        make_optimizer(model, model.weight.sum).prepare_round(status_at(1, "dppf"))


@pytest.mark.parametrize(("open_round", "t"), [(1, 1), (2, 1), (3, 8), (4, 8), (81, 281)])
def test_new_worker_starts_at_the_step_count_of_the_others(open_round: int, t: int) -> None:
    """Each synchronization has ⌊(1 − α)K⌋ local steps and one of its own. Odd rounds have no steps."""
    model = nn.Linear(2, 1)
    optimizer = make_optimizer(model, lambda: model.weight.sum())
    assert begin_round(optimizer, open_round) == (open_round % 2 == 1)
    assert optimizer.param_groups[0]["t"] == t


@pytest.mark.parametrize(("marker", "expected"), [(9.0, 5.0), (7.0, 1.0), (8.98, 1.0)])
def test_averaged_estimator_is_adopted_only_if_all_contributors_refreshed_it(marker: float, expected: float) -> None:
    """Nobody may have contributed to round 9, or a worker that has stopped may have repeated the d of round 7."""
    model = nn.Linear(1, 1, bias=False)
    optimizer = make_optimizer(model, lambda: model.weight.sum())
    model.get_buffer("mixvr_d").fill_(5.0)
    model.get_buffer("mixvr_d_round").fill_(marker)
    begin_round(optimizer, 10)
    assert optimizer.state[model.weight]["d"].item() == expected


def test_estimator_follows_weights_that_were_overwritten() -> None:
    """A catch-up after an absence or a recovery overwrites the weights."""
    model = nn.Linear(3, 1, bias=False)

    def loss() -> torch.Tensor:
        return (model.weight**4).sum()

    optimizer = make_optimizer(model, loss)
    begin_round(optimizer, 6)
    for _ in range(3):
        with torch.no_grad():
            model.weight.copy_(torch.randn(1, 3))
        optimizer.step(loss)
        torch.testing.assert_close(optimizer.state[model.weight]["d"], 4 * model.weight.detach()[0] ** 3)


def test_parameters_that_are_not_float32_are_rejected() -> None:
    model = nn.Linear(2, 1).to(torch.bfloat16)
    with pytest.raises(ConfigError, match="float32"):
        make_optimizer(model, lambda: model.weight.sum())


# --- Methods whose workers keep their own weights -----------------------------------------------------------


def test_corrections_do_not_move_a_worker_that_ignores_catch_up() -> None:
    """The abandoned term never moved such a worker, so there is nothing to undo."""
    model = nn.Linear(3, 1, bias=False)
    view = FlatModel(model)
    engine = WorkerStateMachine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
    session = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
    engine.run.config = RunConfig(method="dppf")
    [model_sync] = session.model_syncs
    before, replica, correction = view.read_parameters(), np.zeros(3, np.float32), np.ones(3, np.float32)
    for update in (
        CorrectionUpdate(slice(0, correction.size), correction),
        CorrectionUpdate(np.array([0, 2]), -correction[:2]),
        CatchUpUpdate(slice(0, correction.size), replica, correction, None, long_absence=False),
    ):
        session.communicator.deliver_to_training_thread([update])
        merge_pending(model_sync)
        np.testing.assert_array_equal(view.read_parameters(), before)


def test_optimizer_state_survives_a_state_dict_round_trip() -> None:
    model = nn.Linear(3, 1)
    optimizer = make_optimizer(model, lambda: model.weight.sum())
    begin_round(optimizer, 2)
    for _ in range(3):
        optimizer.step(lambda: (model.weight**2).sum())
    restored = make_optimizer(model, lambda: model.weight.sum())
    restored.load_state_dict(optimizer.state_dict())
    assert restored.param_groups[0]["t"] == 4
    assert str(restored.state_dict()) == str(optimizer.state_dict())
    assert not restored.prepare_round(status_at(2))
    assert restored.param_groups[0]["steps_left"] == 3
    torch.testing.assert_close(restored.state[model.weight]["d"], optimizer.state[model.weight]["d"])


def test_loss_with_restarted_workers_is_close_to_the_loss_without() -> None:
    """A new worker's estimator must match the model that the worker received."""
    task = load_task("digits", batch_size=16)
    config = run_config("mixvr:budget=8,schedule=fixed", rounds=60, seed=3)
    results = []
    for churn in (0.0, 0.34):
        crashes = WorkerChurn(churn, interval_s=0.4, downtime_s=0.1)
        plan = SimulationPlan(task, config, 3, (LinkSpec(),) * 3, (0.01,) * 3, churn=crashes, eval_every=10)
        result = Simulation(plan).run()
        counts = {key: sum(worker["contributions"][key] for worker in result.workers) for key in CONTRIBUTION_COUNTS}
        assert counts["sent"] == counts["included"] + counts["deferred"] + counts["outstanding"]
        results.append((result.deaths, result.evaluations[-1].loss))
    (no_deaths, stable_loss), (deaths, churn_loss) = results
    assert no_deaths == 0
    assert deaths >= 3
    assert churn_loss < 1.5 * stable_loss


def test_slow_worker_that_joins_late_takes_part_in_the_rounds() -> None:
    """The other worker completes several rounds during each of its steps, and rounds do not wait for a new worker."""
    config = run_config("mixvr:budget=4,schedule=fixed", rounds=40, final_round=FinalRound.NONE)
    simulation = Simulation(SimulationPlan(load_task("digits"), config, 2, (LinkSpec(),) * 2, (0.01, 0.3)))
    slow = simulation._workers[1]

    def restart() -> None:
        slow.alive = False
        simulation._network.disconnect(slow)
        simulation._events.call_later(0.05, lambda: simulation._replace_worker(slow))

    simulation._events.call_later(1.0, restart)
    assert simulation.run().workers[1]["contributions"]["included"] >= 20


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_real_workers_lose_one_and_end_with_one_model(processes: Processes, tmp_path: Path, shards: int) -> None:
    """The server sends the method to the workers. With two shards, the first server holds w and d."""
    common = (
        "--method",
        "mixvr:budget=4,schedule=fixed",
        "--min-workers",
        "3",
        "--run-name",
        "r",
        "--worker-timeout",
        "4s",
    )
    common += ("--recovery-timeout", "1s")  # This limits the wait for the killed worker at the end.
    servers = []
    for i in range(shards):
        flags = ("--shard", f"{i}/{shards}") if shards > 1 else ()
        servers.append(processes.server(*common, *flags, *(("--rounds", "50") if i == 0 else ())))
    arguments = (";".join(server.address for server in servers), "--task", "tiny_task:Tiny")
    workers = []
    for i in range(3):
        flags = ("--name", f"w{i}", "--step-time", "10ms", "--threads", "1", "--save-model", str(tmp_path / f"{i}"))
        workers.append(processes.loscar("join", *arguments, *flags, cwd=SCRIPTS))
    wait_until(lambda: status_of(servers[0].address).round >= 5, "rounds advance")
    workers[2].signal_group(signal.SIGKILL)
    assert [worker.wait() for worker in workers[:2]] == [0, 0]
    assert (tmp_path / "0").read_bytes() == (tmp_path / "1").read_bytes()
    assert "MissingStateError" not in servers[0].err


@pytest.mark.slow
def test_terminated_task_worker_can_join_again(processes: Processes) -> None:
    server = processes.server("--method", "mixvr:budget=4,schedule=fixed", "--min-workers", "1")
    flags = ("--task", "tiny_task:Tiny", "--name", "w", "--step-time", "10ms")
    for _ in range(2):
        goal = status_of(server.address).round + 10
        worker = processes.loscar("join", server.address, *flags, cwd=SCRIPTS)
        wait_until(lambda goal=goal: status_of(server.address).round >= goal, "rounds advance")
        worker.signal(signal.SIGTERM)
        assert worker.wait() == 128 + signal.SIGTERM, worker.err


class Quadratic:
    """A worker without noise, whose estimator must therefore always equal the gradient x."""

    def __init__(self, address: str, name: str) -> None:
        self.model = nn.Linear(3, 1, bias=False)
        self.optimizer = MixVR(self.model, lr=0.01, minibatch=lambda: self.loss)
        self.session = loscar.join(address, self.model, name=name)

    def loss(self) -> torch.Tensor:
        return 0.5 * self.model.weight.square().sum()

    def train_until(self, open_round: int) -> list[float]:
        """Train until the even round `open_round` has opened, and return x, w and d at its start."""
        while self.optimizer.synchronize(self.session):
            d = self.optimizer.state[self.model.weight]["d"]
            if self.session.status.open_round >= open_round:
                torch.testing.assert_close(d, self.model.weight.detach()[0])
                return [*self.model.weight[0].tolist(), *self.model.get_buffer("mixvr_w").tolist(), *d.tolist()]
            self.session.step(self.optimizer.step(self.loss))
        raise AssertionError("the run has ended")


QUADRATIC_FLAGS = ("--method", "mixvr:budget=4,schedule=fixed,gamma=0.3", "--min-workers", "1", "--run-name", "r")


def test_late_worker_receives_w_and_d(processes: Processes) -> None:
    server = processes.server(*QUADRATIC_FLAGS)
    first = Quadratic(server.address, "first")
    with closing(first.session):
        state = first.train_until(10)
        assert state[:3] != state[3:6], "w equals x, so a worker could guess it"
        late = Quadratic(server.address, "late")
        with closing(late.session), ThreadPoolExecutor(1) as pool:
            assert late.model.get_buffer("mixvr_w").tolist() == state[3:6]
            assert late.model.get_buffer("mixvr_d").tolist() == state[6:]
            late_state = pool.submit(late.train_until, 30)
            wait_until(lambda: late.session.status.contributions["sent"], "the late worker contributes")
            assert first.train_until(30) == late_state.result() != state


def test_restarted_server_continues_with_the_same_iterates(processes: Processes) -> None:
    states = []
    for restarts in (False, True):
        server = processes.server(*QUADRATIC_FLAGS)
        torch.manual_seed(0)
        worker = Quadratic(server.address, "w")
        with closing(worker.session):
            worker.train_until(6)
            if restarts:
                server.signal(signal.SIGKILL)
                server.wait()
                worker.session.set_address(processes.server(*QUADRATIC_FLAGS).address)
            states.append(worker.train_until(12))
    assert states[0] == states[1]


def test_worker_without_the_optimizer_is_rejected(processes: Processes) -> None:
    server = processes.server(*QUADRATIC_FLAGS)
    with pytest.raises(ConfigError, match="lacks its buffers"):
        loscar.join(server.address, nn.Linear(3, 1))
