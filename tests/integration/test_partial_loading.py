"""Tests that a worker loads only its own batches, and that a stand-in never takes the place of a batch that matters.

PyTorch 2.13 lets a loader's iterator ask its sampler through `_next_index`, and with processes, it dispatches nothing
if that raises StopIteration (`_try_put_index` in torch/utils/data/dataloader.py).
"""

from __future__ import annotations

import copy
import itertools
import logging
import multiprocessing
import pickle
import random
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, RandomSampler

import loscar
from loscar._attach.deferred.deferred_batch import DeferredBatch, KnownSizes
from loscar._attach.deferred.stand_in import Call
from loscar._attach.loading.batch_loading import _load_batch
from loscar._attach.splitting.splitter import Splitter
from loscar._hooks.loader import LoaderEpoch
from loscar._sync.splitting.batch_fingerprint import DataComparison
from loscar._sync.training_stats import TrainingStats
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.processes.commands import Processes

pytestmark = pytest.mark.usefixtures("no_earlier_optimizers")

NUM_BATCHES, BATCH_SIZE = 30, 2


class Numbers(Dataset[Any]):
    """Each sample holds its index and a draw from each global generator. Loads are counted across processes."""

    def __init__(self) -> None:
        self.loads = torch.zeros(len(self)).share_memory_()

    def __len__(self) -> int:
        return NUM_BATCHES * BATCH_SIZE

    def __getitem__(self, index: int) -> Any:
        self.loads[index] += 1
        return torch.tensor([index, random.random(), np.random.rand(), torch.rand(()).item()]), index


