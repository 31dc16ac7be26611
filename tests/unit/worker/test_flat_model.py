"""Tests of `FlatModel`, which presents a module as one vector, against plain PyTorch."""

from __future__ import annotations

import copy
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from loscar._torch import flat_model
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.protocol.transfer_sizes import TransferSizes


class Mixed(nn.Module):
    """A module with alternating dtypes, buffers, and scalar, frozen, tied, transposed and empty parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(3, 4)
        self.narrow = nn.Linear(4, 5, dtype=torch.bfloat16)
        self.scale = nn.Parameter(torch.tensor(2.0))
        self.frozen = nn.Parameter(torch.ones(7), requires_grad=False)
        self.norm = nn.BatchNorm1d(5)
        self.turned = nn.Parameter(torch.arange(6.0).reshape(2, 3).t())
        self.tied = nn.Linear(3, 4)
        self.tied.weight = self.first.weight
        self.empty = nn.Parameter(torch.empty(0))
        self.register_buffer("counter", torch.zeros(3))


def plain_vector(module: nn.Module) -> Tensor:
    return torch.cat([p.detach().float().reshape(-1) for p in module.parameters() if p.requires_grad])


@pytest.fixture
def module() -> Mixed:
    torch.manual_seed(0)
    return Mixed()


def test_layout_matches_named_parameters(module: Mixed) -> None:
    view = FlatModel(module)
    named = [(n, tuple(p.shape)) for n, p in module.named_parameters() if p.requires_grad]
    assert [(s.name, s.shape) for s in view.layout.parameters] == named
    assert "frozen" not in dict(named)
    assert "tied.weight" not in dict(named)
    assert [s.dtype for s in view.layout.parameters if s.name.startswith("narrow")] == ["bfloat16", "bfloat16"]
    assert [s.name for s in view.layout.buffers][:2] == ["norm.running_mean", "norm.running_var"]
    assert view.layout.num_parameters == plain_vector(module).numel()
    assert len(view.storages) == 2


def test_flattening_changes_no_value(module: Mixed) -> None:
    before = copy.deepcopy(module.state_dict())
    optimizer = torch.optim.SGD([p for p in module.parameters() if p.requires_grad], lr=0.5)
    view = FlatModel(module)
    for name, value in module.state_dict().items():
        assert torch.equal(value, before[name]), name
    assert module.tied.weight is module.first.weight
    # An optimizer that was created before flattening still updates the flat storage.
    module.scale.grad = torch.tensor(1.0)
    optimizer.step()
    assert np.array_equal(view.read_parameters(), plain_vector(module).numpy())
    assert module.scale.item() == 1.5


@pytest.mark.parametrize(
    "change",
    [
        lambda m: m.narrow.float(),
        lambda m: m.first.half(),
        lambda m: m.double(),
        lambda m: setattr(m.scale, "data", torch.ones(2)),
    ],
)
def test_cast_or_resized_parameter_is_detected(module: Mixed, change: object) -> None:
    assert callable(change)
    view = FlatModel(module)
    module.to("cpu")
    view.reattach_parameters()
    change(module)
    with pytest.raises(ModelChangedError, match="was moved or cast after joining"):
        view.gather(view.select(np.array([0])))
    with pytest.raises(ModelChangedError):
        next(view.read_chunks(view.select(np.array([0]))))


def test_reassigned_parameter_data_is_reattached_with_its_values(module: Mixed) -> None:
    """SAM, adversarial training and `vector_to_parameters` reassign `.data`, even during a merge or a copy."""

    def reassign_data() -> None:
        for p in module.parameters():
            p.data = p.data + 1

    view = FlatModel(module, sizes=TransferSizes(merge_block_size=4, gather_block_size=4))
    before = plain_vector(module).numpy()
    for _ in view.update_incrementally(view.select(None), lambda live, *_: live * 1, lambda: True):
        reassign_data()
    reassign_data()
    with view.swap_values(np.zeros(before.size, np.float32), view.read_buffers()):
        assert not plain_vector(module).any()
    captured = HostCopy(before.size, ArrayPool())
    for _ in view.gather_incrementally(view.select(None), captured):
        reassign_data()
    final = plain_vector(module).numpy()
    assert final.mean() > before.mean() + 3
    assert np.array_equal(view.read_parameters(), final)
    np.testing.assert_allclose(final - before, round(final[0] - before[0]), atol=0.2)
    assert captured.values()[-1] == final[-1]


def test_model_without_trainable_real_parameters_is_rejected() -> None:
    frozen = nn.Linear(2, 2).requires_grad_(False)
    with pytest.raises(ConfigError, match="no trainable parameters"):
        FlatModel(frozen)
    with pytest.raises(ConfigError, match="complex64"):
        FlatModel(nn.Linear(2, 2, dtype=torch.complex64))


# --- Blocks and ranges give the same values as single indices -----------------------------------------------


def selections(dimension: int) -> list[tuple[str, np.ndarray | range | None]]:
    rng = np.random.default_rng(0)
    some = np.sort(rng.choice(dimension, dimension // 3, replace=False))
    return [
        ("all", None),
        ("range", range(5, dimension - 3)),
        ("some", some),
        ("one", np.array([dimension - 1])),
    ]


@pytest.mark.parametrize("dtypes", [(torch.float32,), (torch.bfloat16,), (torch.float32, torch.bfloat16)], ids=str)
@pytest.mark.parametrize("kind", [name for name, _ in selections(1000)])
def test_all_selection_types_read_and_update_the_same_values(dtypes: tuple[torch.dtype, ...], kind: str) -> None:
    block_size = 128
    torch.manual_seed(0)
    module = nn.Module()
    size = 1000 // len(dtypes)
    for i, dtype in enumerate(dtypes):
        module.register_parameter(f"w{i}", nn.Parameter(torch.randn(size, dtype=dtype)))
    view = FlatModel(module, sizes=TransferSizes(merge_block_size=block_size))
    indices = dict(selections(1000))[kind]
    positions = np.arange(1000) if indices is None else np.array(indices)
    plain = plain_vector(module).numpy()
    selected = view.select(indices)
    assert selected.size == positions.size
    assert np.array_equal(view.gather(selected).values(), plain[positions])
    chunks = [live for live, _, _ in view.read_chunks(selected)]
    assert {live.dtype for live in chunks} == {torch.float32}
    assert sum(live.numel() for live in chunks) == positions.size
    copied = view.gather(selected)
    values = np.random.default_rng(1).normal(size=positions.size).astype(np.float32)
    per_storage = view.split_by_segment(selected, values)
    block_sizes: list[int] = []

    def add_values(live: Tensor, storage: int, block: slice) -> Tensor:
        block_sizes.append(live.numel())
        return live + per_storage[storage][block]

    view.update_values(selected, add_values)
    expected = plain.copy()
    for start, dtype in zip(range(0, 1000, size), dtypes, strict=True):
        mask = (positions >= start) & (positions < start + size)
        new = torch.from_numpy(plain[positions[mask]] + values[mask]).to(dtype).float()
        expected[positions[mask]] = new.numpy()
    assert np.array_equal(view.read_parameters(), expected)
    assert sum(block_sizes) == positions.size
    assert max(block_sizes) <= block_size
    assert np.array_equal(copied.values(), plain[positions]), "the copy changed with the model"
    per_storage = view.split_by_segment(selected, plain[positions])
    view.update_values(selected, lambda _, storage, block: per_storage[storage][block])
    assert np.array_equal(view.read_parameters(), plain)


def test_range_over_several_storages_is_a_slice_of_each(module: Mixed) -> None:
    """A round that may select any coordinate opens on the full model. That must not cost a pass over the model."""
    view = FlatModel(module)
    size = view.layout.num_parameters
    expected = plain_vector(module).numpy()
    for start in range(0, size, 3):
        for stop in range(start + 1, size + 1, 5):
            selected = view.select(slice(start, stop))
            assert all(isinstance(segment.indices, slice) for segment in selected.segments)
            assert view.gather(selected).values().tolist() == expected[start:stop].tolist()
            by_index = view.select(np.arange(start, stop))
            assert view.gather(by_index).values().tolist() == expected[start:stop].tolist()
    changed = np.arange(size, dtype=np.float32)
    view.load_parameters(changed)
    assert view.read_parameters().tolist() == changed.tolist()


@pytest.mark.parametrize("shared_storage", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_every_parameter_is_aligned(dtype: torch.dtype, shared_storage: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """GPU code that was compiled before joining reads 16 bytes at a time without checking the alignment."""
    sizes = (1, 64, 3, 64, 507, 64, 5)
    module = nn.ParameterList([nn.Parameter(torch.randn(size, dtype=dtype)) for size in sizes])
    before = plain_vector(module).numpy()
    if not shared_storage:  # This imitates MPS.
        monkeypatch.setattr(flat_model, "FLAT_STORAGE_DEVICE_TYPES", ())
    view = FlatModel(module)
    assert [p.data_ptr() % 16 for p in module] == [0] * len(sizes)
    assert len(view.storages) == (1 if shared_storage else len(sizes))
    for start in range(0, before.size, 29):
        for stop in range(start + 1, before.size + 1, 31):
            for indexer in (slice(start, stop), np.arange(start, stop)):
                assert np.array_equal(view.gather(view.select(indexer)).values(), before[start:stop])
    view.load_parameters(before[::-1].copy())
    assert np.array_equal(view.read_parameters(), plain_vector(module).numpy())


@pytest.mark.parametrize("selected", [None, slice(7, 300), np.arange(1, 400, 3)], ids=["all", "range", "indices"])
def test_channels_last_model_keeps_its_format_and_the_usual_order_of_coordinates(selected: Any) -> None:
    usual = nn.Sequential(nn.Conv2d(3, 4, (3, 2)), nn.Conv2d(4, 4, 3, bias=False), nn.Conv2d(4, 5, 3))
    module = deepcopy(usual).to(memory_format=torch.channels_last)
    for model in map(FlatModel, (usual, module)):
        selection = model.select(selected)
        changes = model.split_by_segment(selection, model.gather(selection).values()[::-1].copy())
        model.update_values(selection, lambda values, index, chunk, changes=changes: values + changes[index][chunk])
    assert all(layer.weight.is_contiguous(memory_format=torch.channels_last) for layer in module)
    torch.testing.assert_close(module.state_dict(), usual.state_dict(), rtol=0, atol=0)
