"""Tests of libraries that override methods of `nn.Module`, create optimizers late, or run the loop themselves."""

from __future__ import annotations

import logging
from collections.abc import Callable
from operator import methodcaller
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import loscar
from loscar._attach.splitting.splitter import Splitter
from loscar_core.errors import ConfigError
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.processes.commands import Processes

pytestmark = [
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore:`torch.jit.script` is"),  # GPyTorch uses it.
]


@pytest.fixture
def run(processes: Processes) -> Any:
    return loscar.attach(processes.server("--min-workers", "1", "--split-work").address)


def train(model: nn.Module, compute_loss: Callable[[], Tensor]) -> None:
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(6):
        model.train()
        compute_loss().backward()
        optimizer.step()
        optimizer.zero_grad()


class Overriding(nn.Linear):
    def train(self, mode: bool = True) -> Any:
        return super().train(mode)

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        return super().state_dict(*args, **kwargs)

    def _apply(self, *args: Any, **kwargs: Any) -> Any:
        return super()._apply(*args, **kwargs)


class AlwaysTraining(nn.Linear):
    def train(self, mode: bool = True) -> Any:
        return self


@pytest.mark.parametrize(
    ("cls", "use"),
    [
        (Overriding, methodcaller("train", mode=False)),
        (Overriding, methodcaller("state_dict")),
        (Overriding, methodcaller("cpu")),
        (AlwaysTraining, methodcaller("eval")),
    ],
    ids=["train", "state_dict", "cpu", "eval"],
)
def test_overridden_method_gets_the_final_model(cls: type[nn.Linear], use: Any, run: Any) -> None:
    """In PyTorch 2.13, these methods call their namesakes of all submodules (torch/nn/modules/module.py)."""
    model = cls(2, 1)
    with run:
        train(model, lambda: model(torch.ones(2)).sum())
        assert not run.finished
        use(model)
        assert run.finished


def test_gpytorch_model_is_final_after_eval(run: Any) -> None:
    """GPyTorch 1.15.2 overrides `train` and `__call__`, and caches results during evaluation (gpytorch/module.py)."""
    gpytorch = pytest.importorskip("gpytorch")
    kernel = gpytorch.kernels.ScaleKernel(gpytorch.kernels.RBFKernel())
    with run:
        train(kernel, lambda: kernel(torch.arange(4.0)).to_dense().sum())
        kernel.eval()
        assert run.finished


def make_pyro_model(pyro: Any) -> Any:
    class Regression(pyro.nn.PyroModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))

        def forward(self, inputs: Tensor) -> None:
            shift = pyro.sample("shift", pyro.distributions.Normal(0.0, 1.0))
            pyro.sample("y", pyro.distributions.Normal(self.layers(inputs).sum() + shift, 1.0), obs=inputs.sum())

    pyro.clear_param_store()
    return Regression()


@pytest.mark.parametrize("flags", [[], ["--split-work"]], ids=str)
def test_pyro_optimizers_are_refused_in_their_first_step(flags: list[str], processes: Processes) -> None:
    """Pyro 1.9.2 creates an optimizer for each parameter just before its first step (pyro/optim/optim.py)."""
    pyro = pytest.importorskip("pyro")
    model = make_pyro_model(pyro)
    svi = pyro.infer.SVI(model, pyro.infer.autoguide.AutoNormal(model), pyro.optim.Adam({}), pyro.infer.Trace_ELBO())
    address = processes.server("--min-workers", "1", *flags).address
    with pytest.raises(ConfigError, match="only some of the trained parameters"), loscar.attach(address):
        svi.step(torch.ones(2))


def test_late_optimizer_that_takes_turns_with_the_first_is_refused(run: Any) -> None:
    def train_with_late_head() -> None:
        model = nn.Linear(2, 2)
        head: nn.Module = nn.Identity()
        optimizers = [torch.optim.SGD(model.parameters())]
        for step in range(8):
            if step == 4:
                head = nn.Linear(2, 1)
                optimizers.append(torch.optim.SGD(head.parameters()))
            head(model(torch.ones(2))).sum().backward()
            for optimizer in optimizers:
                optimizer.step()

    with pytest.raises(ConfigError, match="only some of the trained parameters"), run:
        train_with_late_head()


def test_pyro_with_a_pytorch_optimizer_averages_all_parameters(run: Any) -> None:
    """docs/libraries.md gives this fix. In Pyro 1.9.2, an ELBO returns a module (pyro/infer/elbo.py)."""
    pyro = pytest.importorskip("pyro")
    model = make_pyro_model(pyro)
    with run:
        elbo = pyro.infer.Trace_ELBO()(model, pyro.infer.autoguide.AutoNormal(model))
        elbo(torch.ones(2))
        train(elbo, lambda: elbo(torch.ones(2)))
    assert run.session.layout.num_parameters == sum(map(Tensor.numel, elbo.parameters())) == 15


def test_advice_names_the_library_that_runs_the_loop(
    run: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """For `EpochScoring(on_train=True)`, skorch 1.4.0 keeps all outputs of an epoch (skorch/callbacks/scoring.py)."""
    skorch = pytest.importorskip("skorch")
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda _, step, *__: step % 3 == 0)
    monkeypatch.setattr(Splitter, "owns_next_step", property(lambda _: False, lambda *_: None), raising=False)
    caplog.set_level(logging.INFO, "loscar")
    scoring = skorch.callbacks.EpochScoring("r2", on_train=True)
    net = skorch.NeuralNetRegressor(nn.Linear(2, 1), max_epochs=2, batch_size=4, callbacks=[scoring])
    with run:
        net.fit(torch.randn(200, 2).numpy(), torch.randn(200, 1).numpy())
    assert "turn off any option or callback of skorch that causes this, such as a score" in caplog.text
    assert "should_compute" not in caplog.text