@pytest.fixture
def run(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The context of a run in which this worker computes every third step, and loads no samples to compare them."""
    monkeypatch.setattr(DataComparison, "_probe", lambda *_: ())
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda _, step, *__: step % 3 == 0)
    monkeypatch.setattr(Splitter, "owns_next_step", property(lambda _: False, lambda *_: None), raising=False)
    return loscar.attach(processes.server("--min-workers", "1", "--split-work").address)


def train(run: Any, batches: Iterable[Any], after_step: Callable[..., Any] = lambda *_: None) -> Tensor:
    """Train on all batches, and return the inputs that have given the model a gradient."""
    model = nn.Sequential(nn.Linear(4, NUM_BATCHES * BATCH_SIZE))
    trained: list[Any] = []

    def observe(_: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        def on_gradient(gradient: Tensor) -> None:
            if gradient.any():
                assert gradient.argmin(1).tolist() == inputs[0][:, 0].tolist(), "the labels belong to another batch"
                trained.append(inputs[0].tolist())

        if output.requires_grad:
            output.register_hook(on_gradient)

    nn.init.zeros_(model[0].weight)
    model[0].register_forward_hook(observe)
    optimizer = torch.optim.SGD(model.parameters(), 1e-9)
    with run:
        for inputs, labels, *_ in batches:
            functional.cross_entropy(model((2 * inputs.to("cpu").float()).div_(2)), labels.view(-1)).backward()
            optimizer.step()
            after_step(model, inputs, labels)
    return torch.tensor(trained)


def epochs(loader: Iterable[Any]) -> Iterable[Any]:
    return itertools.chain.from_iterable([loader] * 3)


def assert_own_batches(trained: Tensor) -> None:
    assert trained[:, 0, 0].tolist() == 3 * list(range(0, NUM_BATCHES * BATCH_SIZE, 3 * BATCH_SIZE))


@pytest.mark.parametrize("options", [{}, {"num_workers": 2}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_worker_loads_its_own_batches_with_fresh_random_numbers(options: dict[str, Any], run: Any) -> None:
    dataset, states = Numbers(), []
    loader = DataLoader(dataset, BATCH_SIZE, generator=torch.Generator(), **options)

    def record_generators(*_: object) -> None:
        states.append((random.getstate(), str(np.random.get_state()), torch.get_rng_state().tolist()))

    trained = train(run, epochs(loader), record_generators)
    assert_own_batches(trained)
    assert dataset.loads[-18:-6].tolist() == [3, 3, 0, 0, 0, 0] * 2
    # Before processes end, they load the stand-ins that the loop still holds.
    assert dataset.loads[-4:].any() == (options == {"num_workers": 2})
    assert len(trained[..., 3].unique()) == trained[..., 3].numel()
    assert states[0] == states[-1]


@pytest.mark.parametrize(("num_workers", "seeds"), [(0, [1, 1]), (0, [1]), (1, [1, 2]), (1, [1, 1])], ids=str)
def test_two_views_of_a_batch_are_equal_only_if_they_are_equal_without_a_run(
    num_workers: int, seeds: list[int], run: Any
) -> None:
    """PyTorch 2.13 seeds a loader's processes from its generator (`_worker_loop` in torch/utils/data/_utils/worker.py).

    A loader without processes draws from the global generators.
    """

    def compare_views(context: Any) -> list[bool]:
        generators = [torch.Generator().manual_seed(seed) for seed in seeds]
        loaders = [DataLoader(Numbers(), BATCH_SIZE, num_workers=num_workers, generator=g) for g in generators]
        are_equal = []

        def iter_batches() -> Iterable[Any]:
            for first, second in zip(epochs(loaders[0]), epochs(loaders[-1]), strict=True):
                are_equal.append(torch.equal(first[0], second[0]))
                yield first

        train(context, iter_batches())
        return are_equal

    assert compare_views(run) == compare_views(nullcontext())


@pytest.mark.parametrize("num_workers", [0, 1])
def test_evaluation_of_a_skipped_batch_gets_its_values(
    num_workers: int, run: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "loscar")
    seen: list[float] = []
    loader = DataLoader(Numbers(), BATCH_SIZE, num_workers=num_workers)
    assert_own_batches(train(run, epochs(loader), lambda _, inputs, __: seen.extend(inputs[:, 0].tolist())))
    assert seen == 3 * list(range(NUM_BATCHES * BATCH_SIZE))
    assert "loads all batches, because their values or sizes are read" in caplog.text


class Simultaneous(Numbers):
    """A dataset that returns three of the worker's own batches only while all of them are being loaded."""

    def __init__(self) -> None:
        super().__init__()
        self.barrier = multiprocessing.Barrier(3, timeout=30)

    def __getitem__(self, index: int) -> Any:
        if index / BATCH_SIZE in (18, 21, 24):
            self.barrier.wait()
        return super().__getitem__(index)


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_batches_of_other_machines_leave_no_loader_process_idle(run: Any) -> None:
    assert_own_batches(train(run, epochs(DataLoader(Simultaneous(), BATCH_SIZE, num_workers=3))))


@pytest.mark.parametrize("kind", ["shuffle", "replacement", "own sampler"])
def test_sampler_uses_its_generator_in_the_same_steps_as_alone(kind: str, run: Any) -> None:
    generator, dataset = torch.Generator(), Numbers()

    class OwnSampler(RandomSampler):
        def __iter__(self) -> Any:
            return (int(torch.randint(len(self), (), generator=generator)) for _ in range(len(self)))

    def draw_after_each_step(context: Any) -> list[float]:
        cls = OwnSampler if kind == "own sampler" else RandomSampler
        sampler = cls(dataset, replacement=kind == "replacement", generator=generator.manual_seed(0))
        draws: list[float] = []
        loader = DataLoader(dataset, sampler=sampler, num_workers=2)
        train(context, loader, lambda *_: draws.append(torch.rand((), generator=generator).item()))
        return draws

    assert draw_after_each_step(run) == draw_after_each_step(nullcontext())


def test_loading_counts_toward_computed_passes(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    dataset, splitters = Numbers(), []
    clock = SimpleNamespace(perf_counter=lambda: 100.0 * dataset.loads.sum().item())
    monkeypatch.setattr("loscar._attach.loading.batch_loading.time", clock)
    monkeypatch.setattr(TrainingStats, "read_busy_s", lambda _: clock.perf_counter())
    train(run, epochs(DataLoader(dataset, BATCH_SIZE)), lambda *_: splitters.append(run.loop.splitter))
    timer = splitters[0].tell(lambda work: work.timer)
    assert timer.computed.mean_s > 100 > 10 * timer.skipped.mean_s


class OpenedInProcess(Numbers):
    """A dataset that only a loader's process can read, and that counts these processes."""

    def __init__(self) -> None:
        super().__init__()
        self.starts = torch.zeros(2).share_memory_()

    def open(self, worker_id: int) -> None:
        self.starts[worker_id] += 1

    def __getitem__(self, index: int) -> Any:
        assert torch.utils.data.get_worker_info() is not None
        return super().__getitem__(index)


@pytest.mark.parametrize(
    ("options", "length"),
    [
        ({}, None),
        ({}, 27),
        ({"persistent_workers": True}, 27),
        pytest.param({"persistent_workers": True, "multiprocessing_context": "spawn"}, None, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_late_load_uses_the_processes_of_the_loader(options: dict[str, Any], length: int | None, run: Any) -> None:
    dataset, kept, seen = OpenedInProcess(), [], []
    loader = DataLoader(dataset, BATCH_SIZE, num_workers=2, worker_init_fn=dataset.open, **options)
    num_children = len(multiprocessing.active_children())

    def batches() -> Iterable[Any]:
        for _ in range(3):
            for number, (inputs, labels) in enumerate(itertools.islice(loader, length)):
                yield inputs, labels
                if number == 20:
                    seen.append(labels.tolist())
                    assert len(multiprocessing.active_children()) <= num_children + 2
                if number == 23:
                    kept.append(labels)

    train(run, batches())
    assert seen == [[40, 41]] * 3
    assert [labels.tolist() for labels in kept] == [[46, 47]] * 3
    assert dataset.starts.tolist() == [1 if options else 3] * 2


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"batch_size": 1, "shuffle": True}, lambda tokens, _: tokens.numel()),
        ({"batch_size": 1}, lambda _, output: output.size(1)),
        ({"batch_size": 2}, lambda tokens, _: tokens.shape[1]),
        ({"batch_size": 2, "collate_fn": torch.cat}, lambda tokens, _: len(tokens)),
        ({"batch_size": 4, "collate_fn": nn.utils.rnn.pad_sequence}, lambda tokens, _: tokens.size(0)),
    ],
    ids=["single samples", "output", "sorted", "joined", "time first"],
)
def test_counter_sees_the_size_of_a_rare_short_batch(options: Any, count: Callable[..., int], run: Any) -> None:
    numbers: Any = range(NUM_BATCHES)
    order = list(DataLoader(numbers, None, options.get("shuffle"), generator=torch.Generator().manual_seed(1)))
    lengths = [3 if number in order[19:21] else 4 for number in numbers]
    samples: Any = [torch.arange(length) for length in lengths for _ in range(options["batch_size"])]
    model = nn.Embedding(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def count_all() -> list[int]:
        counts = []
        for tokens in DataLoader(samples, generator=torch.Generator().manual_seed(1), **options):
            output = model(tokens)
            counts.append(count(tokens, output))
            output.mean().backward()
            optimizer.step()
        return counts

    with run:
        counts = count_all()
    assert counts == count_all()


def test_shapes_of_shuffled_and_stacked_samples_need_no_loading(run: Any) -> None:
    dataset = Numbers()
    train(run, epochs(DataLoader(dataset, BATCH_SIZE, shuffle=True)), lambda _, inputs, __: inputs.numel())
    assert dataset.loads.mean() < 1.5


def test_cached_stand_in_is_loaded_when_a_later_pass_trains_it(run: Any) -> None:
    def cached() -> Iterable[Any]:
        yield from itertools.islice(itertools.cycle(itertools.islice(DataLoader(Numbers(), BATCH_SIZE), 29)), 87)

    assert train(run, cached())[:, 0, 0].tolist() == [step % 29 * BATCH_SIZE for step in range(0, 87, 3)]


def test_iterator_that_outlives_the_run_yields_all_its_remaining_batches(run: Any) -> None:
    batches = iter(DataLoader(Numbers(), BATCH_SIZE, num_workers=2))
    train(run, itertools.islice(batches, 20))
    assert sorted(int(labels[0]) for _, labels in batches) == list(range(40, 60, BATCH_SIZE))


def test_overflows_that_delay_joining_do_not_change_the_next_shuffle(run: Any) -> None:
    model = nn.Linear(4, 1)
    optimizer, scaler = torch.optim.SGD(model.parameters(), 1e-9), torch.amp.GradScaler("cpu")
    states = []
    with run:
        for step, (inputs, _) in enumerate(DataLoader(Numbers(), BATCH_SIZE)):
            states.append(torch.get_rng_state())
            scaler.scale(model(inputs).sum() * (torch.inf if step < 3 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert torch.equal(states[0], states[-1])


@pytest.mark.parametrize(("batch_size", "indices"), [(2, [0, 1]), (None, 0)])
def test_batch_can_be_loaded_again_for_the_comparison_of_data(batch_size: int | None, indices: object) -> None:
    samples: Any = torch.randn(4, 3)
    batches = iter(DataLoader(samples, batch_size))
    assert torch.equal(_load_batch(LoaderEpoch(batches), indices), next(batches))


class Captioned(Numbers):
    def __getitem__(self, index: int) -> Any:
        return *super().__getitem__(index), "a caption"


class Sequential(Numbers):
    def __getitem__(self, _: int) -> Any:
        return super().__getitem__(int(self.loads.sum()) % len(self))


@pytest.mark.parametrize("cls", [Captioned, Sequential])
def test_dataset_that_a_stand_in_cannot_represent_is_loaded_completely(cls: type[Numbers], run: Any) -> None:
    dataset = cls()
    train(run, epochs(DataLoader(dataset, BATCH_SIZE)))
    assert dataset.loads.min() == 3


def write_through_view(x: Tensor) -> Tensor:
    x.view(-1)[1:].mul_(3)
    x[x == 0] = -1
    return x


def overwrite_operand(x: Tensor) -> Tensor:
    offset = torch.ones(())
    result = x + offset
    offset.zero_()
    return result


USES: dict[str, Callable[[Tensor], Any]] = {
    "arithmetic": lambda x: (1 - x.double().flip(0)) / 2 + x.data,
    "write through a view": write_through_view,
    "overwritten operand": overwrite_operand,
    "list of elements": lambda x: torch.tensor([x[0, 0], x[1, 1]]),
    "list of integers": lambda x: torch.tensor([x.long()[0, 0], x.long()[1, 1]]),
    "list of booleans": lambda x: torch.tensor([x[0, 0] == 0, x[1, 1] == 9]),
    "transposed length": lambda x: len(x.t()[::2][:, 0].repeat(1)) + len(x.t()),
    "reshape that fits only the true batch": lambda x: x.view(6),
    "mask": lambda x: len(x[x != 2]),
    "shape": lambda x: x.shape[1],
    "accumulator": lambda x: torch.zeros(()).add_(x[1, 1]),
    "parameter": lambda x: x * nn.Parameter(torch.ones(())),
    "numpy": np.asarray,
    "iteration": lambda x: torch.stack(list(x)),
    "copy": copy.deepcopy,
    "pickle": lambda x: pickle.loads(pickle.dumps(x)),
    "constructor": lambda x: torch.as_tensor(x, dtype=torch.float64),
    "variable": torch.autograd.Variable,
    "subclass": lambda x: x.as_subclass(Tensor),
    "legacy constructor": torch.FloatTensor,
    "script": lambda x: torch.jit.CompilationUnit("def f(x):\n    return x + 1\n").f(x),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_any_use_of_a_stand_in_gives_the_result_of_the_true_batch(use: Callable[[Tensor], Any]) -> None:
    true, template = torch.arange(6.0).view(2, 3), torch.full((2, 4), 9.0)
    stand_in = DeferredBatch(has_usual_length=True).record(Call(true.clone), template, KnownSizes.LENGTH)
    assert torch.as_tensor(use(stand_in)).tolist() == torch.as_tensor(use(true.clone())).tolist()
    assert (template == 9).all()


def test_stand_in_gets_its_tensors_by_key_if_the_true_batch_has_another_order() -> None:
    template, true = {"x": torch.zeros(1), "y": torch.zeros(1)}, {"y": torch.tensor([2.0]), "x": torch.tensor([1.0])}
    batch = DeferredBatch(has_usual_length=True).record(Call(true.copy), template, KnownSizes.ALL)
    assert (batch["x"].item(), batch["y"].item()) == (1, 2)
