"""Tests that the parts of the training rule fit together, and that `--method paper` has none of the additions."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from loscar_cli.main import build_parser, main
from loscar_cli.options import read_run_config
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.server.effects import LogLine
from loscar_core.worker.current_round import WorkerRound
from tests.harness.protocol.scripted_server import ScriptedServer

SIZE = 1000


def start_split_run(flags: str) -> ScriptedServer:
    config = read_run_config(build_parser("server").parse_args(["server", "--split-work", *flags.split()]))
    settings = {name: getattr(config, name) for name in RunConfig.__dataclass_fields__}
    return ScriptedServer(num_parameters=SIZE, config=settings).start(1, 2)


def play_round(
    server: ScriptedServer, deltas: np.ndarray, steps: tuple[int, int] = (16, 16), stride: int = 1
) -> np.ndarray:
    """Let two workers send their rows of `deltas`, and return the change of the global model."""
    machine = server.machine
    assert machine.replica is not None
    assert machine.current_round is not None
    plan = machine.current_round.plan
    before = machine.replica.vector.copy()
    for peer, delta, count in zip((1, 2), deltas, steps, strict=True):
        worker = WorkerRound(plan, machine.config.seed, SIZE, 0, machine.limits.sizes)
        values = delta[plan.indexer(machine.config.seed, SIZE)].astype(np.float32)
        for message in worker.contribute(values, np.empty(0, np.float32)).messages:
            totals = {"total_steps": count * plan.round, "run_steps": stride * max(steps) * plan.round}
            server.send(peer, replace(message, **totals, update_steps=count, loss=1.0))
    for peer in (1, 2):
        server.drained(peer)
    return machine.replica.vector - before


@pytest.mark.parametrize("flags", ["", "--selection topk"])
def test_paper_takes_the_plain_mean_of_unequal_workers_and_of_huge_updates(flags: str) -> None:
    server = start_split_run(f"--method paper {flags}")
    for factor in [1] * 20 + [50] * 10:
        deltas = np.outer([1, 2 * factor], np.linspace(0.01, 0.02, SIZE))
        change = play_round(server, deltas, steps=(16, 4))
        selected = np.flatnonzero(change)
        assert selected.size == 0.3 * SIZE
        np.testing.assert_allclose(change[selected], deltas.mean(axis=0)[selected], rtol=1e-2)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("server --aggregation adaptive", "--aggregation adaptive is not paper"),
        ("server --divergence-factor 5", "--divergence-factor is not for method paper"),
        ("launch --outer-step auto -- true", "--outer-step auto is not paper"),
        ("run --wire-dtype int8", "--wire-dtype int8 is not paper"),
        ("simulate --selection range", "--selection must be random or topk"),
        ("loadtest --wire-dtype auto", "--wire-dtype auto is not paper"),
    ],
)
def test_option_that_contradicts_the_paper_is_rejected_before_any_file_is_written(
    command: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    name, *flags = command.split()
    assert main([name, "--method", "paper", *flags]) == ConfigError.exit_code
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("selection", ["range", "topk", "random"])
@pytest.mark.parametrize("stride", [1, 2], ids=["accumulation", "whole steps"])
def test_steady_update_moves_the_model_as_far_as_on_one_machine(selection: str, stride: int) -> None:
    """Like all shards but the first, this server gets no reports about micro-batches."""
    server = start_split_run(f"--selection {selection} --density 0.5 --wire-dtype float32")
    for _ in range(24):
        change = play_round(server, np.ones((2, SIZE)), stride=stride)
    rate_factor = TrainingPolicy.for_run(server.machine.config).learning_rate_factor(num_workers=2, stride=stride)
    assert rate_factor * change.max() == pytest.approx(stride, rel=0.03)
    line = f"the outer step has momentum but no whitening because of --selection {selection}"
    assert (line in [logged.text for logged in server.logged(LogLine)]) == (selection == "random")


def test_outer_momentum_does_not_amplify_the_noise_of_workers_that_share_each_step() -> None:
    """The gradients are pure noise, so only the optimizers' momentum makes consecutive updates similar."""
    server = start_split_run("--density 1 --wire-dtype float32")
    rng = np.random.default_rng(0)
    momenta, sent, moved = np.zeros((2, SIZE)), np.zeros(SIZE), np.zeros(SIZE)
    for _ in range(40):
        deltas = np.zeros((2, SIZE))
        for _ in range(6):
            momenta = 0.9 * momenta + rng.normal(size=(2, SIZE))
            deltas += momenta
        sent += deltas.mean(axis=0)
        moved += play_round(server, deltas, steps=(6, 6))
    assert 0.9 < np.linalg.norm(moved) / np.linalg.norm(sent) < 1.35


def test_load_test_rejects_a_method_that_needs_a_real_optimizer(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["loadtest", "--method", "mixvr"]) == ConfigError.exit_code
    assert "needs its own optimizer" in capsys.readouterr().err
