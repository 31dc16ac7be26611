from __future__ import annotations

import gzip
import inspect
import re
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from loscar_core.errors import ConfigError, DataMissingError, UnknownTaskError
from loscar_lab.tasks import ArrayDataset, Task, load_task, task_names
from loscar_lab.tasks import tiny_imagenet as tiny_imagenet_module
from loscar_lab.tasks.a9a import read_libsvm
from loscar_lab.tasks.augment import ImageTransform, random_crop, random_flip
from loscar_lab.tasks.charlm import WindowDataset
from loscar_lab.tasks.mnist import read_idx
from loscar_lab.tasks.models import Gpt
from loscar_lab.tasks.partition import BatchIterator, partition

DOCS = Path(__file__).resolve().parents[3] / "docs"
RealData = Callable[[str], Path]


def train(task: Task, steps: int, seed: int = 0) -> nn.Module:
    """Train on the full training set without a session."""
    model = task.make_model(seed)
    optimizer = task.make_optimizer(model)
    batches = BatchIterator(task.train, partition(task.labels(), "iid", None, 0, seed), task.batch_size, seed=seed)
    for _ in range(steps):
        optimizer.zero_grad()
        task.loss(model, next(batches)).backward()
        optimizer.step()
    return model


# The built-in tasks


@pytest.mark.extended
@pytest.mark.parametrize("name", task_names())
def test_every_task_matches_its_documentation(name: str, tiny_data: Path) -> None:
    """Check the size, the hyperparameters, the initialization and one training step on a few synthetic samples."""
    torch.manual_seed(1)
    before = torch.get_rng_state()
    task = load_task(name, tiny_data)
    model, same = task.make_model(7), task.make_model(7)
    assert torch.equal(torch.get_rng_state(), before)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), same.parameters(), strict=True))

    page = (DOCS / "experiments.md").read_text()
    [row] = re.findall(rf"^\| `{name}` \|(.*)\|$", page, re.MULTILINE)
    _, size, batch, lr, optimizer_name, momentum, decay, _ = (cell.strip() for cell in row.split("|"))
    if name not in ("charlm", "tiny-imagenet"):  # The sizes of these models depend on the data.
        assert sum(p.numel() for p in model.parameters()) == int(size.replace(",", ""))
    optimizer = task.make_optimizer(model)
    assert (int(batch), optimizer_name) == (task.batch_size, type(optimizer).__name__)
    group = optimizer.param_groups[0]
    assert (float(lr), float(decay), float(momentum or 0)) == (
        group["lr"],
        group["weight_decay"],
        group.get("momentum", 0),
    )

    assert len(task.labels()) == len(task.train)
    task.loss(model, task.train.take(torch.tensor([0, 1]), torch.Generator())).backward()
    optimizer.step()
    assert any(not torch.equal(a, b) for a, b in zip(model.parameters(), same.parameters(), strict=True))
    assert 0 <= task.evaluate(model).accuracy <= 1


@pytest.mark.slow
def test_a9a_reaches_the_known_accuracy(real_data: RealData) -> None:
    task = load_task("a9a", real_data("a9a"))
    assert (len(task.train), len(task.test), task.train.inputs.shape[1]) == (32561, 16281, 123)
    assert int(task.train.targets.sum()) == 7841
    assert task.evaluate(train(task, 2036)).accuracy >= 0.845


@pytest.mark.slow
def test_mnist_learns(real_data: RealData) -> None:
    task = load_task("mnist", real_data("mnist"))
    assert (len(task.train), len(task.test)) == (60000, 10000)
    task.test = ArrayDataset(task.test.inputs[:2000], task.test.targets[:2000], task.test.transform)
    assert task.evaluate(train(task, 60)).accuracy > 0.8


