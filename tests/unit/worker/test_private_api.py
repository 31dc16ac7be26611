"""Tests of the check of PyTorch's private interfaces."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
import torch

import loscar
from loscar._torch import private_api
from tests.harness.paths import ROOT


@pytest.fixture
def unchecked() -> Iterator[None]:
    private_api.check_private_api.cache_clear()
    yield
    private_api.check_private_api.cache_clear()


@pytest.mark.usefixtures("unchecked")
def test_check_passes_and_leaves_the_random_numbers_alone() -> None:
    state = torch.get_rng_state()
    private_api.check_private_api()
    assert torch.equal(state, torch.get_rng_state())


@pytest.mark.usefixtures("unchecked")
def test_pytorch_without_an_interface_is_refused_before_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(torch._C, "_current_graph_task_id")
    monkeypatch.setattr(torch.optim.Optimizer, "profile_hook_step", staticmethod(lambda step: step))
    message = r"PyTorch \S+ is not supported, because it lacks torch._C._current_graph_task_id, .*profile_hook_step"
    with pytest.raises(loscar.ConfigError, match=message):
        loscar.join("127.0.0.1:1", torch.nn.Linear(1, 1))
    with pytest.raises(loscar.ConfigError, match=message), loscar.attach("127.0.0.1:1"):
        pass


def test_worker_uses_no_private_name_of_pytorch_that_is_not_listed() -> None:
    listed = {name.replace(":", ".") for name in private_api.PRIVATE_NAMES}
    for path in (ROOT / "worker" / "loscar").rglob("*.py"):
        if path.name != "private_api.py":
            source = path.read_text(encoding="utf-8")
            assert not re.search(r"^\s*from torch\S*(\._| import _)", source, re.MULTILINE), path
            assert set(re.findall(r"\btorch\._[A-Za-z][\w.]*", source)) <= listed, path


def test_loading_uses_no_attribute_of_an_iterator_that_is_not_listed() -> None:
    listed = {name.rpartition(".")[2] for name in private_api.PRIVATE_NAMES}
    listed.update(private_api.LOADER_ITERATOR_ATTRIBUTES, private_api.PROCESS_ITERATOR_ATTRIBUTES)
    source = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("worker/loscar/_attach/loading/*.py"))
    assert set(re.findall(r'[iI]terator(?:\.|, ")(_\w+)', source)) <= listed


@pytest.mark.usefixtures("unchecked")
def test_pytorch_with_other_loader_processes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    loaders = torch.utils.data.dataloader
    monkeypatch.setattr(loaders, "_MultiProcessingDataLoaderIter", loaders._SingleProcessDataLoaderIter)
    with pytest.raises(loscar.ConfigError, match=r"a loader's iterator\._task_info"):
        private_api.check_private_api()
