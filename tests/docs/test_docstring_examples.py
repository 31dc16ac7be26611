"""Runs the docstring example of every public name of `loscar` against a real server.

An example may use these names without defining them:

    loscar, torch   the modules
    model           a `torch.nn.Linear(4, 2)`
    optimizer       an SGD optimizer for `model`
    dataset         32 pairs of an input and a target
    loader          a `DataLoader` over `dataset`
    loss_fn         the mean squared error
    train_step      a function that takes one optimizer step and returns the loss
    address         the address of a server whose run ends after 1,000,000 rounds, or when all workers have finished
    session         `model`, joined as worker "w0" to a run named "demo", unless the example assigns this name itself

Exceptions need no example. Only the members of `Session` need their own; for other classes, one in the class is enough.
"""

from __future__ import annotations

import doctest
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import torch

import loscar
from tests.harness.processes.commands import Processes, Server

INTERNAL_MODULES = re.compile(r".*\._.*|loscar\.optim\..*|loscar\.(client|devices|simulation|startup).*")
"""Modules that users do not import. Their public names are exported by a parent package."""

INTEGRATIONS = {
    "fastai": ("fastai",),
    "huggingface": ("transformers", "accelerate"),
    "lightning": ("lightning",),
    "peft": ("peft",),
}
"""The libraries that each module of `loscar.integrations` needs. Slow tests run their examples."""

MIXVR_SERVER_FLAGS = ("--min-workers", "1", "--rounds", "1000000", "--method", "mixvr")

SERVER_FLAGS = ("--run-name", "demo", "--min-workers", "1", "--rounds", "1000000", "--local-steps", "2")


def public_objects() -> Iterator[tuple[str, Any]]:
    """Yield the public classes and functions of `loscar` and its public submodules, and the members of `Session`."""
    names = [info.name for info in pkgutil.walk_packages(loscar.__path__, "loscar.")]
    names += ["loscar_lab.tasks", "loscar_lab.tasks.models"]
    integrations = {f"loscar.integrations.{name}" for name in INTEGRATIONS}
    public = [name for name in names if name not in integrations and not INTERNAL_MODULES.fullmatch(name)]
    modules = [loscar, *map(importlib.import_module, public)]
    seen = set()
    for module in modules:
        defined = [name for name, value in vars(module).items() if inspect.getmodule(value) is module]
        for name in getattr(module, "__all__", defined):
            value = getattr(module, name)
            is_error = inspect.isclass(value) and issubclass(value, BaseException)
            is_code = inspect.isclass(value) or inspect.isfunction(value)
            if is_code and not is_error and not name.startswith("_") and value not in seen:
                seen.add(value)
                yield f"{module.__name__}.{name}", value
    for name, member in vars(loscar.Session).items():
        if not name.startswith("_"):
            yield f"loscar.Session.{name}", member


def test_public_signatures_have_no_private_parameters() -> None:
    private = [
        f"{name}({parameter})"
        for name, value in public_objects()
        if inspect.isfunction(value)
        for parameter in inspect.signature(value).parameters
        if parameter.startswith("_")
    ]
    assert private == []


def make_namespace(address: str) -> dict[str, Any]:
    """Return the names that every example may use, except `session`."""
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    inputs, targets = torch.randn(32, 4), torch.randn(32, 2)
    dataset = torch.utils.data.TensorDataset(inputs, targets)
    loss_fn = torch.nn.MSELoss()

    def train_step() -> torch.Tensor:
        optimizer.zero_grad()
        loss: torch.Tensor = loss_fn(model(inputs), targets)
        torch.autograd.backward(loss)
        optimizer.step()
        return loss

    return {
        "loscar": loscar,
        "torch": torch,
        "model": model,
        "optimizer": optimizer,
        "dataset": dataset,
        "loader": torch.utils.data.DataLoader(dataset, batch_size=8),
        "loss_fn": loss_fn,
        "train_step": train_step,
        "address": address,
    }


def run_examples(objects: Iterable[tuple[str, Any]], processes: Processes) -> None:
    """Run the example of each object, and fail if one is missing or gives a different output."""
    failures: list[str] = []
    server: Server | None = None
    for name, value in objects:
        examples = doctest.DocTestParser().get_examples(inspect.getdoc(value) or "")
        if not examples:
            failures.append(f"{name} has no example\n")
            continue
        source = "".join(example.source for example in examples)
        if name == "loscar.optim.MixVR":
            server = processes.server(*MIXVR_SERVER_FLAGS)
        server = server or processes.server(*SERVER_FLAGS)
        namespace = make_namespace(server.address)
        with ExitStack() as stack:
            if re.search(r"(?<!\.)\bsession\b", source) and not re.search(
                r"\bas session\b|^ *session = ", source, re.M
            ):
                namespace["session"] = loscar.join(server.address, namespace["model"], name="w0")
                stack.callback(namespace["session"].close)
            test = doctest.DocTest(examples, namespace, name, None, None, None)
            doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(test, out=failures.append)
        if re.search(r"\b(address|finish|stop_run)\b", source):
            server = None  # The example may have ended the run.
    assert not failures, "".join(failures)


@pytest.mark.extended
@pytest.mark.usefixtures("no_earlier_optimizers")
def test_every_public_name_has_an_example_that_runs(
    processes: Processes, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run_examples(public_objects(), processes)


@pytest.mark.slow
@pytest.mark.timeout(200)
@pytest.mark.filterwarnings("ignore:.*does not have many workers", "ignore:.*LeafSpec:FutureWarning")
@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated", "ignore:.*chained_assignment")  # In fastai.
@pytest.mark.parametrize("integration", INTEGRATIONS)
def test_integration_example_runs(
    integration: str, processes: Processes, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for library in INTEGRATIONS[integration]:
        pytest.importorskip(library, reason=f"{library} is not installed")
    monkeypatch.chdir(tmp_path)
    module = importlib.import_module(f"loscar.integrations.{integration}")
    run_examples(((f"{module.__name__}.{name}", getattr(module, name)) for name in module.__all__), processes)
