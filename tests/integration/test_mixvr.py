"""Local MixVR: its budget, its weights, and workers that come late."""

from __future__ import annotations

import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from paths import HARNESS
from processes import Processes, status_of, wait_until
from torch import nn

from loscar._torch.flat_model import FlatModel
from loscar.optim.mixvr import MixVR
from loscar.tasks import load_task
from loscar_core.errors import ConfigError
from loscar_core.methods import apply_method_config, parse_method
from loscar_core.methods.mixvr import MixVr, MixVrSchedule
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.history import Position
from loscar_core.selection.selectors import SelectionKind
from loscar_core.worker.effects import CatchUpUpdate, CorrectionUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.result import Churn, SimulationPlan
from loscar_lab.simulator.simulator import Simulation
from loscar_lab.simulator.worker import SimulatedSync
from loscar_netem.link_spec import LinkSpec


@pytest.mark.parametrize(
    ("budget", "share", "local", "averaging"), [(16, 0.1, 14, 2), (10, 0.1, 9, 1), (2, 0.5, 1, 1), (100, 0.29, 71, 29)]
)
def test_the_budget_is_split(budget: int, share: float, local: int, averaging: int) -> None:
    method = MixVr(budget, share)
    assert (method.local_steps, method.averaging_batches) == (local, averaging)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("mixvr:budget=4,sync_fraction=0.9", "leave 0 local steps and 4 minibatches"),
        ("mixvr:budget=1", "leave 0 local steps and 1 minibatches"),
        ("mixvr:sync_fraction=0", "outside \\(0, 1\\)"),
        ("mixvr:sync_fraction=1", "outside \\(0, 1\\)"),
        ("mixvr:gamma=0", "gamma=0 is outside"),
        ("mixvr:beta=2", "beta=2 is outside"),
        ("mixvr:budget=many", "not an integer"),
        ("mixvr:budget=" + "9" * 400, "is not in 1"),
        ("mixvr:budget=-3", "is not in 1"),
    ],
)
def test_bad_options_are_refused(text: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        parse_method(text)


def run_config(text: str, **values: object) -> RunConfig:
    method = parse_method(text)
    return RunConfig(**apply_method_config(method, values | {"method": method.to_spec()}, ()))


def test_its_local_steps_are_the_budget_s() -> None:
    config = run_config("mixvr:budget=8,sync_fraction=0.25")
    assert (config.local_steps, config.overlap_steps, config.selection) == (6, 0, SelectionKind.ALL)
    with pytest.raises(ConfigError, match="--local-steps 5 is not mixvr, which has 6"):
        apply_method_config(parse_method("mixvr:budget=8,sync_fraction=0.25"), {"local_steps": 5}, ["local_steps"])


def test_weights() -> None:
    theory = MixVr()
    assert theory.step_coefficients(1) == (1.0, 2 / 3, 1.0)
    assert theory.step_coefficients(8) == (8.0, 0.2, 0.125)
    fixed = MixVr(schedule=MixVrSchedule.FIXED, gamma=0.9, beta=0.2)
    assert (fixed.step_coefficients(1), fixed.step_coefficients(8)) == ((1.0, 0.9, 1.0), (1.0, 0.9, 0.2))


def test_alone_and_without_noise_it_finds_the_minimum() -> None:
    """The theory's schedule on a quadratic, with η = 1/(8 L T)."""
    scales = torch.tensor([1.0, 0.5, 0.1])
    model = nn.Linear(3, 1, bias=False)
    with torch.no_grad():
        model.weight.fill_(1.0)

    def loss() -> torch.Tensor:
        return 0.5 * (scales * model.weight[0] ** 2).sum()

    steps = 400
    optimizer = MixVR(model, lr=1 / (8 * steps), minibatch=lambda: loss)
    optimizer.state[model.weight]["d"].copy_(scales)  # the gradient at the start
    losses = [float(optimizer.step(loss)) for _ in range(steps)]
    assert optimizer.param_groups[0]["t"] == steps + 1
    assert losses[-1] < 0.02 * losses[0]
    with pytest.raises(TypeError, match="closure"):
        optimizer.step()


def half_at(round: int, text: str = "mixvr") -> Any:
    """What an optimizer sees of a session that has begun in that round."""
    joined = {"joined_at_start": round == 0, "position": Position(1, round)}
    return SimpleNamespace(method=parse_method(text), round=0, **joined)


def optimizer_of(model: nn.Module, loss: Any) -> MixVR:
    return MixVR(model, lr=0.1, minibatch=lambda: loss)


def test_the_run_s_options_count() -> None:
    model = nn.Linear(2, 1)
    optimizer = optimizer_of(model, lambda: (model.weight.sum() + model.bias) ** 2)
    optimizer.prepare_sync(half_at(0, "mixvr:budget=4,sync_fraction=0.5,schedule=fixed"))
    assert optimizer._method == parse_method("mixvr:budget=4,sync_fraction=0.5,schedule=fixed")
    with pytest.raises(ConfigError, match="the run's method is dppf, not mixvr"):
        optimizer_of(model, lambda: model.weight.sum()).prepare_sync(half_at(0, "dppf"))


@pytest.mark.parametrize("round_", [0, 1, 2, 40])
def test_a_newcomer_is_as_old_as_the_others(round_: int) -> None:
    """Each round has ⌊(1 − α)K⌋ local steps and the synchronisation's. Only at the start there is something to average
    at once."""
    model = nn.Linear(2, 1)
    optimizer = optimizer_of(model, lambda: model.weight.sum())
    vector = optimizer.prepare_sync(half_at(round_, "mixvr:budget=8,sync_fraction=0.25"))
    assert optimizer.param_groups[0]["t"] == 1 + round_ * 7
    assert (vector is None) == (round_ > 0)


def test_a_synchronisation_moves_averages_and_corrects() -> None:
    """Without noise the estimator is the gradient, at the average too; only a merged round has a synchronisation."""
    model = nn.Linear(3, 1, bias=False)

    def loss() -> torch.Tensor:
        return 0.5 * (model.weight**2).sum()

    optimizer, half = optimizer_of(model, loss), half_at(0, "mixvr:budget=4,sync_fraction=0.5,schedule=fixed")
    own = optimizer.state[model.weight]
    assert optimizer.prepare_sync(half) is not None
    assert optimizer.prepare_sync(half) is None
    for _ in range(2):
        optimizer.take_step(loss)
    assert optimizer.param_groups[0]["t"] == 4  # with the move of the synchronisation
    assert not torch.equal(own["x_prev"], model.weight)
    half.round = 1
    average = torch.tensor([[2.0, -1.0, 0.5]])
    with torch.no_grad():
        model.weight.copy_(average)
    vector = optimizer.prepare_sync(half)
    assert vector is not None
    torch.testing.assert_close(vector, torch.cat([own["w"][0], average[0]]))
    optimizer.load_average(torch.arange(6.0))
    assert (own["w"].tolist(), own["d"].tolist()) == ([[0, 1, 2]], [[3, 4, 5]])


def test_the_estimator_follows_a_model_that_was_moved() -> None:
    """As by a catch-up after an absence, or by a recovery."""
    model = nn.Linear(3, 1, bias=False)

    def loss() -> torch.Tensor:
        return (model.weight**4).sum()

    optimizer = optimizer_of(model, loss)
    optimizer.prepare_sync(half_at(6, "mixvr:schedule=fixed"))
    for _ in range(3):
        with torch.no_grad():
            model.weight.copy_(torch.randn(1, 3))
        optimizer.take_step(loss)
        torch.testing.assert_close(optimizer.state[model.weight]["d"], 4 * model.weight.detach() ** 3)


def test_parameters_that_are_not_float32_are_refused() -> None:
    model = nn.Linear(2, 1).to(torch.bfloat16)
    with pytest.raises(ConfigError, match="float32"):
        optimizer_of(model, lambda: model.weight.sum())


# --- methods whose workers have a place of their own --------------------------------------------------------


@pytest.mark.parametrize("text", ["dppf", "blend", "overlap-local-sgd"])
def test_what_is_given_back_does_not_move_who_stays(text: str) -> None:
    """Such a worker was never moved by the term that was given up."""
    model = nn.Linear(3, 1, bias=False)
    view = FlatModel(model)
    engine = WorkerEngine("w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers())
    session = SimulatedSync(view, engine, lambda _: None, clock=lambda: 0.0)
    engine._run.config = RunConfig(method=text)
    [half] = session.model_syncs
    before, anchor, gift = view.read_parameters(), np.zeros(3, np.float32), np.ones(3, np.float32)
    for update in (
        CorrectionUpdate(None, gift),
        CorrectionUpdate(np.array([0, 2]), -gift[:2]),
        CatchUpUpdate(None, anchor, gift, None, long_absence=False),
    ):
        session.communicator.deliver([update])
        half.merge_pending()
        np.testing.assert_array_equal(view.read_parameters(), before)


def test_its_state_survives() -> None:
    model = nn.Linear(3, 1)
    optimizer = optimizer_of(model, lambda: model.weight.sum())
    optimizer.prepare_sync(half_at(0))
    for _ in range(3):
        optimizer.take_step(lambda: (model.weight**2).sum())
    again = optimizer_of(model, lambda: model.weight.sum())
    again.load_state_dict(optimizer.state_dict())
    assert again.param_groups[0]["t"] == 4
    assert str(again.state_dict()) == str(optimizer.state_dict())
    assert again.prepare_sync(half_at(5, "mixvr:budget=8,sync_fraction=0.25")) is None
    assert again.param_groups[0]["t"] == 36
    torch.testing.assert_close(again.state[model.weight]["d"], optimizer.state[model.weight]["d"])


def test_workers_that_die_and_come_back_learn_as_the_others() -> None:
    """The newcomers' estimators belong to the model that they were given."""
    task = load_task("digits", batch_size=16)
    config = run_config("mixvr:budget=8,schedule=fixed", rounds=30, eval_every=10, seed=3)
    found = []
    for churn in (0.0, 0.34):
        plan = SimulationPlan(
            task, config, 3, (LinkSpec(),) * 3, (0.01,) * 3, churn=Churn(churn, interval_s=0.4, downtime_s=0.1)
        )
        result = Simulation(plan).run()
        counts = result.contributions
        assert counts["sent"] == counts["included"] + counts["deferred"] + counts["outstanding"]
        found.append((result.deaths, result.evaluations[-1].loss))
    (no_deaths, in_peace), (deaths, disturbed) = found
    assert no_deaths == 0
    assert deaths >= 3
    assert disturbed < 1.5 * in_peace


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_real_workers_lose_one_and_end_with_one_model(processes: Processes, tmp_path: Path, shards: int) -> None:
    """The server tells them the method. A run over two servers averages w and d at the first one."""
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
    common += ("--recovery-timeout", "1s")  # the end does not wait longer for the one that is lost
    servers = []
    for i in range(shards):
        own = ("--shard", f"{i}/{shards}") if shards > 1 else ()
        servers.append(processes.server(*common, *own, *(("--rounds", "25") if i == 0 else ())))
    where = ("--server", ";".join(server.address for server in servers), "--task", "tiny_task:Tiny")
    workers = []
    for i in range(3):
        own = ("--name", f"w{i}", "--step-time", "10ms", "--threads", "1", "--save-model", str(tmp_path / f"{i}"))
        workers.append(processes.loscar("worker", *where, *own, cwd=HARNESS))
    wait_until(lambda: status_of(servers[0].address).round >= 5, "rounds go on")
    workers[2].signal(signal.SIGKILL)
    assert [worker.wait() for worker in workers[:2]] == [0, 0]
    assert (tmp_path / "0").read_bytes() == (tmp_path / "1").read_bytes()
    assert "continues with its local gradient estimate" not in workers[0].err + workers[1].err
