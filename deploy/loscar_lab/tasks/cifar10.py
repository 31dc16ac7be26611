"""`cifar10` (ResNet-20) and `cifar10-resnet18`: CIFAR-10 from its binary version."""

from __future__ import annotations

import logging
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from loscar_core.errors import DataMissingError
from loscar_lab.tasks.augment import ImageTransform
from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.download import DataFile, corrupt_file_error, read_bytes
from loscar_lab.tasks.models import resnet18, resnet20

MEAN = (0.4914, 0.4822, 0.4465)
STD = (0.2470, 0.2435, 0.2616)
NUM_TRAIN_FILES = 5
RECORD_BYTES = 1 + 3 * 32 * 32

log = logging.getLogger(__name__)


class Cifar10(Task):
    """ResNet-20 on 32 x 32 images; inputs float32 (3, 32, 32), targets int64.

    Needs at least one of the training files, and logs a warning if some are missing. Training images get a 4-pixel
    border, are cropped at random, and mirrored with probability 1/2.
    """

    files = (
        DataFile(
            "cifar-10-batches-bin",
            "https://www.cs.toronto.edu/~kriz/cifar-10-binary.tar.gz",
            "md5:c32a1d4ab5d03f1284b67883e8d87530",
        ),
    )
    momentum = 0.9
    weight_decay = 5e-4
    eval_batch_size = 500

    def __init__(self, data_dir: Path | None = None, name: str = "cifar10") -> None:
        directory = self.files[0].find(data_dir)
        paths = sorted(directory.glob("data_batch_*.bin"))
        if not paths:
            raise DataMissingError(
                f"{directory / 'data_batch_1.bin'} is missing; put it there from {self.files[0].url}"
            )
        if len(paths) < NUM_TRAIN_FILES:
            log.warning("%s: %d of %d training files in %s", name, len(paths), NUM_TRAIN_FILES, directory)
        images, labels = map(torch.cat, zip(*map(read_binary, paths), strict=True))
        train = ArrayDataset(images, labels, ImageTransform(MEAN, STD, pad=4, flip=True), has_random_transform=True)
        test = ArrayDataset(*read_binary(directory / "test_batch.bin"), ImageTransform(MEAN, STD))
        super().__init__(name, train, test, batch_size=64, lr=0.05)

    def build_model(self) -> nn.Module:
        return resnet20(classes=10)


class Cifar10ResNet18(Cifar10):
    """CIFAR-10 with ResNet-18."""

    def __init__(self, data_dir: Path | None = None) -> None:
        super().__init__(data_dir, "cifar10-resnet18")

    def build_model(self) -> nn.Module:
        return resnet18(classes=10)


def read_binary(path: Path) -> tuple[Tensor, Tensor]:
    """Read uint8 images (n, 3, 32, 32) and int64 labels (n,) from a CIFAR-10 file. Raises ConfigError if malformed."""
    data = read_bytes(path)
    if not data or len(data) % RECORD_BYTES:
        raise corrupt_file_error(path, f"its size of {len(data)} bytes is not a positive multiple of {RECORD_BYTES}")
    records = torch.from_numpy(np.frombuffer(data, np.uint8).reshape(-1, RECORD_BYTES).copy())
    return records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0].long()
