"""Tests of training loops that clamp, normalize or restore weights after the optimizer's step."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import loscar
from tests.harness.processes.commands import Processes

pytestmark = pytest.mark.timeout(100)

MINIMUM = 1e-4
Edit = Callable[[Tensor], object]


@torch.no_grad()
def clamp(variance: Tensor) -> None:
    variance.clamp_(min=MINIMUM)


def clamp_data(variance: Tensor) -> None:
    variance.data.clamp_(min=MINIMUM)


def assign_data(variance: Tensor) -> None:
    variance.data = variance.data.clamp(min=MINIMUM)


class Variances:
    """Fits variances, some of whose optima lie below the minimum, and fails if a step sees a value below it."""

    def __init__(self, edit: Edit, seed: int) -> None:
        self.model = nn.ParameterDict({"variance": torch.full((64,), 0.02)})
        self.variance = self.model["variance"]
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-3)
        self._edit = edit
        self._generator = torch.Generator().manual_seed(seed)

    def step(self) -> None:
        assert self.variance.min() >= MINIMUM
        samples = torch.randn(16, 64, generator=self._generator) * torch.logspace(-3, -1, 64)
        (samples.square() / self.variance + self.variance.log()).mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._edit(self.variance)


def train_two(processes: Processes, train: Callable[[str, int], Tensor], *flags: str) -> None:
    """Run two workers with a low-precision wire dtype, and check their final variances."""
    server = processes.server("--min-workers", "2", "--wire-dtype", "int4", "--linger", "0s", *flags)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(train, [server.address] * 2, range(2))
    assert first.min() >= MINIMUM
    assert torch.equal(first, second)


@pytest.mark.parametrize("edit", [clamp, clamp_data, assign_data])
def test_every_step_and_the_final_model_satisfy_the_clamp(edit: Edit, processes: Processes) -> None:
    def train(address: str, seed: int) -> Tensor:
        fit, steps = Variances(edit, seed), 0
        with loscar.join(address, fit.model, name=f"w{seed}") as session:
            while not session.finished:
                fit.step()
                session.step()
                steps += 1
            assert session.steps == steps
            fit.step()  # Some libraries cannot stop immediately.
            session.step()
        return fit.variance

    train_two(processes, train, "--max-steps", "400", "--local-steps", "4")


def test_loop_that_ends_before_its_run_keeps_its_mask_its_clamp_and_its_norms(processes: Processes) -> None:
    def train(address: str, seed: int) -> Tensor:
        fit, generator = Variances(clamp, seed), torch.Generator().manual_seed(seed)
        fit.model.update({"pruned": torch.ones(8), "unit": torch.ones(4, 4)})
        fit.optimizer.add_param_group({"params": [fit.model["pruned"], fit.model["unit"]]})
        with loscar.join(address, fit.model, name=f"w{seed}") as session:
            for _ in range(400):
                for name in ("pruned", "unit"):
                    fit.model[name].grad = torch.randn(fit.model[name].shape, generator=generator)
                fit.step()
                fit.model["pruned"].data[::2] = 0
                fit.model["unit"].data = nn.functional.normalize(fit.model["unit"].data)
                session.step()
        assert not fit.model["pruned"][::2].any()
        torch.testing.assert_close(fit.model["unit"].norm(dim=1), torch.ones(4))
        return fit.variance

    train_two(processes, train, "--duration", "1h", "--local-steps", "4")


@pytest.mark.slow
def test_projection_keeps_the_global_model_within_the_bounds(processes: Processes) -> None:
    """No training step follows the final round or the start of `global_model()`."""

    def train(address: str, seed: int) -> Tensor:
        fit = Variances(clamp, seed)
        with loscar.join(address, fit.model, name=f"w{seed}", project=lambda: clamp(fit.variance)) as session:
            for _ in range(400):
                fit.step()
                session.step()
            with session.global_model():
                assert fit.variance.min() >= MINIMUM
            fit.step()
        return fit.variance

    train_two(processes, train, "--duration", "1h", "--local-steps", "4")


@pytest.mark.usefixtures("no_earlier_optimizers")
def test_attached_script_saves_normalized_weights_after_the_run(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--max-steps", "30", "--wire-dtype", "int4")
    model = nn.Linear(8, 4, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(64, 8)), batch_size=8)
    with loscar.attach(server.address) as run:
        epochs_after_end = 0
        while epochs_after_end < 2:
            for (inputs,) in loader:
                model(inputs).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                model.weight.data = nn.functional.normalize(model.weight.data)
            epochs_after_end += run.finished
        torch.testing.assert_close(model.weight.norm(dim=1), torch.ones(4))
    torch.testing.assert_close(model.weight.norm(dim=1), torch.ones(4))


def mask(variance: Tensor) -> None:
    """AdaLoRA zeroes the ranks that it has dropped after every step (PEFT 0.22.0, peft/tuners/adalora/layer.py)."""
    variance.data[::2] = 0.01


@pytest.mark.parametrize("edit", [mask, clamp, assign_data, deepcopy])
def test_loop_that_edits_its_weights_after_each_step_is_noticed_once(
    edit: Edit, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "loscar")
    fit = Variances(edit, 0)
    with loscar.join(processes.server("--min-workers", "1").address, fit.model) as session:
        for _ in range(200):
            fit.variance.grad = torch.ones(64)
            fit.optimizer.step()
            edit(fit.variance)
            session.step()
    assert caplog.text.count("keeps editing variance") == (edit is not deepcopy)


@pytest.mark.parametrize(
    ("num_optimizers", "edited_steps", "is_noticed"),
    [(2, range(5), True), (3, range(100, 130), True), (1, range(0, 200, 4), True), (1, range(25, 200, 26), False)],
    ids=["short run", "late pruning", "clamp that rarely binds", "once per epoch"],
)
def test_constraint_on_one_weight_of_many_is_noticed(
    num_optimizers: int, edited_steps: range, is_noticed: bool, processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "loscar")
    model = nn.ParameterList(torch.zeros(1 << 17) for _ in range(num_optimizers))
    optimizers = [torch.optim.SGD([weight], 0.01) for weight in model]
    with loscar.join(processes.server("--min-workers", "1").address, model) as session:
        for step in range(edited_steps.stop):
            for weight, optimizer in zip(model, optimizers, strict=True):
                weight.grad = torch.ones_like(weight)
                optimizer.step()
            if step in edited_steps:
                model[0].data[1] = 1
            session.step()
    assert caplog.text.count("keeps editing 0, so") == is_noticed


DECAYING_SCRIPT = """
import sys, time, torch
torch.manual_seed(0)
embedding, head = model = torch.nn.Sequential(torch.nn.Embedding(128, 32), torch.nn.Linear(32, 64))
head.register_forward_hook(lambda *_: time.sleep(0.02))
optimizers = torch.optim.AdamW(embedding.parameters(), 0.01, weight_decay=0.15), torch.optim.Adam(head.parameters())
unused = embedding.weight[64:].norm().item()
accumulation = int(sys.argv[2])
for step in range(600):
    for _ in range(accumulation):
        tokens = torch.randint(64, (16,))
        torch.nn.functional.cross_entropy(model(tokens), tokens).backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
    head.weight.data.clamp_(-0.1, 0.1)
torch.save((model.state_dict(), embedding.weight[64:].norm().item() / unused), sys.argv[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("options", [(), ("--wire-dtype", "int2")], ids=["default", "int2"])
def test_two_machines_decay_unused_rows_like_one_and_keep_a_clamp(
    options: tuple[str, ...], accumulation: int, processes: Processes, tmp_path: Path
) -> None:
    (script := tmp_path / "train.py").write_text(DECAYING_SCRIPT)
    server = processes.server("--min-workers", "2", "--split-work", *options)
    command = "join", server.address, "--name"
    workers = {
        name: processes.loscar(
            *command, name, "--", sys.executable, str(script), f"./{name}", str(accumulation), cwd=tmp_path
        )
        for name in "ab"
    }
    for name, worker in workers.items():
        assert worker.wait(90) == 0, worker.err
        weights, remaining = torch.load(tmp_path / name)
        assert remaining == pytest.approx((1 - 0.01 * 0.15) ** 600, abs=0.08)
        # Only the main worker's own model is free of the final round's rounding with a fixed dtype.
        assert weights["1.weight"].abs().max() <= (0.11 if options else 0.10001)
