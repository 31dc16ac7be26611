"""Tests that other libraries save every weight of a flattened model exactly once."""

from __future__ import annotations

import copy
import io
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, load_model, save_model
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ModelChangedError
from loscar_core.protocol.shard import Shard


class Net(nn.Module):
    """A model with a scalar parameter before the others (as in CLIP), tied weights, and buffers."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.rand((), dtype=dtype))
        self.body = nn.Linear(4, 4, dtype=dtype)
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.Linear(4, 4, dtype=dtype)
        self.head.weight = self.body.weight

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.head(self.norm(self.body(x)) * self.scale)
        return output


@pytest.fixture(params=[torch.float32, torch.bfloat16], ids=str)
def net(request: pytest.FixtureRequest) -> Net:
    torch.manual_seed(0)
    return Net(request.param)


@pytest.fixture
def single_rank_group(tmp_path: Path) -> Iterator[None]:
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def join_wrapped(model: nn.Module) -> nn.Module:
    FlatModel(DistributedDataParallel(model))
    return model


def join_compiled(model: nn.Module) -> nn.Module:
    FlatModel(torch.compile(model, backend="eager"))
    return model


def join(model: nn.Module) -> nn.Module:
    FlatModel(model)
    return model


def join_and_copy(model: nn.Module) -> nn.Module:
    FlatModel(model)
    return copy.deepcopy(model)


def with_safetensors(model: nn.Module, directory: Path) -> None:
    save_model(model, str(directory / "model.safetensors"))


def with_huggingface_hub(model: nn.Module, directory: Path) -> None:
    pytest.importorskip("huggingface_hub", reason="huggingface_hub is not installed").save_torch_model(model, directory)


def with_accelerate(model: nn.Module, directory: Path) -> None:
    accelerate = pytest.importorskip("accelerate", reason="accelerate is not installed")
    accelerate.Accelerator(cpu=True).save_model(model, directory)


def with_accelerate_state(model: nn.Module, directory: Path) -> None:
    accelerator = pytest.importorskip("accelerate", reason="accelerate is not installed").Accelerator(cpu=True)
    accelerator.prepare(model)
    accelerator.save_state(str(directory))
    expected = copy.deepcopy(model.state_dict())
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.zero_()
    accelerator.load_state(str(directory))
    assert all(torch.equal(value, expected[name]) for name, value in model.state_dict().items())


SAVE_FUNCTIONS = [
    with_safetensors,
    *(
        pytest.param(function, marks=[pytest.mark.slow, pytest.mark.ci])
        for function in (with_huggingface_hub, with_accelerate, with_accelerate_state)
    ),
]


@pytest.mark.parametrize("save", SAVE_FUNCTIONS, ids=lambda function: function.__name__)
@pytest.mark.parametrize(
    "joined", [join, join_wrapped, join_compiled, join_and_copy], ids=lambda prepare: prepare.__name__
)
@pytest.mark.usefixtures("single_rank_group")
def test_every_library_saves_the_whole_model(
    net: Net, joined: Callable[[nn.Module], nn.Module], save: Callable[[nn.Module, Path], None], tmp_path: Path
) -> None:
    """The libraries detect tied weights by their shared memory and save only one of them."""
    expected = copy.deepcopy(net.state_dict())
    model: Any = joined(net)
    save(model, tmp_path)
    saved = load_file(tmp_path / "model.safetensors")
    assert expected.keys() - saved.keys() in ({"head.weight"}, {"body.weight"})
    assert all(torch.equal(values, expected[name]) for name, values in saved.items())
    other = Net(net.scale.dtype)
    load_model(other, tmp_path / "model.safetensors")
    assert all(torch.equal(value, expected[name]) for name, value in other.state_dict().items())


def test_saving_one_weight_writes_only_its_own_bytes(net: Net) -> None:
    net.wide = nn.Linear(1000, 1000)
    FlatModel(net)
    file = io.BytesIO()
    torch.save(net.head.bias, file)
    assert file.tell() < 10_000


def test_tied_weights_stay_tied(net: Net) -> None:
    for model in (join(net), copy.deepcopy(net)):
        assert isinstance(model, Net)
        with torch.no_grad():
            model.body.weight.fill_(3.0)
        assert torch.equal(model.head.weight, torch.full((4, 4), 3.0, dtype=model.head.weight.dtype))
    assert net.body.weight.data_ptr() != copy.deepcopy(net).body.weight.data_ptr()


@pytest.mark.parametrize("shards", [1, 3])
def test_unflatten_gives_each_weight_its_own_storage(net: Net, shards: int) -> None:
    """Otherwise a model that is quantized after the run would keep its old weights in memory."""
    view = FlatModel(net)
    shard_views = [
        view.range_view(shard.coordinate_range(view.layout.num_parameters)[0], shard.slice_layout(view.layout))
        for shard in (Shard(index, shards) for index in range(shards))
    ]
    values = view.read_parameters()
    addresses = {parameter.data_ptr() for parameter in net.parameters()}
    storages = [weakref.ref(storage) for storage in view.storages]
    view.unflatten()
    assert addresses.isdisjoint(parameter.data_ptr() for parameter in net.parameters())
    assert not any(storage() is not None for storage in storages)
    assert np.array_equal(np.concatenate([shard_view.read_parameters() for shard_view in shard_views]), values)
    assert net.head.weight is net.body.weight
    sizes = [parameter.untyped_storage().nbytes() for parameter in net.parameters()]
    assert sizes == [parameter.nbytes for parameter in net.parameters()]


def test_unflatten_keeps_the_dtype_of_a_converted_model(net: Net) -> None:
    view = FlatModel(net)
    net.double()
    view.unflatten()
    assert net.scale.dtype is torch.float64
    with pytest.raises(ModelChangedError):
        view.reattach_parameters()
