"""Tests that a model on several devices has one storage per device and behaves like a model on one device.

PyTorch's CPU build has no second device that holds values. The tests use `cpu:0` instead, which counts as a
different device from `cpu` and so gives several storages of one dtype. They also run on real GPUs if there are any.
"""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import loscar
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.selection.selectors import SelectionKind, as_indices
from loscar_lab.trainer import choose_device
from tests.harness.processes.commands import Processes

pytestmark = pytest.mark.timeout(150)

AUTO_DEVICE = choose_device("auto").type
GPU = "cuda" if AUTO_DEVICE == "cpu" else AUTO_DEVICE
NUM_GPUS = getattr(torch, GPU).device_count()
ONE_GPU = pytest.mark.skipif(NUM_GPUS < 1, reason="needs a GPU")
TWO_GPUS = pytest.mark.skipif(NUM_GPUS < 2, reason="needs two GPUs")

NUM_PARAMETERS = 8 * 12 + (8 * 16 + 16) + (16 * 8 + 8) + (8 * 12 + 12)


class SecondDeviceParameter(nn.Parameter):
    """A CPU parameter that reports `cpu:0` as its device."""

    @property
    def device(self) -> torch.device:  # type: ignore[override]
        return torch.device("cpu:0")


class TwoDeviceModel(nn.Module):
    """A model whose layers alternate between two devices."""

    def __init__(self, first: str, second: str, middle_dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.tokens = nn.Embedding(12, 8)
        self.layers = nn.ModuleList([nn.Linear(8, 16), nn.Linear(16, 8, dtype=middle_dtype), nn.Linear(8, 12)])
        self.tokens.to(first)
        for layer, device in zip(self.layers, (second, first, second), strict=True):
            layer.to("cpu" if device == "cpu:0" else device)
            if device == "cpu:0":
                for name, parameter in list(layer.named_parameters()):
                    setattr(layer, name, SecondDeviceParameter(parameter.detach()))

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.tokens(tokens.to(self.tokens.weight.device))
        for layer in self.layers:
            hidden = torch.tanh(layer(hidden.to(layer.weight.device, layer.weight.dtype)))
        return hidden.float()


def plain_vector(model: nn.Module) -> np.ndarray:
    return torch.cat([p.detach().to("cpu", torch.float32).reshape(-1) for p in model.parameters()]).numpy()


DEVICES = [
    ("cpu", "cpu:0"),
    pytest.param("cpu", f"{GPU}:0", marks=ONE_GPU),
    pytest.param(f"{GPU}:0", "cpu", marks=ONE_GPU),
    pytest.param(f"{GPU}:0", f"{GPU}:0", marks=ONE_GPU),
    pytest.param(f"{GPU}:0", f"{GPU}:1", marks=TWO_GPUS),
]
ONE_DEVICE = ["cpu", pytest.param(GPU, marks=ONE_GPU)]
rng = np.random.default_rng(0)
SELECTIONS: dict[str, np.ndarray | range | None] = {
    "all": None,
    "range": range(90, 110),  # This range spans both devices.
    "some": np.sort(rng.choice(NUM_PARAMETERS, NUM_PARAMETERS // 3, replace=False)),
    "of one device": np.arange(100, 120),
    "one": np.array([NUM_PARAMETERS - 1]),
}


@pytest.mark.parametrize("middle_dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("first", "second"), DEVICES)
@pytest.mark.parametrize("kind", SELECTIONS)
def test_selected_coordinates_are_read_and_updated_on_their_device(
    kind: str, first: str, second: str, middle_dtype: torch.dtype
) -> None:
    model, single_device = TwoDeviceModel(first, second, middle_dtype), TwoDeviceModel("cpu", "cpu", middle_dtype)
    view, other = FlatModel(model), FlatModel(single_device)
    kinds = {
        (torch.device(first), torch.float32),
        (torch.device(second), torch.float32),
        (torch.device(first), middle_dtype),
    }
    assert len(view.storages) == len(kinds)
    assert len(other.storages) == len({torch.float32, middle_dtype})
    assert [(s.name, s.shape) for s in view.layout.parameters] == [(s.name, s.shape) for s in other.layout.parameters]
    assert np.array_equal(plain_vector(model), plain_vector(single_device))

    indices = SELECTIONS[kind]
    positions = np.arange(NUM_PARAMETERS) if indices is None else np.array(indices)
    values = np.random.default_rng(1).normal(size=positions.size).astype(np.float32)
    results = []
    for reader, module in ((view, model), (other, single_device)):
        before = plain_vector(module)
        selected = reader.select(indices)
        copied = reader.gather(selected)
        pieces = reader.split_by_segment(selected, values)
        assert all(piece.device.type == "cpu" for piece in pieces), "pending values stay in host memory"
        reader.update_values(
            selected, lambda live, i, block, pieces=pieces: live * 0.5 + pieces[i][block].to(live.device)
        )
        results.append(plain_vector(module))
        assert np.array_equal(copied.values(), before[positions]), "the copy changed with the model"
        untouched = np.setdiff1d(np.arange(NUM_PARAMETERS), positions)
        assert np.array_equal(results[-1][untouched], before[untouched])
        assert np.array_equal(reader.read_parameters(), results[-1])
    assert np.array_equal(*results)
    assert not np.array_equal(
        results[0][positions], plain_vector(TwoDeviceModel("cpu", "cpu", middle_dtype))[positions]
    )
    view.load_parameters(np.arange(NUM_PARAMETERS, dtype=np.float32))
    assert np.array_equal(
        plain_vector(model)[: 8 * 12 + 8 * 16 + 16], np.arange(8 * 12 + 8 * 16 + 16, dtype=np.float32)
    ), "the storages are the parameters' own memory"


@pytest.mark.parametrize("device", ONE_DEVICE)
@pytest.mark.parametrize("kind", [SelectionKind.SWEEP, SelectionKind.RANDOM, SelectionKind.ALL])
def test_select_finds_the_coordinates_of_the_plan(kind: SelectionKind, device: str) -> None:
    module = nn.Linear(40, 50).to(device)
    view = FlatModel(module)
    dimension = view.layout.num_parameters
    for flat_model, start, size in (
        (view, 0, dimension),
        (view.range_view(dimension // 2, Shard(1, 2).slice_layout(view.layout)), dimension // 2, dimension // 2),
    ):
        plan = RoundPlan(3, RoundKind.TRAIN, kind, size if kind is SelectionKind.ALL else size // 9, WireDtype.FLOAT32)
        selected = flat_model.select(plan.indexer(5, size))
        expected = plain_vector(module)[start : start + size][as_indices(plan.indexer(5, size))]
        assert selected.size == expected.size
        assert np.array_equal(flat_model.gather(selected).values(), expected)


@pytest.mark.parametrize("device", ONE_DEVICE)
def test_gathered_values_are_not_overwritten_by_later_copies(device: str) -> None:
    """Only the selected values leave a GPU. They go to pinned memory, which PyTorch reuses for later copies."""
    view = FlatModel(nn.Linear(300, 300).to(device))
    selected = view.select(np.arange(0, view.layout.num_parameters, 7))
    results = []
    for number in range(5):
        view.load_parameters(np.full(view.layout.num_parameters, number, np.float32))
        copy = view.gather(selected)
        assert sum(host.numel() for host, _, _ in copy.pending_copies) == (selected.size if device == GPU else 0)
        assert all(host.is_pinned() for host, _, _ in copy.pending_copies)
        results.append(copy.values())
    assert [set(values.tolist()) for values in results] == [{0}, {1}, {2}, {3}, {4}]


def train(address: str, model: nn.Module, slot: int) -> tuple[dict[str, int], np.ndarray]:
    """Train in a plain loop until the run finishes. Return the contribution counts and the final model."""
    generator = torch.Generator().manual_seed(slot)
    with loscar.join(
        address, model, name=f"w{slot}", slot=slot, network=loscar.NetworkOptions(connect_timeout_s=20.0)
    ) as session:
        while not session.finished:
            tokens = torch.randint(0, 12, (8,), generator=generator)
            scores = model(tokens)
            functional.cross_entropy(scores, ((tokens + 1) % 12).to(scores.device)).backward()
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter -= 0.1 * parameter.grad
                    parameter.grad = None
            session.step()
    return session.status.contributions, plain_vector(model)


def run_two_workers(processes: Processes, model: nn.Module, other: nn.Module, options: list[str]) -> np.ndarray:
    """Run two workers, check that both contribute to every round and end with the same model, and return it."""
    schedule = ["--local-steps", "2", "--overlap-steps", "1", "--rounds", "12"]
    server = processes.server("--min-workers", "2", *schedule, *options)
    with ThreadPoolExecutor(2) as pool:
        running = [pool.submit(train, server.address, module, slot) for slot, module in enumerate((model, other))]
        ended = [worker.result() for worker in running]
    assert [c["included"] for c, _ in ended] == [13, 13]
    assert np.array_equal(ended[0][1], ended[1][1])
    assert np.isfinite(ended[0][1]).all()
    return ended[0][1]


@pytest.mark.parametrize("options", [["--density", "0.2"], ["--method", "dppf", "--density", "1"]], ids=" ".join)
@pytest.mark.parametrize(("first", "second"), DEVICES)
def test_multi_device_and_single_device_workers_end_with_the_same_model(
    first: str, second: str, options: list[str], processes: Processes
) -> None:
    model = TwoDeviceModel(first, second)
    before = plain_vector(model)
    assert np.mean(run_two_workers(processes, model, TwoDeviceModel("cpu", "cpu"), options) != before) > 0.9


@pytest.mark.slow
@pytest.mark.timeout(400)  # Compiling is slow on a loaded machine.
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
@pytest.mark.parametrize("device", ONE_DEVICE)
def test_compiled_partly_bfloat16_model_trains_with_an_uncompiled_one(device: str, processes: Processes) -> None:
    if device == GPU and not any(map(shutil.which, ("cc", "gcc", "clang"))):
        pytest.skip("torch.compile needs a C compiler, and this machine has none")
    model, other = TwoDeviceModel(device, device, torch.bfloat16), TwoDeviceModel("cpu", "cpu", torch.bfloat16)
    before = plain_vector(model)
    compiled = torch.compile(model, backend="inductor" if device == GPU and find_spec("triton") else "aot_eager")
    compiled(torch.arange(8)).sum().backward()  # Compile now, so that the run does not wait for it.
    model.zero_grad()
    assert np.mean(run_two_workers(processes, compiled, other, ["--density", "0.2"]) != before) > 0.5
