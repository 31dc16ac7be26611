"""Tests of scripts that unfreeze layers or use a further optimizer later, and of what they are told at their start."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer
from torch.utils.data import DataLoader

import loscar
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore"),  # Lightning has much advice for so small a script.
]

WIDTH = 8


@pytest.fixture
def run(processes: Processes, request: pytest.FixtureRequest) -> Any:
    torch.manual_seed(0)
    flags = getattr(request, "param", ["--split-work"])
    return loscar.attach(processes.server("--min-workers", "1", *flags).address)


def take_step(model: Callable[[Tensor], Tensor], *optimizers: Optimizer) -> None:
    (model(torch.randn(4, WIDTH)) - 1).square().mean().backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


def count_values(parameters: Iterable[Tensor]) -> int:
    return sum(map(Tensor.numel, parameters))


@pytest.mark.ci
def test_layers_with_the_shapes_of_trained_ones_can_be_unfrozen(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(2))).requires_grad_(False)
    initial, optimizer = model[0].weight.clone(), SGD(model.parameters(), 0.1)
    with run:
        for layer in reversed(model):
            layer.requires_grad_(True)
            for _ in range(10):
                take_step(model, optimizer)
        model.eval()
    assert run.session.layout.num_parameters == count_values(model.parameters())
    assert not torch.equal(model[0].weight, initial)
    assert not list_warnings(caplog)


def train_with_momentum_encoder(make_target: Callable[[nn.Module], nn.Module], steps: list[int]) -> None:
    online = nn.Linear(WIDTH, WIDTH)
    model = nn.ModuleDict({"online": online, "target": make_target(online).requires_grad_(False)})
    optimizer = SGD(model.parameters(), 0.1)
    for step in range(20):
        steps.append(step)
        take_step(online, optimizer)
        for average, parameter in zip(model["target"].parameters(), online.parameters(), strict=True):
            average.data.lerp_(parameter.data, 0.1)


def test_momentum_encoder_in_the_optimizer_is_no_parameter_of_the_run(run: Any) -> None:
    with run:
        train_with_momentum_encoder(deepcopy, [])
    assert run.session.layout.num_parameters == WIDTH * WIDTH + WIDTH


@pytest.mark.ci
def test_momentum_encoder_that_began_as_no_copy_is_refused_in_the_first_steps(run: Any) -> None:
    steps: list[int] = []
    with pytest.raises(ConfigError, match=r"changes the frozen parameter target\.weight"), run:
        train_with_momentum_encoder(lambda _: nn.Linear(WIDTH, WIDTH), steps)
    assert len(steps) < 10


@pytest.mark.parametrize("run", [["--split-work"], []], indirect=True, ids=str)
@pytest.mark.parametrize("created", ["before the first step", "at its first use", "only its optimizer later"])
def test_periodic_probe_may_reuse_its_optimizer(created: str, run: Any) -> None:
    model, probes, probe_optimizers = nn.Linear(WIDTH, WIDTH), [], []
    optimizer = SGD(model.parameters(), 0.1)
    if created != "at its first use":
        probes.append(nn.Linear(WIDTH, 1))
    if created == "before the first step":
        probe_optimizers.append(SGD(probes[0].parameters(), 0.1))

    biases = []
    with run:
        for _ in range(3):
            for _ in range(6):
                take_step(model, optimizer)
            probes = probes or [nn.Linear(WIDTH, 1)]
            probe_optimizers = probe_optimizers or [SGD(probes[0].parameters(), 0.1)]
            for _ in range(4):
                take_step(lambda inputs, probe=probes[0]: probe(model(inputs).detach()), *probe_optimizers)
            biases.append((model.bias.sum().item(), probes[0].bias.item()))
    assert all(len(set(values)) == 3 for values in zip(*biases, strict=True))


@pytest.mark.parametrize("shares_backward", [True, False])
def test_second_optimizer_may_take_its_first_step_later(shares_backward: bool, run: Any) -> None:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1))
    first, second = (SGD(layer.parameters(), 0.1) for layer in model)
    initial = model[1].weight.clone()
    with run:
        for step in range(12):
            if step < 6:
                take_step(model[0], first)
            else:
                take_step(model, *([first, second] if shares_backward else [second]))
    assert run.session.layout.num_parameters == count_values(model.parameters())
    assert not torch.equal(model[1].weight, initial)


def test_gan_whose_critic_starts_later_is_warned_at_its_start(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    generator, critic = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)
    generator_optimizer, critic_optimizer = SGD(generator.parameters(), 0.1), torch.optim.Adam(critic.parameters())

    def train() -> None:
        for step in range(12):
            take_step(generator, generator_optimizer)
            assert step < 4 or sum("Adam has not taken a step" in text for text in list_warnings(caplog)) == 1
            if step >= 8:
                take_step(critic, critic_optimizer)

    with pytest.raises(ConfigError, match="take turns"), run:
        train()


def test_lbfgs_for_a_later_stage_causes_a_warning(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Linear(WIDTH, 1)
    optimizer, _polisher = SGD(model.parameters(), 0.1), torch.optim.LBFGS(model.parameters())
    with run:
        for _ in range(4):
            take_step(model, optimizer)
    assert "LBFGS has not taken a step" in caplog.text


def test_parameters_with_gradients_but_no_optimizer_cause_a_warning(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1))
    with run:
        take_step(model, SGD(model[1].parameters(), 0.1))
        [warning] = list_warnings(caplog)
    assert "2 parameters receive gradients" in warning


def fit_lightning(callback: Any, *, has_backbone_group: bool = False, **options: Any) -> Any:
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):  # type: ignore[name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.backbone, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)
            self.initial = self.backbone.weight.detach().clone()

        def training_step(self, inputs: Tensor) -> Any:
            return self.head(self.backbone(inputs)).square().mean()

        def configure_optimizers(self) -> Optimizer:
            layers = [self.head, self.backbone] if has_backbone_group else [self.head]
            return SGD([{"params": layer.parameters()} for layer in layers], 0.1)

    module = Module()
    options = {"max_epochs": 3, "logger": False, "enable_checkpointing": False, **options}
    lightning.Trainer(callbacks=[callback], **options).fit(module, DataLoader(torch.randn(4, WIDTH)))  # type: ignore[arg-type]
    return module


@pytest.mark.ci
def test_backbone_finetuning_is_refused_before_its_first_step(run: Any) -> None:
    """Lightning 2.6.6 adds the backbone to the optimizer at a fixed epoch (callbacks/finetuning.py)."""
    callback = pytest.importorskip("lightning").pytorch.callbacks.BackboneFinetuning(2)
    with pytest.raises(ConfigError, match="BackboneFinetuning"), run:
        fit_lightning(callback)
    assert run.session.steps == 0


@pytest.mark.parametrize("options", [{"has_backbone_group": True}, {"max_epochs": 2}, {"max_steps": 8}], ids=str)
def test_backbone_finetuning_trains_if_it_adds_nothing_to_the_optimizer(options: dict[str, Any], run: Any) -> None:
    callback = pytest.importorskip("lightning").pytorch.callbacks.BackboneFinetuning(2)
    with run:
        module = fit_lightning(callback, **options)
    assert torch.equal(module.backbone.weight, module.initial) != ("has_backbone_group" in options)


def test_own_finetuning_callback_causes_a_warning(run: Any, caplog: pytest.LogCaptureFixture) -> None:
    class Freeze(pytest.importorskip("lightning").pytorch.callbacks.BaseFinetuning):  # type: ignore[misc]
        def freeze_before_training(self, module: Any) -> None:
            self.freeze(module.backbone)

        def finetune_function(self, *_: Any) -> None:
            """Unfreeze nothing."""

    with run:
        fit_lightning(Freeze())
    assert "if Freeze unfreezes" in caplog.text


def test_search_for_a_batch_size_causes_a_warning(run: Any, caplog: pytest.LogCaptureFixture, tmp_path: Any) -> None:
    """With `auto_find_batch_size`, Transformers 5.23.0 starts again whenever a step runs out of memory (trainer.py)."""
    transformers = pytest.importorskip("transformers")

    class Model(nn.Linear):
        def forward(self, inputs: Tensor) -> Any:
            return {"loss": super().forward(inputs).sum()}

    arguments = transformers.TrainingArguments(tmp_path, max_steps=2, use_cpu=True, auto_find_batch_size=True)
    with run:
        transformers.Trainer(Model(WIDTH, 1), arguments, train_dataset=[{"inputs": torch.ones(WIDTH)}] * 16).train()
    assert "auto_find_batch_size" in caplog.text


def test_frozen_embedding_may_renormalize_its_rows(run: Any) -> None:
    """With `max_norm`, the forward pass of PyTorch 2.13 changes the weight in place (torch/nn/functional.py)."""
    model = nn.Sequential(nn.Embedding.from_pretrained(torch.randn(20, WIDTH), max_norm=1.0), nn.Linear(WIDTH, 1))
    optimizer = SGD(model.parameters(), 0.1)
    with run:
        for row in torch.arange(20):
            model(row[None]).sum().backward()
            optimizer.step()
    assert model[0].weight.norm(dim=1).max() == pytest.approx(1.0, abs=0.01)
