"""Tests of workers whose machines round differently, and of buffers that change in training, with real servers."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.utils.parametrizations import spectral_norm

import loscar
from loscar_core.errors import ModelMismatchError
from tests.harness.processes.commands import Processes, status_of, wait_until

pytestmark = pytest.mark.timeout(100)

WIDTH = 16


class Codebook(nn.Module):
    """A codebook that tracks the data with running means outside autograd, as common implementations do."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("codes", torch.randn(4, WIDTH))
        self.register_buffer("used", torch.zeros(4))
        self.register_buffer("started", torch.tensor(False))

    def forward(self, x: Tensor) -> Tensor:
        nearest = torch.cdist(x.detach(), self.codes).argmin(1)
        if self.training:
            self.started.data.fill_(True)
            chosen = nn.functional.one_hot(nearest, 4).float()
            self.used.data.lerp_(chosen.sum(0), 0.1)
            means = chosen.t() @ x.detach() / chosen.sum(0).clamp(min=1)[:, None]
            self.codes.data.lerp_(means, 0.1)
        return x + (self.codes[nearest] - x).detach()


class MachineDependentModel(nn.Module):
    """A model as one of several machines builds it, with its own seed and tables that differ in the last bits."""

    def __init__(self, machine: int, base: float = 1.0) -> None:
        super().__init__()
        torch.manual_seed(machine)
        at, by = torch.arange(300.0)[:, None], torch.exp(torch.arange(0, WIDTH, 2) * -0.57)
        table = torch.cat([torch.sin(at * by), torch.cos(at * by)], 1)
        self.register_buffer("table", (table.view(torch.int32) ^ machine).view(torch.float32))
        self.register_buffer("rotary", by * (1 + machine * 2**-23))
        self.register_buffer("mask", torch.full((5, 5), -torch.inf).triu(1))
        self.register_buffer("order", torch.randperm(WIDTH))
        self.seeds = nn.Parameter(torch.randint(0, 1 << 30, (2,)), requires_grad=False)
        frozen = torch.linspace(-base, base, WIDTH * WIDTH).reshape(WIDTH, WIDTH)
        self.base = nn.Parameter((frozen.view(torch.int32) ^ machine).view(torch.float32), requires_grad=False)
        self.first = spectral_norm(nn.Linear(WIDTH, WIDTH))
        self.norm = nn.BatchNorm1d(WIDTH)
        self.book = Codebook()
        self.last = nn.Linear(WIDTH, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = (x + self.table[: len(x)])[:, self.order] @ self.base
        return self.last(self.book(self.norm(self.first(x)).relu()))


class Worker:
    def __init__(self, machine: int) -> None:
        self.name = f"w{machine}"
        self.model = MachineDependentModel(machine)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.data = torch.Generator().manual_seed(machine)

    def step(self, session: loscar.Session) -> None:
        x = torch.randn(8, WIDTH, generator=self.data)
        loss = (self.model(x) - x[:, :1]).square().mean()
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        session.step(loss=loss)

    def train(self, server: str, gate: threading.Event | None = None, **options: Any) -> dict[str, Tensor]:
        """Train until the run finishes and return the final state."""
        with loscar.join(server, self.model, name=self.name, **options) as session:
            if gate is not None:
                gate.set()
            while not session.finished:
                self.step(session)
        return self.model.state_dict()


def assert_equal_states(one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    for name, tensor in one.items():
        assert tensor.dtype == other[name].dtype, name
        assert tensor.numpy().tobytes() == other[name].numpy().tobytes(), name


def test_heterogeneous_machines_end_with_the_same_model(processes: Processes) -> None:
    """This includes a machine that joins in the middle of the run, after another server took over."""
    flags: tuple[str, ...] = ("--run-name", "unlike", "--min-workers", "2", "--recovery-timeout", "2s")
    flags += ("--start-delay", "0.5s")  # The workers train apart for so long, and their spectral norms drift.
    server = processes.server(*flags)
    workers = [Worker(machine) for machine in range(3)]
    started = [threading.Event() for _ in workers]
    with ThreadPoolExecutor(3) as pool:
        futures = [pool.submit(w.train, server.address, gate) for w, gate in zip(workers[:2], started, strict=False)]
        for gate in started[:2]:
            assert gate.wait(60)
        initial = {name: buffer.clone() for name, buffer in workers[0].model.named_buffers()}
        wait_until(lambda: workers[0].model.book.started and workers[1].model.book.started, "both workers train")
        wait_until(lambda: status_of(server.address).round >= 2, "both workers have a round")
        server.popen.kill()
        server.wait()
        server = processes.server(*flags, listen=server.address)
        futures.append(pool.submit(workers[2].train, server.address, started[2]))
        assert started[2].wait(60)
        wait_until(lambda: len(status_of(server.address).members) == 3, "all workers are connected")
        server.end_run()
        first, *others = (end.result(60) for end in futures)
    assert len(others) == 2
    for other in others:
        assert_equal_states(first, other)
    for name in ("table", "rotary", "mask", "order"):
        assert first[name].numpy().tobytes() == initial[name].numpy().tobytes(), (
            f"{name} keeps the first worker's values"
        )
    assert not torch.equal(first["book.codes"], initial["book.codes"]), "the changes from training are kept"
    assert first["book.started"]
    weight = workers[0].model.eval().first.weight.detach()
    assert torch.linalg.matrix_norm(weight, 2) == pytest.approx(1, abs=0.2)


def test_the_saved_model_has_the_buffers(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "5", "--linger", "60s")
    worker = Worker(0)
    final = worker.train(server.address)
    out = tmp_path / "model.safetensors"
    assert processes.loscar("fetch", server.address, "--output", str(out)).wait() == 0
    saved = load_file(out)
    assert_equal_states(saved, final)
    worker.model.load_state_dict(saved)


def test_different_base_model_is_rejected_with_the_tensor_name(processes: Processes) -> None:
    server = processes.server("--min-workers", "2")
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(loscar.join, server.address, MachineDependentModel(0), name="first")
        wait_until(lambda: status_of(server.address).members, "the first worker has joined")
        with pytest.raises(
            ModelMismatchError, match=r"frozen base float32\[16x16\] has other values: length"
        ) as raised:
            loscar.join(server.address, MachineDependentModel(1, base=2.0))
        assert "pretrained weights" in raised.value.hint
        second = loscar.join(server.address, MachineDependentModel(1), name="second")
        first.result(60).close()
        second.close()
