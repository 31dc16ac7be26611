"""A module as one vector, against plain torch."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from loscar._torch import flat_model
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import ConfigError, ModelChangedError
from loscar_core.protocol.sizes import Sizes


class Mixed(nn.Module):
    """Two dtypes in turn, a scalar, a frozen parameter, a tied one, statistics, and a parameter out of order."""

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


def test_the_layout_is_what_torch_names(module: Mixed) -> None:
    view = FlatModel(module)
    named = [(n, tuple(p.shape)) for n, p in module.named_parameters() if p.requires_grad]
    assert [(s.name, s.shape) for s in view.layout.parameters] == named
    assert "frozen" not in dict(named)
    assert "tied.weight" not in dict(named)
    assert [s.dtype for s in view.layout.parameters if s.name.startswith("narrow")] == ["bfloat16", "bfloat16"]
    assert [s.name for s in view.layout.buffers][:2] == ["norm.running_mean", "norm.running_var"]
    assert view.layout.num_parameters == plain_vector(module).numel()
    assert len(view.storages) == 2


def test_taking_a_module_over_changes_no_value(module: Mixed) -> None:
    before = copy.deepcopy(module.state_dict())
    optimizer = torch.optim.SGD([p for p in module.parameters() if p.requires_grad], lr=0.5)
    view = FlatModel(module)
    for name, value in module.state_dict().items():
        assert torch.equal(value, before[name]), name
    assert module.tied.weight is module.first.weight
    # The optimizer that was made before still moves what the view reads.
    module.scale.grad = torch.tensor(1.0)
    optimizer.step()
    assert np.array_equal(view.read_parameters(), plain_vector(module).numpy())
    assert module.scale.item() == 1.5


@pytest.mark.parametrize("count", [1, 5, 30, None])
def test_gather_and_scatter(module: Mixed, count: int | None) -> None:
    view = FlatModel(module)
    dimension = view.layout.num_parameters
    rng = np.random.default_rng(1)
    indices = None if count is None else np.sort(rng.choice(dimension, count, replace=False)).astype(np.int64)
    selected = view.select(indices)
    where = slice(None) if indices is None else torch.from_numpy(indices)
    expected = plain_vector(module)
    assert np.array_equal(view.gather(selected).values(), expected[where].numpy())

    values = rng.normal(size=dimension if count is None else count).astype(np.float32)
    pieces = view.split_by_storage(selected, values)
    view.update_values(selected, lambda _, piece, here: pieces[piece][here])
    expected[where] = torch.from_numpy(values)
    # Rounded once, on store.
    starts = np.cumsum([0, *(s.size for s in view.layout.parameters)])
    for segment, start in zip(view.layout.parameters, starts, strict=False):
        if segment.dtype == "bfloat16":
            part = slice(start, start + segment.size)
            expected[part] = expected[part].bfloat16().float()
    assert torch.equal(plain_vector(module), expected)
    assert np.array_equal(view.read_parameters(), expected.numpy())
    read = [live for live, _, _ in view.read_chunks(selected)]
    assert sum(live.numel() for live in read) == values.size
    assert all(live.dtype is torch.float32 for live in read)


def test_one_storage_is_the_module_s_memory() -> None:
    module = nn.Linear(4, 2)
    view = FlatModel(module)
    with torch.no_grad():
        module.weight[1, 3] = 7.0
    assert view.read_parameters()[7] == 7.0
    view.load_parameters(np.arange(10, dtype=np.float32))
    assert module.bias.tolist() == [8.0, 9.0]
    copy_of = view.gather(view.select(None)).values()
    view.load_parameters(np.zeros(10, np.float32))
    assert copy_of[9] == 9.0, "a snapshot is a copy"


@pytest.mark.parametrize(
    "change",
    [
        lambda m: m.narrow.float(),
        lambda m: m.first.half(),
        lambda m: m.double(),
        lambda m: setattr(m.scale, "data", torch.ones(2)),
    ],
)
def test_a_model_that_left_is_noticed(module: Mixed, change: object) -> None:
    assert callable(change)
    view = FlatModel(module)
    module.to("cpu")
    view.reattach_parameters()
    change(module)
    with pytest.raises(ModelChangedError, match="was moved or cast after joining"):
        view.gather(view.select(np.array([0])))
    with pytest.raises(ModelChangedError):
        next(view.read_chunks(view.select(np.array([0]))))


def test_what_gets_other_memory_is_taken_back_with_its_values(module: Mixed) -> None:
    """As SAM, adversarial training and `vector_to_parameters` do, also while a merge or a copy is not yet complete."""

    def renew() -> None:
        for p in module.parameters():
            p.data = p.data + 1

    view = FlatModel(module, sizes=Sizes(merge_block_size=4, gather_block_size=4))
    before = plain_vector(module).numpy()
    for _ in view.update_incrementally(view.select(None), lambda live, *_: live * 1, lambda: True):
        renew()
    renew()
    with view.swap_values(np.zeros(before.size, np.float32), view.read_buffers()):
        assert not plain_vector(module).any()
    copy_of = HostCopy(before.size, ArrayPool())
    for _ in view.gather_incrementally(view.select(None), copy_of):
        renew()
    final = plain_vector(module).numpy()
    assert final.mean() > before.mean() + 3
    assert np.array_equal(view.read_parameters(), final)
    np.testing.assert_allclose(final - before, round(final[0] - before[0]), atol=0.2)
    assert copy_of.values()[-1] == final[-1]


def test_models_that_cannot_be_averaged() -> None:
    frozen = nn.Linear(2, 2).requires_grad_(False)
    with pytest.raises(ConfigError, match="no trainable parameters"):
        FlatModel(frozen)
    with pytest.raises(ConfigError, match="complex64"):
        FlatModel(nn.Linear(2, 2, dtype=torch.complex64))


# --- in passes and ranges: the same values as one by one ----------------------------------------------------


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
def test_every_way_to_reach_coordinates_reaches_the_same(dtypes: tuple[torch.dtype, ...], kind: str) -> None:
    at_once = 128
    torch.manual_seed(0)
    module = nn.Module()
    share = 1000 // len(dtypes)
    for i, dtype in enumerate(dtypes):
        module.register_parameter(f"w{i}", nn.Parameter(torch.randn(share, dtype=dtype)))
    view = FlatModel(module, sizes=Sizes(merge_block_size=at_once))
    indices = dict(selections(1000))[kind]
    at = np.arange(1000) if indices is None else np.array(indices)
    plain = plain_vector(module).numpy()
    selected = view.select(indices)
    assert selected.size == at.size
    assert np.array_equal(view.gather(selected).values(), plain[at])
    copied = view.gather(selected)
    values = np.random.default_rng(1).normal(size=at.size).astype(np.float32)
    pieces = view.split_by_storage(selected, values)
    parts: list[int] = []

    def added(live: Tensor, piece: int, here: slice) -> Tensor:
        parts.append(live.numel())
        return live + pieces[piece][here]

    view.update_values(selected, added)
    expected = plain.copy()
    for start, dtype in zip(range(0, 1000, share), dtypes, strict=True):
        own = (at >= start) & (at < start + share)
        new = torch.from_numpy(plain[at[own]] + values[own]).to(dtype).float()
        expected[at[own]] = new.numpy()
    assert np.array_equal(view.read_parameters(), expected)
    assert sum(parts) == at.size
    assert max(parts) <= at_once
    assert np.array_equal(copied.values(), plain[at]), "what was copied out has changed with the model"
    pieces = view.split_by_storage(selected, plain[at])
    view.update_values(selected, lambda _, piece, here: pieces[piece][here])
    assert np.array_equal(view.read_parameters(), plain)


def test_ranges_of_several_storages_are_ranges_of_each(module: Mixed) -> None:
    """A round that may choose anything opens on all of the model: that must cost no pass over it each time."""
    view = FlatModel(module)
    size = view.layout.num_parameters
    whole = plain_vector(module).numpy()
    for start in range(0, size, 3):
        for stop in range(start + 1, size + 1, 5):
            selected = view.select(slice(start, stop))
            assert all(isinstance(where, slice) for _, where, _ in selected.storage_indexers)
            assert view.gather(selected).values().tolist() == whole[start:stop].tolist()
            by_index = view.select(np.arange(start, stop))
            assert view.gather(by_index).values().tolist() == whole[start:stop].tolist()
    changed = np.arange(size, dtype=np.float32)
    view.load_parameters(changed)
    assert view.read_parameters().tolist() == changed.tolist()


@pytest.mark.parametrize("shares", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_every_parameter_is_aligned(dtype: torch.dtype, shares: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Code that was compiled for a GPU before joining reads 16 bytes at a time, and does not look whether it may."""
    sizes = (1, 64, 3, 64, 507, 64, 5)
    module = nn.ParameterList([nn.Parameter(torch.randn(size, dtype=dtype)) for size in sizes])
    before = plain_vector(module).numpy()
    if not shares:  # as on a Mac's GPU
        monkeypatch.setattr(flat_model, "FLAT_STORAGE_DEVICE_TYPES", ())
    view = FlatModel(module)
    assert [p.data_ptr() % 16 for p in module] == [0] * len(sizes)
    assert len(view.storages) == (1 if shares else len(sizes))
    for start in range(0, before.size, 29):
        for stop in range(start + 1, before.size + 1, 31):
            for where in (slice(start, stop), np.arange(start, stop)):
                assert np.array_equal(view.gather(view.select(where)).values(), before[start:stop])
    view.load_parameters(before[::-1].copy())
    assert np.array_equal(view.read_parameters(), plain_vector(module).numpy())