@pytest.mark.slow
@pytest.mark.parametrize(("name", "dataset"), [("cifar10", "cifar10"), ("tiny-imagenet", "tiny_imagenet")])
def test_real_images_are_normalized(real_data: RealData, name: str, dataset: str) -> None:
    task = load_task(name, real_data(dataset))
    inputs, _ = task.test.take(torch.arange(500))
    assert inputs.mean(dim=(0, 2, 3)).abs().max() < 0.15
    assert (inputs.std(dim=(0, 2, 3)) - 1).abs().max() < 0.15


@pytest.mark.slow
def test_charlm_learns(real_data: RealData) -> None:
    task = load_task("charlm", real_data("tinyshakespeare"), batch_size=4)
    batch = task.train.take(torch.arange(4), torch.Generator().manual_seed(0))
    untrained = task.loss(task.make_model(0), batch).item()
    assert untrained == pytest.approx(np.log(65), abs=0.2)
    assert task.loss(train(task, 15), batch).item() < untrained - 0.6


def test_gpt_sees_only_the_past() -> None:
    model = Gpt(11, context=8, width=16, layers=2, heads=2).eval()
    tokens = torch.randint(0, 11, (1, 8))
    changed = tokens.clone()
    changed[0, 5] = (changed[0, 5] + 1) % 11
    before, after = model(tokens), model(changed)
    torch.testing.assert_close(before[:, :5], after[:, :5])
    assert not torch.equal(before[:, 5:], after[:, 5:])


# The base class


class Bare(Task):
    """A minimal classification task on random data, with batch normalization and dropout."""

    eval_batch_size = 7

    def __init__(self, data_dir: Path | None = None) -> None:
        rng = torch.Generator().manual_seed(0)
        data = ArrayDataset(torch.randn(20, 3, generator=rng), torch.arange(20) % 4)
        super().__init__("bare", data, data, batch_size=4, lr=0.1)
        self.data_dir = data_dir

    def build_model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.5))


def test_evaluate_is_exact_and_restores_the_modes() -> None:
    task = Bare()
    model = task.make_model(0)
    model[1].eval()  # type: ignore[index]
    result = task.evaluate(model)
    assert [module.training for module in model] == [True, False, True]  # type: ignore[attr-defined]
    assert model.training
    assert all(p.grad is None for p in model.parameters())
    model.eval()
    outputs = model(task.test.inputs)
    # The batch size of 7 does not divide 20, so the mean over batches must be weighted.
    assert result.loss == pytest.approx(nn.functional.cross_entropy(outputs, task.test.targets).item())
    assert result.accuracy == int((outputs.argmax(1) == task.test.targets).sum()) / 20


def test_batches_follow_the_model_to_its_device() -> None:
    task = Bare()
    batch = task.train.take(torch.arange(4))
    assert task.loss(task.make_model(0).to("meta"), batch).device.type == "meta"


def test_the_penalty_is_trained_on_and_not_evaluated(tiny_data: Path) -> None:
    task = load_task("a9a", tiny_data)
    model = task.make_model(0)
    assert isinstance(model, nn.Linear)
    batch = task.train.take(torch.arange(4))
    plain = task.criterion(model(batch[0]), batch[1]).item()
    expected = plain + 0.5e-4 * model.weight.square().sum().item()
    assert task.loss(model, batch).item() == pytest.approx(expected)
    task.test = task.train
    assert task.evaluate(model).loss == pytest.approx(plain)


@pytest.mark.parametrize("bad", [{"batch_size": 0}, {"lr": 0.0}, {"lr": -1.0}, {"lr": float("nan")}])
def test_hyperparameters_out_of_range_are_rejected(bad: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match="must be"):
        load_task("digits", **bad)  # type: ignore[arg-type]


def test_array_dataset_indexes_batches_and_checks_lengths() -> None:
    data = ArrayDataset(torch.arange(6).view(3, 2), torch.tensor([5, 6, 7]))
    inputs, targets = data.take(torch.tensor([2, 0]))
    assert inputs.tolist() == [[4, 5], [0, 1]]
    assert targets.tolist() == [7, 5]
    assert [len(x) for x, _ in data.iter_batches(2)] == [2, 1]
    for n in (0, 2):
        with pytest.raises(ValueError, match=f"{n} inputs and 3 targets"):
            ArrayDataset(torch.zeros(n), torch.zeros(3))


