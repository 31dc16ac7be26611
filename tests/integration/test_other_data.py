"""Tests that a machine with other data is refused, and that other rounding and random augmentation are allowed."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, Subset

import loscar
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes, status_of, wait_until

pytestmark = [
    pytest.mark.timeout(150),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded"),
]

WORKER_DEADLINE_S = 120
SIZE, BATCH_SIZE = 256, 16
FEATURES = torch.randn(SIZE, 8, generator=torch.Generator().manual_seed(0))
LABELS = FEATURES[:, :3].argmax(1)
OTHER_SAMPLES = "other samples than the run's at the same indices"

Epoch = Callable[[Tensor, int], Iterable[Any]]
"""Returns the batches of an epoch, given the features and the epoch's number."""


class Samples(Dataset[Any]):
    def __init__(self, features: Tensor, transform: Callable[[Tensor], Tensor] = torch.clone) -> None:
        self.features, self.transform = features, transform

    def __len__(self) -> int:
        return SIZE

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"x": self.transform(self.features[index]), "y": LABELS[index]}


def loader(transform: Callable[[Tensor], Tensor] = torch.clone, **options: Any) -> Epoch:
    return lambda features, _: DataLoader(Samples(features, transform), BATCH_SIZE, **options)


def to_pixels(values: Tensor) -> Tensor:
    return (128 + 30 * values).to(torch.uint8)


def add_global_noise(values: Tensor) -> Tensor:
    return values + torch.randn(8)


def add_own_noise(values: Tensor) -> Tensor:
    return values + np.random.default_rng().normal()


def to_tokens(values: Tensor) -> Tensor:
    return (10000 + 1000 * values).long()


def augment_one_sample(values: Tensor) -> Tensor:
    """The probe does not include this sample. Two draws of a single number are often alike enough to be rounding."""
    noise = torch.from_numpy(np.random.default_rng().normal(scale=3, size=8)).float()
    return values + noise if torch.equal(values, FEATURES[34]) else values


def shards(transform: Callable[[Tensor], Tensor]) -> Epoch:
    """Read other samples in each epoch, and the given features only in the second."""
    return lambda features, epoch: loader(transform)((features if epoch == 1 else FEATURES) + epoch, epoch)


def columns(features: Tensor, _: int) -> Iterable[Any]:
    rows: Any = [[label, *row] for label, row in zip(LABELS, features, strict=True)]
    return ({"x": torch.stack(values, 1), "y": y} for y, *values in DataLoader(rows, BATCH_SIZE))


def two_loaders(features: Tensor, epoch: int) -> Iterable[Any]:
    return (first for first, _ in zip(loader()(features, epoch), loader()(FEATURES, epoch), strict=True))


def slices(features: Tensor, _: int) -> Iterable[Any]:
    return [{"x": x, "y": y} for x, y in zip(features.split(BATCH_SIZE), LABELS.split(BATCH_SIZE), strict=True)]


def looked_up(features: Tensor, _: int) -> Iterable[Any]:
    return ({"x": features[rows], "y": LABELS[rows]} for rows in DataLoader(torch.arange(SIZE), BATCH_SIZE))


def overwritten(features: Tensor, epoch: int) -> Iterable[Any]:
    for batch in loader()(FEATURES, epoch):
        batch["x"] -= features[0]
        yield batch


def wait_for_report(address: str, num_steps: int) -> None:
    wait_until(lambda: status_of(address).members[0].steps >= num_steps, "the server knows the worker's last steps")


def train(address: str, make_epoch: Epoch, features: Tensor, *, seed: int, is_first: bool, asks: bool) -> None:
    """Train for four epochs. The first start is interrupted after three."""
    torch.manual_seed(seed)
    model = nn.Linear(8, 3)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    with suppress(KeyboardInterrupt), loscar.attach(address, name="w"):
        for epoch in range(4):
            if is_first and epoch == 3:
                raise KeyboardInterrupt
            for index, batch in enumerate(make_epoch(features, epoch)):
                # The server compares the batches meanwhile, and the last epoch may be shorter than a round trip.
                if epoch == 3 and index in (3, 6):
                    wait_for_report(address, index - 1)
                if not asks or loscar.should_compute(batch):
                    cross_entropy(model(batch["x"].float()), batch["y"]).backward()
                optimizer.step()
                optimizer.zero_grad()


