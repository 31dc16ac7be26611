"""Tests that a session does not change what typical training loops compute.

A run with one worker averages that worker with itself, so the result must equal that of the same loop without a
session, up to rounding in the merges. Runs with two workers must end with the same model on both.
"""

from __future__ import annotations

import importlib
import shutil
import textwrap
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import loscar
from loscar.session import Session
from tests.harness.processes.commands import Processes, Server, status_of

pytestmark = pytest.mark.timeout(150)

ROUNDS = 10
SERVER_FLAGS = ["--density", "0.3", "--local-steps", "2", "--overlap-steps", "1", "--rounds", str(ROUNDS)]
STEPS = ROUNDS * 3
"""Minimum number of steps. The number of further steps before the final round depends on thread scheduling."""


class Net(nn.Module):
    """Two layers and a normalization between tied embeddings, as in a language model."""

    def __init__(self, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        self.tokens = nn.Embedding(12, 8, dtype=dtype)
        self.inner = nn.Linear(8, 16, dtype=dtype)
        self.norm = nn.LayerNorm(16, dtype=dtype)
        self.out = nn.Linear(16, 8, dtype=dtype)
        self.head = nn.Linear(8, 12, bias=False, dtype=dtype)
        self.head.weight = self.tokens.weight

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.head(self.out(torch.tanh(self.norm(self.inner(self.tokens(tokens))))))
        return logits


def batches(seed: int, size: int = 8) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield endless batches of tokens and their successors."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        tokens = torch.randint(0, 12, (size,), generator=generator)
        yield tokens, (tokens + 1) % 12


def loss_of(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    return functional.cross_entropy(model(batch[0]).float(), batch[1])


StepCallback = Callable[[Tensor], bool]
"""Callback that a loop calls with the loss after each optimizer step. It returns whether the loop must stop."""


# --- Training loops -----------------------------------------------------------------------------------------


def adam_with_a_scheduler(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=20)
    for batch in batches(seed):
        optimizer.zero_grad()
        loss = loss_of(model, batch)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        scheduler.step()
        if after_step(loss):
            return


def accumulation_and_clipping(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9, nesterov=True)
    for number, batch in enumerate(batches(seed, 4), 1):
        loss = loss_of(model, batch)
        (loss / 3).backward()  # type: ignore[no-untyped-call]
        if number % 3 == 0:
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.05)
            assert norm > 0.05, "the clipping must take effect"
            optimizer.step()
            optimizer.zero_grad()
            if after_step(loss):
                return


def bfloat16_autocast(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for batch in batches(seed):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            assert model(batch[0]).dtype is torch.bfloat16
            loss = loss_of(model, batch)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        if after_step(loss):
            return


def gradient_scaler(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    """Use an initial scale that overflows float32 with this loss, so that some steps are skipped."""
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, growth_interval=5)
    scales = []
    for batch in batches(seed):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = 100 * loss_of(model, batch)
        scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scales.append(scaler.get_scale())
        if after_step(loss):
            assert scales[0] == 2.0**126, "no step was skipped"
            assert any(late > early for early, late in pairwise(scales))
            return


def frozen_but_the_last_layer(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    """Use parameter groups, with gradients only for the trainable parameters."""
    assert isinstance(model, Net)
    groups = [{"params": [model.out.weight], "weight_decay": 0.1}, {"params": [model.out.bias], "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, lr=0.01)
    for batch in batches(seed):
        loss = loss_of(model, batch)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        if after_step(loss):
            assert model.tokens.weight.grad is None
            return


def data_loader_workers(model: nn.Module, seed: int, after_step: StepCallback) -> None:
    tokens = torch.arange(24) % 12
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    generator = torch.Generator().manual_seed(seed)
    loader = DataLoader(
        TensorDataset(tokens, (tokens + 1) % 12),
        batch_size=6,
        shuffle=True,
        num_workers=1,
        persistent_workers=True,
        multiprocessing_context="spawn",
        generator=generator,
    )
    while True:
        for batch in loader:
            loss = loss_of(model, batch)
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            if after_step(loss):
                return


Loop = Callable[[nn.Module, int, StepCallback], None]


@dataclass(frozen=True)
class Case:
    """A loop, the dtype of its model, and the relative error that merging in float32 may cause."""

    loop: Loop
    dtype: torch.dtype = torch.float32
    tolerance: float = 1e-4

    def model(self, seed: int) -> Net:
        torch.manual_seed(seed)
        model = Net(self.dtype)
        if self.loop is frozen_but_the_last_layer:
            torch.manual_seed(7)
            model = Net(self.dtype).requires_grad_(False)
            model.out.requires_grad_(True)
        return model


CASES = {
    "adam": Case(adam_with_a_scheduler),
    "accumulation": Case(accumulation_and_clipping),
    "autocast": Case(bfloat16_autocast, tolerance=0.02),
    "scaler": Case(gradient_scaler, tolerance=0.02),
    "frozen": Case(frozen_but_the_last_layer),
    "bfloat16": Case(adam_with_a_scheduler, torch.bfloat16, 0.05),
    "loader": Case(data_loader_workers),
}


def vector(model: nn.Module) -> np.ndarray:
    return torch.cat([p.detach().float().reshape(-1) for p in model.parameters()]).numpy()


def train_in_run(server: Server, model: nn.Module, seed: int, loop: Loop, name: str, joined: nn.Module) -> Session:
    """Run `loop` as a worker until the run finishes. The session joins with the module `joined`."""
    rounds: list[loscar.RoundRecord] = []

    def after_step(loss: Tensor) -> bool:
        session.step(loss=loss)
        return session.finished

    network = loscar.NetworkOptions(connect_timeout_s=20.0, server_timeout_s=10.0)
    with loscar.join(server.address, joined, name=name, on_round=rounds.append, network=network) as session:
        loop(model, seed, after_step)
    assert rounds[-1].kind == "final"
    return session


def run_concurrently(server: Server, *workers: Callable[[], Session]) -> list[Session]:
    """Run each worker in a thread. If one fails, kill the server so that the others exit too."""
    with ThreadPoolExecutor(len(workers)) as pool:
        running = [pool.submit(worker) for worker in workers]
        ended = wait(running, 300, FIRST_EXCEPTION).done
        try:
            for worker in ended:
                worker.result()
        finally:
            if len(ended) < len(workers):
                server.popen.kill()
    return [r.result() for r in running]


def train_without_session(model: nn.Module, seed: int, loop: Loop, steps: int) -> list[float]:
    """Run `loop` for `steps` steps without a session and return its losses."""
    losses: list[float] = []

    def after_step(loss: Tensor) -> bool:
        losses.append(loss.item())
        return len(losses) == steps

    loop(model, seed, after_step)
    return losses


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_single_worker_run_matches_the_loop_without_a_session(processes: Processes, case: Case) -> None:
    expected, model = case.model(0), case.model(0)
    before = vector(model)
    server = processes.server(*SERVER_FLAGS, "--min-workers", "1", "--outer-step", "off")
    session = train_in_run(server, model, 1, case.loop, "w", model)
    assert session.steps >= STEPS
    assert session.status.contributions["included"] == ROUNDS + 1
    losses = train_without_session(expected, 1, case.loop, session.steps)
    assert min(losses[-5:]) < losses[0], "the loop must learn something"
    moved = np.linalg.norm(vector(expected) - before)
    error = np.linalg.norm(vector(model) - vector(expected))
    assert moved > 0
    assert error < case.tolerance * moved
    assert model.head.weight is model.tokens.weight


@pytest.mark.parametrize("name", ["adam", "accumulation", "scaler", "frozen", "bfloat16"])
def test_two_workers_end_with_the_same_model(processes: Processes, name: str) -> None:
    case = CASES[name]
    server = processes.server(*SERVER_FLAGS, "--min-workers", "2")
    models = [case.model(0), case.model(1)]
    before = vector(models[0])
    sessions = run_concurrently(
        server, *(partial(train_in_run, server, m, i, case.loop, f"w{i}", m) for i, m in enumerate(models))
    )
    assert np.array_equal(vector(models[0]), vector(models[1]))
    assert np.isfinite(vector(models[0])).all()
    assert not np.array_equal(vector(models[0]), before)
    assert [s.status.contributions["included"] for s in sessions] == [ROUNDS + 1] * 2
    assert all(m.head.weight is m.tokens.weight for m in models)


# --- Loops that end before the run ------------------------------------------------------------------------------


def run_docstring_loop(server: Server, model: nn.Module, name: str, count: int) -> None:
    """Execute one epoch of the training loop in the docstring of `loscar`, with a loader of `count` batches."""
    text = loscar.__doc__ or ""
    code = textwrap.dedent(text[text.index("    import torch") : text.index("Importing")])
    assert "loscar://..." in code
    assert "while not session.finished:" in code
    code = code.replace("while not session.finished:", "for epoch in range(1):")
    tokens = torch.arange(4 * count) % 12
    names = {
        "model": model,
        "loss_fn": functional.cross_entropy,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "loader": DataLoader(TensorDataset(tokens, (tokens + 1) % 12), batch_size=4),
    }
    exec(code.replace('"loscar://...", model', f'"{server.address}", model, name="{name}"'), names)


@pytest.mark.parametrize("end", ["--rounds 20", "--duration 1h", "--max-steps 1000"])
def test_docstring_loop_with_finite_data_ends_with_the_global_model(processes: Processes, end: str) -> None:
    """Neither worker has data for the whole run, and one has less than the other."""
    server = processes.server("--min-workers", "2", *end.split())
    models = [Net(), Net()]
    with ThreadPoolExecutor(2) as pool:
        loops = [pool.submit(run_docstring_loop, server, m, f"w{i}", 10 + 30 * i) for i, m in enumerate(models)]
        for loop in loops:
            loop.result(60)
    assert vector(models[0]).tobytes() == vector(models[1]).tobytes()
    assert status_of(server.address).phase == "finished"


# --- torch.compile ------------------------------------------------------------------------------------------


@pytest.fixture
def compiled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[nn.Module, str], Any]]:
    """Yield a function that compiles a model with a given backend, in this process and with a private cache."""

    def compile_(model: nn.Module, backend: str) -> Any:
        if backend == "inductor" and not any(map(shutil.which, ("g++", "clang++", "c++"))):
            pytest.skip("torch.compile needs a C++ compiler, and this machine has none")
        return torch.compile(model, backend=backend)

    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "inductor"))
    config = importlib.import_module("torch._inductor.config")
    torch.compiler.reset()
    with config.patch(compile_threads=1):
        yield compile_
    torch.compiler.reset()


@pytest.mark.slow
@pytest.mark.timeout(400)  # Compiling is slow on a loaded machine.
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
@pytest.mark.parametrize(
    ("backend", "joins", "traced"),
    [
        pytest.param("inductor", "the module", "before joining", marks=pytest.mark.long),
        ("aot_eager", "the module", "after joining"),
        pytest.param("aot_eager", "the compiled module", "before joining", marks=pytest.mark.long),
        pytest.param("aot_eager", "the compiled module", "after joining", marks=pytest.mark.long),
    ],
)
def test_compiled_and_uncompiled_workers_end_with_the_same_model(
    processes: Processes, compiled: Callable[[nn.Module, str], Any], backend: str, joins: str, traced: str
) -> None:
    case = CASES["accumulation"]
    models = [case.model(0), case.model(1)]
    fast = compiled(models[0], backend)
    if traced == "before joining":
        loss_of(fast, next(batches(0, 4))).backward()  # type: ignore[no-untyped-call]
        models[0].zero_grad()
    server = processes.server(*SERVER_FLAGS, "--min-workers", "2")
    sessions = run_concurrently(
        server,
        partial(train_in_run, server, fast, 0, case.loop, "compiled", models[0] if joins == "the module" else fast),
        partial(train_in_run, server, models[1], 1, case.loop, "plain", models[1]),
    )
    assert np.array_equal(vector(models[0]), vector(models[1]))
    assert [s.status.contributions["included"] for s in sessions] == [ROUNDS + 1] * 2
    # The compiled module computes with the averaged parameters.
    tokens, _ = next(batches(9, 4))
    assert torch.allclose(fast(tokens), models[1](tokens), atol=1e-5)
