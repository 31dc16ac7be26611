"""Tests of training loops that clamp, normalize or restore weights after the optimizer's step."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from typing import Any

import pytest
import torch
from processes import Processes
from torch import Tensor, nn

import loscar
from loscar._torch.patches import Patches
from loscar._torch.weight_constraints import WeightConstraints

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


@pytest.mark.parametrize("mode", ["session.step", "optimizer", "project"])
def test_loop_that_ends_before_the_run_gets_models_within_its_bounds(mode: str, processes: Processes) -> None:
    """No training step follows the final round or the start of `global_model()`."""

    def train(address: str, seed: int) -> Tensor:
        fit = Variances(clamp, seed)
        options: dict[str, Any] = {
            "session.step": {},
            "optimizer": {"optimizer": fit.optimizer},
            "project": {"project": lambda: clamp(fit.variance)},
        }[mode]
        with loscar.join(address, fit.model, name=f"w{seed}", **options) as session:
            for _ in range(400):
                fit.step()
                session.step()
            with session.global_model():
                assert fit.variance.min() >= MINIMUM
            session.state_dict()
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


def test_reading_or_copying_weights_is_not_taken_for_an_edit() -> None:
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    constraints = WeightConstraints(list(model.parameters()), lambda stepped: stepped is optimizer)
    patches = Patches()
    constraints.watch(patches, None, expects_session_step=True)
    optimizer.step()
    average = deepcopy(model)
    average.weight.data.lerp_(model.weight.data, 0.1)
    constraints.on_session_step()
    patches.close()
    assert constraints.edited_after is None
    assert {type(parameter) for parameter in (*model.parameters(), *average.parameters())} == {nn.Parameter}