@pytest.fixture
def continue_with(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Callable[..., int]:
    """A function that continues a run with the given features and another seed, and counts the warnings about them."""
    monkeypatch.chdir(tmp_path)
    address = processes.server("--min-workers", "1", "--split-work").address

    def run(make_epoch: Epoch, features: Tensor, *, asks: bool = False) -> int:
        train(address, make_epoch, FEATURES, seed=0, is_first=True, asks=asks)
        train(address, make_epoch, features, seed=1, is_first=False, asks=asks)
        assert status_of(address).micro_batches["trained"] == 4 * SIZE // BATCH_SIZE
        return caplog.text.count("cannot be compared with the run's")

    return run


def slow(*values: Any, id: str) -> Any:
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


STALE = FEATURES.flip(1)
STALE_END = torch.cat([FEATURES[:192], STALE[192:]])
ONE_STALE_SAMPLE = torch.cat([FEATURES[:40], STALE[40:41], FEATURES[41:]])
STALE_LAST_COLUMN = torch.cat([FEATURES[:, :-1], -FEATURES[:, -1:]], 1)
ROUNDED = FEATURES * (1 + 4e-7 * STALE)


@pytest.mark.parametrize(
    ("make_epoch", "features"),
    [
        pytest.param(loader(add_global_noise), STALE, id="augmented"),
        pytest.param(loader(to_tokens), FEATURES + 1e-3, id="shifted tokens"),
        slow(columns, STALE_LAST_COLUMN, id="many tensors"),
        slow(loader(), ONE_STALE_SAMPLE, id="one sample"),
        slow(loader(), STALE_END, id="last samples"),
        slow(loader(shuffle=True), 1.2 * FEATURES, id="other order and scale"),
        slow(loader(to_pixels), STALE, id="uint8"),
        slow(loader(add_global_noise, num_workers=2), STALE, id="processes"),
        slow(two_loaders, STALE, id="two loaders"),
    ],
)
def test_other_features_with_the_same_labels_are_refused(
    make_epoch: Epoch, features: Tensor, continue_with: Callable[..., int]
) -> None:
    with pytest.raises(ConfigError, match=OTHER_SAMPLES):
        continue_with(make_epoch, features)


@pytest.mark.parametrize(
    ("make_epoch", "features", "num_warnings"),
    [
        pytest.param(loader(add_global_noise), ROUNDED, 0, id="augmented"),
        pytest.param(loader(add_own_noise), FEATURES, 1, id="own generator"),
        slow(loader(add_global_noise, num_workers=2), ROUNDED, 0, id="processes"),
        slow(loader(lambda x: x.bfloat16()), ROUNDED, 0, id="bfloat16"),
        slow(lambda x, epoch: loader(add_own_noise if epoch else torch.clone)(x, epoch), FEATURES, 1, id="later"),
        slow(slices, ROUNDED, 0, id="rounded slices"),
        slow(slices, ONE_STALE_SAMPLE, 1, id="stale slices"),
        slow(shards(torch.clone), STALE, 1, id="later shard"),
        slow(shards(add_global_noise), STALE, 1, id="augmented later shard"),
        slow(loader(augment_one_sample), FEATURES, 1, id="rare augmentation"),
        slow(looked_up, STALE, 1, id="looked up"),
        slow(overwritten, STALE, 1, id="overwritten"),
    ],
)
def test_rounding_and_augmentation_are_allowed_and_unexplained_differences_are_named_once(
    make_epoch: Epoch, features: Tensor, num_warnings: int, continue_with: Callable[..., int]
) -> None:
    assert continue_with(make_epoch, features) == num_warnings


@pytest.mark.slow
def test_loop_that_asks_is_compared_by_its_features_too(continue_with: Callable[..., int]) -> None:
    assert continue_with(slices, STALE, asks=True) == 1


def test_run_that_relabels_its_dataset_can_continue(continue_with: Callable[..., int]) -> None:
    """A skipping script derives other pseudo-labels than before, because it has a later model."""
    labels = LABELS.clone()

    def relabel(features: Tensor, epoch: int) -> Iterable[Any]:
        labels.copy_(features[:, :3].argmax(1) if epoch else LABELS)
        return DataLoader([{"x": x, "y": y} for x, y in zip(FEATURES, labels, strict=True)], BATCH_SIZE)  # type: ignore[arg-type]

    assert continue_with(relabel, STALE) == 1


@pytest.mark.parametrize("has_iterator", [False, True])
def test_lone_machine_trains_all_samples_of_a_sequential_dataset(has_iterator: bool, processes: Processes) -> None:
    class Sequential(Samples):
        def __getitem__(self, _: int) -> dict[str, Tensor]:
            self.position = next(self.positions) if has_iterator else self.position + 1
            return super().__getitem__(self.position)

    dataset, model, batches = Sequential(FEATURES), nn.Linear(8, 3), []
    dataset.position, dataset.positions = -1, iter(range(SIZE)) if has_iterator else None
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address):
        for batch in DataLoader(Subset(dataset, range(SIZE)), BATCH_SIZE):
            cross_entropy(model(batch["x"]), batch["y"]).backward()
            optimizer.step()
            batches.append(batch["x"])
    assert torch.equal(torch.cat(batches), FEATURES)