# Augmentation


def test_random_crop_is_a_window_of_the_padded_image() -> None:
    images = torch.arange(1, 1 + 50 * 3 * 5 * 6, dtype=torch.int32).view(50, 3, 5, 6)
    cropped = random_crop(images, 2, torch.Generator().manual_seed(0))
    padded = nn.functional.pad(images, (2, 2, 2, 2))
    seen = set()
    for before, after in zip(padded, cropped, strict=True):
        offsets = [(y, x) for y in range(5) for x in range(5) if torch.equal(before[:, y : y + 5, x : x + 6], after)]
        assert len(offsets) == 1
        seen.add(offsets[0])
    assert len(seen) > 15


def test_random_flip_mirrors_half_of_the_images() -> None:
    images = torch.arange(400 * 6).view(400, 1, 2, 3)
    flipped = random_flip(images, torch.Generator().manual_seed(0))
    same = (flipped == images).flatten(1).all(1)
    mirrored = (flipped == images.flip(3)).flatten(1).all(1)
    assert bool((same ^ mirrored).all())
    assert 150 < int(mirrored.sum()) < 250


def test_image_transform_is_normalized_and_repeatable() -> None:
    images = torch.randint(0, 256, (4, 2, 8, 8), dtype=torch.uint8)
    mean, std = torch.tensor([0.5, 0.2]), torch.tensor([0.3, 0.1])
    plain = ImageTransform((0.5, 0.2), (0.3, 0.1))(images, None)
    expected = (images.float() / 255 - mean.view(1, 2, 1, 1)) / std.view(1, 2, 1, 1)
    torch.testing.assert_close(plain, expected)
    random = ImageTransform((0.5, 0.2), (0.3, 0.1), pad=2, flip=True)
    first, again, other = (random(images, torch.Generator().manual_seed(s)) for s in (1, 1, 2))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


def test_windows_shift_by_one_and_jitter_within_the_text() -> None:
    codes = torch.arange(35)
    fixed, moving = (WindowDataset(codes, 8, jitter=jitter) for jitter in (False, True))
    assert len(fixed) == len(moving) == 4
    inputs, targets = fixed.take(torch.arange(4))
    assert inputs.tolist() == fixed.inputs.tolist()
    assert torch.equal(targets, inputs + 1)
    starts = set()
    for seed in range(30):
        inputs, targets = moving.take(torch.arange(4), torch.Generator().manual_seed(seed))
        assert torch.equal(targets, inputs + 1)
        assert torch.equal(inputs, inputs[:, :1] + torch.arange(8))
        starts.update((inputs[:, 0] - 8 * torch.arange(4)).tolist())
    assert min(starts) >= 0
    assert max(starts) <= 7
    assert len(starts) > 4


# Readers


@pytest.mark.parametrize(
    ("task", "path"),
    [
        ("a9a", "a9a"),
        ("a9a", "a9a.t"),
        ("mnist", "mnist/t10k-labels-idx1-ubyte"),
        ("cifar10", "cifar-10-batches-bin"),
        ("cifar10", "cifar-10-batches-bin/test_batch.bin"),
        ("tiny-imagenet", "tiny-imagenet-200/wnids.txt"),
        ("tiny-imagenet", "tiny-imagenet-200/val/images/val_1.JPEG"),
        ("tiny-imagenet", "tiny-imagenet-200/train/n01/images"),
        ("charlm", "tinyshakespeare/input.txt"),
    ],
)
def test_a_missing_file_is_named(tiny_data: Path, task: str, path: str) -> None:
    (tiny_data / path).rename(tiny_data / "away")
    with pytest.raises(DataMissingError, match=re.escape(str(tiny_data / path))):
        load_task(task, tiny_data)


