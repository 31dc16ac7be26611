"""Tests of the warnings about an attached script's batches and learning rate schedule."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD

import loscar
from loscar._hooks import modules
from tests.harness.processes.commands import Processes, Server
from tests.harness.protocol.session_engine import leader_of

pytestmark = pytest.mark.usefixtures("no_earlier_optimizers")


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.position = nn.Embedding(4, 6)
        self.weight = nn.Parameter(torch.randn(6, 6))

    def forward(self, mask: Tensor, batch: dict[str, Tensor]) -> Tensor:
        return ((batch["x"] + self.position(torch.arange(4))) @ self.weight * mask).square().mean()


def call_module(model: Any, x: Tensor) -> Any:
    return model(torch.ones(6), batch={"x": x})


def call_forward(model: Any, x: Tensor) -> Any:
    """Bypass `__call__`, so that the only module that is called sees nothing but constant positions."""
    return model.forward(torch.ones(6), {"x": x})


def fingerprint(
    server: Server, make_forward: Callable[[Net], Callable[[Tensor], Tensor]], weight_seed: int, data_seed: int
) -> int:
    """Train for three steps, leave the run, and return the fingerprint that the worker has reported."""
    data = torch.Generator().manual_seed(data_seed)
    with torch.random.fork_rng(devices=[]), loscar.attach(server.address) as run:
        torch.manual_seed(weight_seed)
        model = Net()
        forward = make_forward(model)
        optimizer = SGD(model.parameters(), lr=0.01)
        for _ in range(3):
            forward(torch.randn(4, 6, generator=data)).backward()
            optimizer.step()
            optimizer.zero_grad()
        assert len(modules._thread_ids) == 1, "only the samples are counted in later steps"
        assert run.session is not None
        run.session.close()
    return leader_of(run.session).servers.stats.batch_fingerprint


@pytest.mark.slow
def test_fingerprint_is_equal_only_for_identical_batches(processes: Processes) -> None:
    """The later workers take their second step with the run's weights."""
    server = processes.server("--min-workers", "1")
    first, same, different = (
        fingerprint(server, lambda model: lambda x: call_module(model, x), weight_seed, data_seed)
        for weight_seed, data_seed in ((0, 0), (1, 0), (0, 1))
    )
    assert first == same
    assert len({0, first, different}) == 3
    assert not fingerprint(server, lambda model: lambda x: call_forward(model, x), 0, 0), "constants show nothing"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
@pytest.mark.parametrize("compiled", ["module", "in place", "function"])
def test_fingerprint_causes_no_graph_break_and_no_recompilation(processes: Processes, compiled: str) -> None:
    server = processes.server("--min-workers", "1")
    graphs = []

    def backend(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph.forward

    def make_forward(model: Any) -> Callable[[Tensor], Tensor]:
        torch.compiler.reset()
        if compiled == "function":
            return torch.compile(lambda x: call_module(model, x), backend=backend, fullgraph=True)
        if compiled == "module":
            model = torch.compile(model, backend=backend, fullgraph=True)
        else:
            model.compile(backend=backend, fullgraph=True)
        return lambda x: call_module(model, x)

    first, same, different = (fingerprint(server, make_forward, 0, data_seed) for data_seed in (0, 0, 1))
    assert first == same
    assert len({0, first, different}) == (3 if compiled == "module" else 1)
    assert len(graphs) == 3
