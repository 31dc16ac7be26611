"""Parameters on several devices: one storage for each, and the same coordinates, averages and model as on one.

torch's build for CPUs has no second device that holds values. What stands in for one here is the CPU under its other
name, cpu:0, which is another key: several storages of one dtype, with what lies between them. On real devices the same
tests run where there are some.
"""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from processes import Processes
from torch import Tensor, nn
from torch.nn import functional

import loscar
from loscar._runner.process import choose_device
from loscar._torch.device_sweep import sweep_indices_on_device
from loscar._torch.flat_model import FlatModel
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.layout import Shard
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.selection.sweep import sweep_indices

pytestmark = pytest.mark.timeout(150)

FOUND = choose_device("auto").type
GPU = "cuda" if FOUND == "cpu" else FOUND
COUNT = getattr(torch, GPU).device_count()
ONE_GPU = pytest.mark.skipif(COUNT < 1, reason="needs a GPU beside the CPU")
TWO_GPUS = pytest.mark.skipif(COUNT < 2, reason="needs two GPUs")

DIMENSION = 8 * 12 + (8 * 16 + 16) + (16 * 8 + 8) + (8 * 12 + 12)


class Elsewhere(nn.Parameter):
    """On a device of another name. Everything else is the CPU's."""

    @property
    def device(self) -> torch.device:  # type: ignore[override]
        return torch.device("cpu:0")


class Spread(nn.Module):
    """Layers on two devices in turn; activations are moved between them."""

    def __init__(self, first: str, second: str, narrow: torch.dtype = torch.float32) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.tokens = nn.Embedding(12, 8)
        self.layers = nn.ModuleList([nn.Linear(8, 16), nn.Linear(16, 8, dtype=narrow), nn.Linear(8, 12)])
        self.tokens.to(first)
        for layer, device in zip(self.layers, (second, first, second), strict=True):
            layer.to("cpu" if device == "cpu:0" else device)
            if device == "cpu:0":
                for name, parameter in list(layer.named_parameters()):
                    setattr(layer, name, Elsewhere(parameter.detach()))

    def forward(self, tokens: Tensor) -> Tensor:
        found = self.tokens(tokens.to(self.tokens.weight.device))
        for layer in self.layers:
            found = torch.tanh(layer(found.to(layer.weight.device, layer.weight.dtype)))
        return found.float()