SCRIPT = """
import os, sys, torch
from torch import nn
from torch.nn.functional import cross_entropy
torch.manual_seed(0)
features, model = torch.randn(512, 8), nn.Linear(8, 3)
labels = features[:, :3].argmax(1)
if os.path.basename(os.getcwd()) == "stale":
    features[384:] = features[384:].flip(1)
samples = [{"x": x, "labels": y} for x, y in zip(features, labels)]
loader = torch.utils.data.DataLoader(samples, 16)

class Optimizer(torch.optim.Optimizer):
    def step(self, closure=None):
        if closure:
            closure()
        open("updated", "w").close()
optimizer = Optimizer(model.parameters(), {"lr": 0.1})

if sys.argv[1] == "lightning":
    import pytorch_lightning as lightning
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model
        def training_step(self, batch):
            return cross_entropy(self.model(batch["x"]), batch["labels"])
        def configure_optimizers(self):
            return optimizer
    lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False).fit(Module(), loader)
elif sys.argv[1] == "trainer":
    import transformers
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, batch, **_):
            return cross_entropy(model(batch["x"]), batch["labels"])
    arguments = transformers.TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=8, gradient_accumulation_steps=2, save_strategy="no",
        remove_unused_columns=False, use_cpu=True, report_to=[],
    )
    Trainer(model, arguments, train_dataset=samples, optimizers=(optimizer, None)).train()
else:
    import loscar
    for batch in loader:
        if sys.argv[1] == "plain" or loscar.should_compute():
            cross_entropy(model(batch["x"]), batch["labels"]).backward()
        optimizer.step()
    model.eval()
"""


@pytest.mark.parametrize("kind", ["plain", *(slow(kind, id=kind) for kind in ("asking", "trainer", "lightning"))])
def test_machine_whose_last_samples_differ_is_refused_before_its_first_update(
    kind: str, processes: Processes, tmp_path: Path
) -> None:
    pytest.importorskip({"trainer": "transformers", "lightning": "pytorch_lightning"}.get(kind, "torch"))
    server = processes.server("--min-workers", "2", "--split-work", "--main-worker", "main")
    workers = {}
    for name in ("main", "stale"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "train.py").write_text(SCRIPT)
        command = "--name", name, "--", sys.executable, "train.py", kind
        workers[name] = processes.loscar("join", server.address, *command, cwd=tmp_path / name)

    assert workers["stale"].wait(WORKER_DEADLINE_S) == ConfigError.exit_code, workers["stale"].err
    assert OTHER_SAMPLES in workers["stale"].err
    assert workers["main"].wait(WORKER_DEADLINE_S) == 0, workers["main"].err
    assert [path.parent.name for path in tmp_path.glob("*/updated")] == ["main"]
    assert "never trained" not in server.err.replace(" 0 never trained", "")
