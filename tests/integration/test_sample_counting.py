"""Tests that a worker tells the server how many samples its steps contain."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD
from torch.utils.checkpoint import checkpoint

import loscar
from loscar._sync.sample_counter import OBSERVATION_INTERVAL, SampleCounter
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes
from tests.harness.protocol.session_engine import leader_of

pytestmark = pytest.mark.usefixtures("no_earlier_optimizers")


def make_model() -> nn.Sequential:
    return nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4))


def reported(session: loscar.Session | None) -> int:
    assert session is not None
    return leader_of(session).servers.stats.samples_per_step


def with_teacher_and_evaluation(model: Any) -> None:
    nn.Linear(4, 4)(torch.ones(99, 4))
    with torch.no_grad():
        model[1](torch.ones(99, 4))
    model[1](torch.ones(6, 4))


STEPS: dict[str, tuple[Callable[[Any], object], int]] = {
    "tokens": (lambda model: model(input=torch.zeros(3, 7, dtype=torch.int64)), 21),
    "accumulation": (lambda model: [model[1](torch.ones(6, 4)) for _ in range(3)], 18),
    "submodules": (lambda model: model[1](model[0](torch.zeros(3, 7, dtype=torch.int64))), 21),
    "other passes": (with_teacher_and_evaluation, 6),
    "recomputation": (
        lambda model: checkpoint(model[1], torch.ones(6, 4), use_reentrant=False).square().sum().backward(),
        6,
    ),
}


@pytest.mark.parametrize("name", STEPS)
def test_counter_adds_up_the_inputs_of_the_trained_modules(name: str) -> None:
    model = make_model()
    counter = SampleCounter(model.parameters())
    step, expected = STEPS[name]
    counter.start_observing()
    step(model)
    assert counter.on_step() == expected
    counter.stop_observing()


@pytest.mark.parametrize("convert", [int, torch.tensor])
def test_counter_takes_any_integer_and_ignores_empty_steps(convert: Callable[[int], Any]) -> None:
    counter = SampleCounter([])
    for samples in (5, 0, 0):
        counter.report(convert(samples))
        assert counter.on_step() == 5


def test_joined_loop_reports_a_changed_batch_size_and_prefers_a_given_one(processes: Processes) -> None:
    model = nn.Linear(4, 4)
    with loscar.join(processes.server("--min-workers", "1", "--linger", "0s").address, model) as session:
        for size, steps in ((8, 1), (32, 5 * OBSERVATION_INTERVAL)):
            for _ in range(steps):
                model(torch.ones(size, 4))
                session.step()
            assert reported(session) == size
        for invalid in (-1, 2.5, "8", torch.tensor(2.5), torch.tensor([1, 2])):
            with pytest.raises(ConfigError, match="samples must be a non-negative integer"):
                session.step(samples=invalid)  # type: ignore[arg-type]
        session.step(samples=1000)
        assert reported(session) == 1000
    assert nn.Module._compiled_call_impl is None


@pytest.mark.slow
def test_attached_loop_reports_its_accumulated_samples(processes: Processes) -> None:
    with loscar.attach(processes.server("--min-workers", "1", "--linger", "0s").address) as run:
        model = nn.Linear(4, 4)
        optimizer = SGD(model.parameters(), lr=0.01)
        for _ in range(3):
            for _ in range(4):
                model(torch.ones(8, 4)).sum().backward()
            optimizer.step()
        assert reported(run.session) == 32


@pytest.mark.slow
@pytest.mark.parametrize("compiles_step", [False, True])
def test_counting_does_not_recompile(processes: Processes, compiles_step: bool) -> None:
    graphs = []

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return graph.forward

    torch._dynamo.reset()
    model = nn.Sequential(nn.Linear(4, 4), nn.ReLU())
    forward = torch.compile((lambda x: model(x)) if compiles_step else model, backend=backend, fullgraph=True)
    with loscar.join(processes.server("--min-workers", "1", "--linger", "0s").address, model) as session:
        for _ in range(2 * OBSERVATION_INTERVAL):
            forward(torch.ones(8, 4)).sum().backward()
            session.step()
        assert reported(session) == (0 if compiles_step else 8)
    assert len(graphs) == 1


@pytest.mark.slow
def test_only_a_worker_whose_samples_are_unknown_warns(processes: Processes, caplog: pytest.LogCaptureFixture) -> None:
    server = processes.server("--min-workers", "2", "--rounds", "8", "--local-steps", "5", "--linger", "0s")

    def work(name: str, samples: int | None) -> None:
        with loscar.join(server.address, nn.Linear(4, 4), name=name) as session:
            while not session.finished:
                session.step(samples=samples)

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, ("silent", "given"), (None, 8)))
    assert [message.split()[0] for message in caplog.messages if "samples=N" in message] == ["silent"]