@pytest.mark.parametrize(
    "data", [b"+1 3:nan\n", b"", b"+1 1:1\n0 1:1\n", b"+1 1:x\n", b"+1 0:1\n", b"+1 124:1\n-1\n", b"\x89PNG\xff\n"]
)
def test_malformed_libsvm_files_are_rejected(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "a9a"
    path.write_bytes(data)
    with pytest.raises(ConfigError, match=re.escape(str(path))):
        read_libsvm(path)


def test_idx_files_are_read_and_malformed_ones_rejected(tmp_path: Path) -> None:
    good = b"\0\0\x08\x02\0\0\0\x02\0\0\0\x03abcdef"
    for name, data in (("x", good), ("x.gz", gzip.compress(good))):
        (tmp_path / name).write_bytes(data)
        assert read_idx(tmp_path / name).tolist() == [[97, 98, 99], [100, 101, 102]]
    for name, data in (
        ("x", b"\0\0\x08"),
        ("x", good[:-1]),
        ("x.gz", b"plainly not"),
        ("x.gz", gzip.compress(good)[:-9]),
    ):
        (tmp_path / name).write_bytes(data)
        with pytest.raises(ConfigError, match="it is not an idx file"):
            read_idx(tmp_path / name)


def test_cifar_records_are_decoded_and_truncated_files_rejected(
    tiny_data: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tiny_data / "cifar-10-batches-bin/data_batch_1.bin"
    pixels = np.arange(3072, dtype=np.int64).astype(np.uint8)
    path.write_bytes(b"\x07" + pixels.tobytes())
    task = load_task("cifar10", tiny_data)
    assert "2 of 5 training files" in caplog.text
    assert task.train.targets.tolist() == [7, 0, 1, 2, 3, 4]
    assert task.train.inputs[0, 1, 2, 3] == pixels[1024 + 2 * 32 + 3]
    path.write_bytes(bytes(3072))
    with pytest.raises(ConfigError, match="multiple of 3073"):
        load_task("cifar10", tiny_data)


def test_charlm_rejects_invalid_or_short_text(tiny_data: Path) -> None:
    path = tiny_data / "tinyshakespeare/input.txt"
    path.write_bytes(b"abc\xff" * 1000)
    with pytest.raises(ConfigError, match="not UTF-8"):
        load_task("charlm", tiny_data)
    path.write_text("too short")
    with pytest.raises(ConfigError, match="too few"):
        load_task("charlm", tiny_data)


def test_tiny_imagenet_caches_decoded_images(tiny_data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = tiny_data / "tiny-imagenet-200"
    task = load_task("tiny-imagenet", tiny_data)
    # The index of a class is its line in wnids.txt. Class n03 is not listed there, so it is not read.
    assert task.train.targets.tolist() == [0, 0, 1, 1]
    assert task.test.targets.tolist() == [1, 0]
    assert int(task.train.inputs[0, 0].float().mean()) in range(10, 30)
    assert int(task.train.inputs[2, 0].float().mean()) in range(190, 210)
    assert len(list(root.glob("loscar-*.npy"))) == 2
    with monkeypatch.context() as patch:
        patch.setattr(tiny_imagenet_module, "decode_images", lambda *_: pytest.fail("decoded again"))
        again = load_task("tiny-imagenet", tiny_data)
    assert torch.equal(again.train.inputs, task.train.inputs)
    assert torch.equal(again.test.inputs, task.test.inputs)
    for cache in root.glob("loscar-*.npy"):
        cache.write_bytes(b"broken")
    assert torch.equal(load_task("tiny-imagenet", tiny_data).train.inputs, task.train.inputs)
    (root / "train/n01/images/n01_1.JPEG").unlink()
    assert len(load_task("tiny-imagenet", tiny_data).train) == 3


def test_tiny_imagenet_rejects_invalid_images_and_annotations(tiny_data: Path) -> None:
    from PIL import Image

    root = tiny_data / "tiny-imagenet-200"
    image = root / "train/n01/images/n01_0.JPEG"
    good = image.read_bytes()
    image.write_bytes(good[: len(good) // 2])
    with pytest.raises(ConfigError, match=r"n01_0\.JPEG: it is not an image"):
        load_task("tiny-imagenet", tiny_data)
    Image.new("RGB", (32, 64)).save(image, "JPEG")
    with pytest.raises(ConfigError, match="64 x 64 pixels"):
        load_task("tiny-imagenet", tiny_data)
    image.write_bytes(good)
    (root / "val/val_annotations.txt").write_text("val_0.JPEG\tn09\t0")
    with pytest.raises(ConfigError, match="its classes are not those"):
        load_task("tiny-imagenet", tiny_data)


# Finding a task


def test_unknown_names_list_the_known_ones() -> None:
    with pytest.raises(UnknownTaskError) as caught:
        load_task("digit")
    message = str(caught.value)
    assert all(name in message for name in task_names())
    assert "did you mean digits?" in message


@pytest.fixture
def working_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty working directory, and remove modules that earlier tests imported from theirs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [p for p in sys.path if p])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for name in ("spirals", "mine"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    return tmp_path


def test_the_documented_example_works(working_dir: Path) -> None:
    guide = (DOCS / "experiments.md").read_text()
    blocks = re.findall(r"^```python\n(.*?)^```$", guide, re.MULTILINE | re.DOTALL)
    (working_dir / "spirals.py").write_text(blocks[0])
    task = load_task("spirals:Spirals", lr=0.04)
    assert (task.name, task.batch_size, task.lr) == ("spirals", 32, 0.04)
    assert task.evaluate(train(task, 400)).accuracy > 0.8


def test_factories_get_the_keywords_that_they_accept(working_dir: Path) -> None:
    (working_dir / "mine.py").write_text(
        inspect.getsource(Bare).join(
            [
                "from pathlib import Path\nimport torch\nfrom torch import nn\n"
                "from loscar_lab.tasks import ArrayDataset, Task\n",
                "def plain():\n    return Bare()\n"
                "def everything(**given):\n    task = Bare(); task.given = given; return task\n"
                "def some(data_dir, lr=1.0):\n    task = Bare(data_dir); task.given = lr; return task\n"
                "class Nested:\n    make = staticmethod(plain)\n",
            ]
        )
    )
    assert load_task("mine:plain", batch_size=9).batch_size == 9
    assert load_task("mine:Nested.make").batch_size == 4
    given = load_task("mine:everything", "/d", True, 3, 0.5).given  # type: ignore[attr-defined]
    assert given == {"data_dir": Path("/d"), "download": True, "batch_size": 3, "lr": 0.5}
    task = load_task("mine:some", working_dir, lr=0.25)
    assert (task.data_dir, task.given, task.lr) == (working_dir, 0.25, 0.25)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ("mine:", "package.module:factory"),
        (":x", "package.module:factory"),
        ("no_such_module_here:x", "ModuleNotFoundError: No module named 'no_such_module_here'"),
        ("mine:absent", "AttributeError"),
        ("mine:number", "number is not callable"),
        ("mine:wrong", "returned list, not a"),
        ("mine:fails", "factory failed: ValueError: two lines"),
    ],
)
def test_invalid_task_spec_gives_a_one_line_error(working_dir: Path, spec: str, reason: str) -> None:
    (working_dir / "mine.py").write_text(
        "number = 3\nwrong = list\ndef fails():\n    raise ValueError('two\\n   lines')\n"
    )
    with pytest.raises(UnknownTaskError) as caught:
        load_task(spec)
    assert reason in str(caught.value)
    assert "\n" not in str(caught.value)


def test_module_with_a_syntax_error_is_reported(working_dir: Path) -> None:
    (working_dir / "mine.py").write_text("def broken(:\n")
    with pytest.raises(UnknownTaskError, match="cannot be imported: SyntaxError"):
        load_task("mine:broken")
