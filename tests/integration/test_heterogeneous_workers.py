"""Workers whose machines compute other last bits, and models with buffers that change in training: real servers and
sessions."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import Processes, status_of, wait_until
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.utils.parametrizations import spectral_norm

import loscar
from loscar_core.errors import ModelMismatchError

pytestmark = pytest.mark.timeout(100)

WIDTH = 16


class Codebook(nn.Module):
    """Codes that follow the data by running means, behind autograd's back, as in common implementations."""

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


class Unlike(nn.Module):
    """As built on one machine of several: no seed in common, and tables with other last bits."""

    def __init__(self, machine: int, base: float = 1.0) -> None:
        super().__init__()
        torch.manual_seed(machine)
        at, by = torch.arange(300.0)[:, None], torch.exp(torch.arange(0, WIDTH, 2) * -0.57)
        table = torch.cat([torch.sin(at * by), torch.cos(at * by)], 1)
        self.register_buffer("table", (table.view(torch.int32) ^ machine).view(torch.float32))
        self.register_buffer("rotary", by * (1 + machine * 2**-23), persistent=False)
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
        self.model = Unlike(machine)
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
        """Until the run is over; returns the final model, with the buffers that `state_dict` lacks."""
        with loscar.join(server, self.model, name=self.name, **options) as session:
            if gate is not None:
                gate.set()
            while not session.finished:
                self.step(session)
        return {**self.model.state_dict(), **dict(self.model.named_buffers())}


def require_equal(one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    for name, tensor in one.items():
        assert tensor.dtype == other[name].dtype, name
        assert tensor.numpy().tobytes() == other[name].numpy().tobytes(), name


def test_unlike_machines_end_with_one_model(processes: Processes) -> None:
    """So does a machine that comes in the middle of the run, after another server took over."""
    flags = ("--run-name", "unlike", "--min-workers", "2", "--recovery-timeout", "2s")
    server = processes.server(*flags)
    workers = [Worker(machine) for machine in range(3)]
    begun = [threading.Event() for _ in workers]
    with ThreadPoolExecutor(3) as pool:
        ends = [pool.submit(w.train, server.address, gate) for w, gate in zip(workers[:2], begun, strict=False)]
        for gate in begun[:2]:
            assert gate.wait(60)
        given = {name: buffer.clone() for name, buffer in workers[0].model.named_buffers()}
        wait_until(lambda: workers[0].model.book.started and workers[1].model.book.started, "both train")
        server.popen.kill()
        server.wait()
        server = processes.server(*flags, listen=server.address)
        ends.append(pool.submit(workers[2].train, server.address, begun[2]))
        assert begun[2].wait(60)
        wait_until(lambda: len(status_of(server.address).members) == 3, "all are back")
        server.end_run()
        first, *others = (end.result(60) for end in ends)
    assert len(others) == 2
    for other in others:
        require_equal(first, other)
    for name in ("table", "rotary", "mask", "order"):
        assert first[name].numpy().tobytes() == given[name].numpy().tobytes(), f"{name} is as the first worker had it"
    assert not torch.equal(first["book.codes"], given["book.codes"]), "what training changed was kept"
    assert first["book.started"]
    weight = workers[0].model.eval().first.weight.detach()
    assert torch.linalg.matrix_norm(weight, 2) == pytest.approx(1, abs=0.2)


def test_the_saved_model_has_the_buffers(processes: Processes, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "5", "--linger", "60s")
    worker = Worker(0)
    final = worker.train(server.address)
    out = tmp_path / "model.safetensors"
    assert processes.loscar("fetch", "--server", server.address, "--output", str(out)).wait() == 0
    saved = load_file(out)
    require_equal(saved, final)
    lacking = worker.model.load_state_dict(saved, strict=False)
    assert lacking.missing_keys == ["base"]
    assert not lacking.unexpected_keys


def test_a_saved_worker_comes_back_with_what_training_changed(processes: Processes) -> None:
    """Also where that is a frozen parameter, as in a teacher that follows its student."""
    server = processes.server("--run-name", "again", "--min-workers", "1")
    worker = Worker(0)
    with loscar.join(server.address, worker.model, name="w") as session:
        for _ in range(20):
            worker.step(session)
            with torch.no_grad():
                worker.model.base.lerp_(worker.model.first.weight, 0.1)
        state, model = session.state_dict(), worker.model.state_dict()
        session.close()
    again = Worker(1)
    again.model.load_state_dict(model)
    with loscar.join(server.address, again.model, state_dict=state) as session:
        assert session.steps == 20
        assert again.model.book.started
        again.step(session)
        session.close()
    other = Worker(2)
    with pytest.raises(ModelMismatchError, match=r"frozen base float32\[16x16\] has other values"):
        loscar.join(server.address, other.model, state_dict=state)


def test_another_base_model_is_refused_by_name(processes: Processes) -> None:
    server = processes.server("--min-workers", "2")
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(loscar.join, server.address, Unlike(0), name="first")
        wait_until(lambda: status_of(server.address).members, "the first worker is there")
        with pytest.raises(
            ModelMismatchError, match=r"frozen base float32\[16x16\] has other values: length"
        ) as raised:
            loscar.join(server.address, Unlike(1, base=2.0))
        assert "pretrained weights" in raised.value.hint
        second = loscar.join(server.address, Unlike(1), name="second")
        first.result(60).close()
        second.close()
