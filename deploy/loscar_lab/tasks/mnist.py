"""`mnist`: a two-layer convolutional network on the MNIST digits, read from the official idx files."""

from __future__ import annotations

import gzip
import zlib
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from loscar_lab.tasks.augment import ImageTransform
from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.download import DataFile, corrupt_file_error, read_bytes

BASE_URL = "https://ossci-datasets.s3.amazonaws.com/mnist/"
HASHES = {
    "train-images-idx3-ubyte.gz": "440fcabf73cc546fa21475e81ea370265605f56be210a4024d2ca8f203523609",
    "train-labels-idx1-ubyte.gz": "3552534a0a558bbed6aed32b30c495cca23d567ec52cac8be1a0730e8010255c",
    "t10k-images-idx3-ubyte.gz": "8d422c7b0a1c1c79245a5bcf07fe86e33eeafee792b84584aec276f5a2dbc4e6",
    "t10k-labels-idx1-ubyte.gz": "f7ae60f92e00ec6debd23a6088c31dbd2371eca3ffa0defaefb259924204aec6",
}


class Mnist(Task):
    """Two convolutions and a linear layer, 28,938 parameters; inputs float32 (1, 28, 28), targets int64."""

    files = tuple(DataFile(f"mnist/{name}", BASE_URL + name, f"sha256:{value}") for name, value in HASHES.items())
    momentum = 0.9

    def __init__(self, data_dir: Path | None = None) -> None:
        transform = ImageTransform((0.1307,), (0.3081,))
        images, labels, test_images, test_labels = (read_idx(file.find(data_dir)) for file in self.files)
        train = ArrayDataset(images[:, None], labels.long(), transform)
        test = ArrayDataset(test_images[:, None], test_labels.long(), transform)
        super().__init__("mnist", train, test, batch_size=32, lr=0.02)

    def build_model(self) -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 16, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(16, 32, 5, padding=2),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(32 * 7 * 7, 10),
        )


def read_idx(path: Path) -> Tensor:
    """Read the uint8 tensor in an IDX file, which may be gzipped. Raises ConfigError if the file is malformed."""
    data = read_bytes(path)
    try:
        values = np.frombuffer(gzip.decompress(data) if path.suffix == ".gz" else data, np.uint8)
        start = 4 + 4 * int(values[3])  # the fourth byte is the number of dimensions
        shape = values[4:start].view(">u4").astype(np.int64)
        return torch.from_numpy(values[start:].reshape(shape).copy())
    except (OSError, EOFError, zlib.error, IndexError, ValueError) as error:
        raise corrupt_file_error(path, f"it is not an idx file ({error})") from error
