"""Compares the hooks' declarations with the installed and the declared libraries."""

from __future__ import annotations

import itertools
import pkgutil
import re
from importlib import import_module
from typing import Any

import pytest
import torch

import loscar
from loscar import _hooks
from loscar._attach.answers import Answer, Question, decide
from loscar._hooks import loader, optimizer, tensors
from loscar._hooks.declarations import Feature, Patch
from loscar._hooks.files import TORCH_SAVE
from loscar._hooks.patches import Patches
from loscar._hooks.trainers import TESTED_VERSIONS
from tests.harness.paths import ROOT

MAX_PATCHES = 50


def find_declarations(cls: type) -> list[Any]:
    modules = (import_module(f"{_hooks.__name__}.{module.name}") for module in pkgutil.iter_modules(_hooks.__path__))
    values = [value for module in modules for value in vars(module).values()]
    values += [item for value in values if type(value) is tuple for item in value]
    return list({id(value): value for value in values if isinstance(value, cls)}.values())


PATCHES, FEATURES = find_declarations(Patch), find_declarations(Feature)


def check_again(feature: Feature, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not feature.obstacle
    monkeypatch.delitem(vars(feature), "obstacle")


@pytest.mark.parametrize("feature", FEATURES, ids=lambda feature: feature.purpose)
def test_feature_is_available_and_its_check_draws_no_random_numbers(
    feature: Feature, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_again(feature, monkeypatch)
    state = torch.get_rng_state()
    feature.require()
    assert torch.equal(state, torch.get_rng_state())


def test_pytorch_without_an_essential_name_is_refused_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    check_again(tensors.TRAINING, monkeypatch)
    monkeypatch.delattr(torch._C, "_current_graph_task_id")
    message = r"training is not supported, because PyTorch \S+ lacks torch._C._current_graph_task_id"
    with pytest.raises(loscar.ConfigError, match=message):
        loscar.join("127.0.0.1:1", torch.nn.Linear(1, 1))
    with pytest.raises(loscar.ConfigError, match=message), loscar.attach("127.0.0.1:1"):
        pass


def test_other_step_wrapper_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    check_again(optimizer.OMITTED_UPDATES, monkeypatch)
    monkeypatch.setattr(torch.optim.Optimizer, "profile_hook_step", staticmethod(lambda step: step))
    with pytest.raises(loscar.ConfigError, match=r"splitting a script's work is not supported, .*profile_hook_step"):
        optimizer.OMITTED_UPDATES.require()


def test_other_loader_processes_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    check_again(loader.LOADER_CONTROL, monkeypatch)
    loaders = torch.utils.data.dataloader
    methods = {"_try_put_index": None, "_get_data": None}
    other = type("OtherIterator", (loaders._SingleProcessDataLoaderIter,), methods)
    monkeypatch.setattr(loaders, "_MultiProcessingDataLoaderIter", other)
    assert "a loader's iterator._task_info" in loader.LOADER_CONTROL.obstacle


def test_worker_uses_no_private_name_of_pytorch_that_is_not_declared() -> None:
    declared = {name.replace(":", ".") for feature in FEATURES for name in feature.names}
    declared |= {"torch._foreach_add_", "torch._inductor.cudagraph_trees"}  # The worker does without these.
    for path in (ROOT / "worker" / "loscar").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        assert path.parent.name == "_hooks" or not re.search(r"^\s*from torch\S*(\._| import _)", source, re.MULTILINE)
        assert set(re.findall(r"(?<!from )\btorch\._[A-Za-z][\w.]*(?![\w.]*:)", source)) <= declared, path


def test_loader_hook_uses_no_attribute_of_an_iterator_that_is_not_declared() -> None:
    declared = {name.rpartition(".")[2] for name in loader.LOADER_CONTROL.names}
    declared.update(loader.ITERATOR_ATTRIBUTES, loader.PROCESS_ITERATOR_ATTRIBUTES)
    for path in (ROOT / "worker" / "loscar").rglob("*.py"):
        used = set(re.findall(r'\biterator(?:\.|, ")(_[a-z]\w+)', path.read_text(encoding="utf-8")))
        assert used <= (declared if path.name == "loader.py" else set()), path


def test_number_of_patches_is_limited() -> None:
    assert 0 < len(PATCHES) <= MAX_PATCHES


@pytest.mark.parametrize("question", Question)
def test_only_an_unknown_answer_depends_on_its_question(question: Question) -> None:
    assert [decide(question, answer) for answer in Answer] == [True, False, question.value[0]]
    with pytest.raises(TypeError):
        bool(Answer.UNKNOWN)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.target)
def test_patched_attribute_exists(patch: Patch) -> None:
    pytest.importorskip(re.split("[.:]", patch.target)[0])
    assert hasattr(patch.owner, patch.name) or patch.name in patch.owner.__init__.__code__.co_names


@pytest.mark.parametrize("package", TESTED_VERSIONS)
def test_tested_versions_reach_from_the_declared_to_the_pinned_one(package: str) -> None:
    oldest, newest = (".".join(map(str, version)) for version in TESTED_VERSIONS[package])
    name = package.removeprefix("pytorch_")
    assert f'"{name}>={oldest}"' in (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    assert f"\n{name}=={newest}." in (ROOT / "constraints.txt").read_text(encoding="utf-8")


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
@pytest.mark.parametrize("is_inherited", [False, True])
def test_patches_leave_no_wrapper_in_whatever_order_they_close(order: tuple[int, ...], is_inherited: bool) -> None:
    """Otherwise each run of a process would add a frame to `torch.save`, until that exceeds the recursion limit."""
    base = type("Base", (), {"save": list})
    owner = type("Owner", (base,), {}) if is_inherited else base
    before = dict(vars(owner))
    stacks = {index: Patches() for index in range(3)}
    for index, patches in stacks.items():
        patches.wrap(TORCH_SAVE, lambda save, index=index: [*save(), index], owner)
    for index in order:
        stacks.pop(index).close()
        assert owner.save() == list(stacks)
    assert vars(owner) == before
