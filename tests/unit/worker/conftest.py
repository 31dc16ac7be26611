"""Datasets for the worker tests: the real ones if available, and tiny ones in the same formats."""

from __future__ import annotations

import gzip
import os
import struct
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

# For each dataset, a file whose presence shows that the dataset is available.
MARKER_FILES = {
    "a9a": "a9a.t",
    "mnist": "mnist/t10k-labels-idx1-ubyte",
    "cifar10": "cifar-10-batches-bin/test_batch.bin",
    "tiny_imagenet": "tiny-imagenet-200/val/val_annotations.txt",
    "tinyshakespeare": "tinyshakespeare/input.txt",
}


@pytest.fixture(scope="session")
def real_data() -> Callable[[str], Path]:
    """Return a function that returns LOSCAR_DATA_DIR if it holds the named dataset, and otherwise skips the test."""
    configured = os.environ.get("LOSCAR_DATA_DIR")

    def find(name: str) -> Path:
        if not configured:
            pytest.skip(f"set LOSCAR_DATA_DIR to a directory that holds {name}")
        directory = Path(configured)
        marker = directory / MARKER_FILES[name]
        if not marker.exists() and not marker.with_name(marker.name + ".gz").exists():
            pytest.skip(f"LOSCAR_DATA_DIR={configured} holds no {name}")
        return directory

    return find


def write(path: Path, data: bytes) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def idx_bytes(array: np.ndarray) -> bytes:
    header = struct.pack(f">{1 + array.ndim}I", 0x0800 | array.ndim, *array.shape)
    return header + array.astype(np.uint8).tobytes()


@pytest.fixture
def tiny_data(tmp_path: Path) -> Path:
    """Return a data directory with a few synthetic samples of every dataset, in the official formats."""
    from PIL import Image

    directory = tmp_path / "data"
    rng = np.random.default_rng(0)
    write(directory / "a9a", b"-1 3:1 11:1 \n+1 1:1 123:0.5 \n-1 \n+1 2:1 7:1 \n")
    write(directory / "a9a.t", b"+1 1:1 122:1 \n-1 5:1 \n")
    for split, count in (("train", 6), ("t10k", 4)):
        images, labels = rng.integers(0, 256, (count, 28, 28)), np.arange(count)
        write(directory / f"mnist/{split}-images-idx3-ubyte.gz", gzip.compress(idx_bytes(images)))
        write(directory / f"mnist/{split}-labels-idx1-ubyte", idx_bytes(labels))
    for name in ("data_batch_1", "data_batch_2", "test_batch"):
        records = rng.integers(0, 256, (5, 3073), dtype=np.uint8)
        records[:, 0] = np.arange(5)
        write(directory / f"cifar-10-batches-bin/{name}.bin", records.tobytes())
    root = directory / "tiny-imagenet-200"
    write(root / "wnids.txt", b"n02\nn01\n")
    for wnid in ("n01", "n02", "n03"):
        for i in range(2):
            path = write(root / f"train/{wnid}/images/{wnid}_{i}.JPEG", b"")
            Image.new("RGB", (64, 64), (200 if wnid == "n01" else 20, 100 * i, 0)).save(path, "JPEG")
    for i in range(2):
        path = write(root / f"val/images/val_{i}.JPEG", b"")
        Image.new("L", (64, 64), 100 * i).save(path, "JPEG")
    write(root / "val/val_annotations.txt", b"val_0.JPEG\tn01\t0\t0\t63\t63\nval_1.JPEG\tn02\t0\t0\t63\t63\n")
    text = "".join(rng.choice(list("abc \né"), 3000))
    write(directory / "tinyshakespeare/input.txt", text.encode())
    return directory