def plain(model: nn.Module) -> np.ndarray:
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
    "range": range(90, 110),  # from the first device's into the second's
    "some": np.sort(rng.choice(DIMENSION, DIMENSION // 3, replace=False)),
    "of one device": np.arange(100, 120),
    "one": np.array([DIMENSION - 1]),
}


@pytest.mark.parametrize("narrow", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize(("first", "second"), DEVICES)
@pytest.mark.parametrize("kind", SELECTIONS)
def test_every_coordinate_is_reached_where_it_is(kind: str, first: str, second: str, narrow: torch.dtype) -> None:
    model, whole = Spread(first, second, narrow), Spread("cpu", "cpu", narrow)
    view, other = FlatModel(model), FlatModel(whole)
    kinds = {(torch.device(first), torch.float32), (torch.device(second), torch.float32), (torch.device(first), narrow)}
    assert len(view.storages) == len(kinds)
    assert len(other.storages) == len({torch.float32, narrow})
    assert [(s.name, s.shape) for s in view.layout.parameters] == [(s.name, s.shape) for s in other.layout.parameters]
    assert np.array_equal(plain(model), plain(whole))

    indices = SELECTIONS[kind]
    at = np.arange(DIMENSION) if indices is None else np.array(indices)
    values = np.random.default_rng(1).normal(size=at.size).astype(np.float32)
    found = []
    for reader, module in ((view, model), (other, whole)):
        before = plain(module)
        selected = reader.select(indices)
        copied = reader.gather(selected)
        pieces = reader.split_by_storage(selected, values)
        assert all(piece.device.type == "cpu" for piece in pieces), "they wait in the host's memory"
        reader.update_values(
            selected, lambda live, i, here, pieces=pieces: live * 0.5 + pieces[i][here].to(live.device)
        )
        found.append(plain(module))
        assert np.array_equal(copied.values(), before[at]), "what was copied out has changed with the model"
        untouched = np.setdiff1d(np.arange(DIMENSION), at)
        assert np.array_equal(found[-1][untouched], before[untouched])
        assert np.array_equal(reader.read_parameters(), found[-1])
    assert np.array_equal(*found)
    assert not np.array_equal(found[0][at], plain(Spread("cpu", "cpu", narrow))[at])
    view.load_parameters(np.arange(DIMENSION, dtype=np.float32))
    assert np.array_equal(plain(model)[: 8 * 12 + 8 * 16 + 16], np.arange(8 * 12 + 8 * 16 + 16, dtype=np.float32)), (
        "the storages are the parameters' own memory"
    )


@pytest.mark.parametrize("device", ONE_DEVICE)
@pytest.mark.parametrize("length", [1, 2, 20, 1000, (1 << 33) + 5, 1 << 40])
def test_a_sweep_is_the_same_computed_on_a_device(length: int, device: str) -> None:
    for seed, round_ in ((0, 1), (7, 123456), ((1 << 64) - 1, (1 << 64) - 1)):
        for runs in (range(3000), range(1000, 3000)):
            made = sweep_indices_on_device(torch.device(device), runs, length, seed, round_)
            assert made.device.type == device
            assert np.array_equal(made.cpu().numpy(), sweep_indices(runs, length, seed, round_))


@pytest.mark.parametrize("device", ONE_DEVICE)
@pytest.mark.parametrize("kind", [SelectionKind.SWEEP, SelectionKind.RANDOM, SelectionKind.ALL])
def test_a_round_s_coordinates_are_selected(kind: SelectionKind, device: str) -> None:
    module = nn.Linear(40, 50).to(device)
    view = FlatModel(module)
    dimension = view.layout.num_parameters
    for part, start, size in ((view, 0, dimension), (view.shard_view(Shard(1, 2)), dimension // 2, dimension // 2)):
        plan = RoundPlan(3, RoundKind.TRAIN, kind, size if kind is SelectionKind.ALL else size // 9, WireDtype.FLOAT32)
        selected = part.select_round(plan, plan.indexer(5, size), 5)
        expected = plain(module)[start : start + size][plan.indices(5, size)]
        assert selected.size == expected.size
        assert np.array_equal(part.gather(selected).values(), expected)


@pytest.mark.parametrize("device", ONE_DEVICE)
def test_what_was_copied_out_stays_as_it_was(device: str) -> None:
    """Only the selected values leave a GPU, into pinned memory, which torch uses again for later copies."""
    view = FlatModel(nn.Linear(300, 300).to(device))
    selected = view.select(np.arange(0, view.layout.num_parameters, 7))
    found = []
    for number in range(5):
        view.load_parameters(np.full(view.layout.num_parameters, number, np.float32))
        copy = view.gather(selected)
        assert sum(host.numel() for host, _, _ in copy.pending_copies) == (selected.size if device == GPU else 0)
        assert all(host.is_pinned() for host, _, _ in copy.pending_copies)
        found.append(copy.values())
    assert [set(values.tolist()) for values in found] == [{0}, {1}, {2}, {3}, {4}]


def train(address: str, model: nn.Module, slot: int) -> tuple[dict[str, int], np.ndarray]:
    """A loop of one's own, until the run is over."""
    generator = torch.Generator().manual_seed(slot)
    with loscar.join(address, model, name=f"w{slot}", slot=slot, connect_timeout_s=20.0) as session:
        while not session.finished:
            tokens = torch.randint(0, 12, (8,), generator=generator)
            scores = model(tokens)
            functional.cross_entropy(scores, ((tokens + 1) % 12).to(scores.device)).backward()
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter -= 0.1 * parameter.grad
                    parameter.grad = None
            session.step()
    return session.contributions, plain(model)


def run_of_two(processes: Processes, model: nn.Module, other: nn.Module, options: list[str]) -> np.ndarray:
    """Both take part in every round, and end in one model, which is returned."""
    pace = ["--local-steps", "2", "--overlap-steps", "1", "--rounds", "12"]
    server = processes.server("--min-workers", "2", *pace, *options)
    with ThreadPoolExecutor(2) as pool:
        running = [pool.submit(train, server.address, one, slot) for slot, one in enumerate((model, other))]
        ended = [worker.result() for worker in running]
    assert [c["included"] for c, _ in ended] == [13, 13]
    assert np.array_equal(ended[0][1], ended[1][1])
    assert np.isfinite(ended[0][1]).all()
    return ended[0][1]


@pytest.mark.parametrize("options", [["--density", "0.2"], ["--method", "dppf", "--density", "1"]], ids=" ".join)
@pytest.mark.parametrize(("first", "second"), DEVICES)
def test_a_run_with_one_whose_model_is_in_one_place(
    first: str, second: str, options: list[str], processes: Processes
) -> None:
    model = Spread(first, second)
    before = plain(model)
    assert np.mean(run_of_two(processes, model, Spread("cpu", "cpu"), options) != before) > 0.9


@pytest.mark.slow
@pytest.mark.timeout(400)  # the compiler takes its time on a loaded machine
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
@pytest.mark.parametrize("device", ONE_DEVICE)
def test_a_compiled_model_that_is_partly_bfloat16(device: str, processes: Processes) -> None:
    """In a run with one that is not compiled."""
    if device == GPU and not any(map(shutil.which, ("cc", "gcc", "clang"))):
        pytest.skip("torch.compile needs a C compiler, and this machine has none")
    model, other = Spread(device, device, torch.bfloat16), Spread("cpu", "cpu", torch.bfloat16)
    before = plain(model)
    compiled = torch.compile(model, backend="inductor" if device == GPU and find_spec("triton") else "aot_eager")
    compiled(torch.arange(8)).sum().backward()  # compiles before the run waits for it
    model.zero_grad()
    assert np.mean(run_of_two(processes, compiled, other, ["--density", "0.2"]) != before) > 0.5
