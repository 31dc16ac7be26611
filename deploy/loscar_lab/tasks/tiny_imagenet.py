"""`tiny-imagenet`: ResNet-18 on Tiny ImageNet, decoded once from its JPEG files."""

from __future__ import annotations

import contextlib
import zlib
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from rich.console import Console
from rich.progress import track
from torch import nn

from loscar_core.errors import DataMissingError
from loscar_core.system.atomic_files import open_atomic
from loscar_lab.tasks.augment import ImageTransform
from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.download import DataFile, corrupt_file_error, read_bytes
from loscar_lab.tasks.models import resnet18

MEAN = (0.4802, 0.4481, 0.3975)
STD = (0.2770, 0.2691, 0.2821)
IMAGE_SIZE = 64


class TinyImageNet(Task):
    """ResNet-18 on the 64 x 64 images of Tiny ImageNet. Inputs are float32 (3, 64, 64), and targets are int64.

    Classes are numbered by their line in wnids.txt, and the validation set serves as the test set. Decoded pixels are
    cached as `loscar-*.npy` in the dataset's directory if it is writable. The cache is memory-mapped, so the workers on
    one machine share it. Training images are padded by 8 pixels, randomly cropped and randomly mirrored.
    """

    files = (
        DataFile(
            "tiny-imagenet-200",
            "http://cs231n.stanford.edu/tiny-imagenet-200.zip",
            "md5:90528d7ca1a48142e341f4ef8d21d0de",
        ),
    )
    momentum = 0.9
    weight_decay = 5e-4
    eval_batch_size = 250

    def __init__(self, data_dir: Path | None = None) -> None:
        root = self.files[0].find(data_dir)
        class_indices = {wnid: i for i, wnid in enumerate(read_bytes(root / "wnids.txt").decode().split())}
        self.num_classes = len(class_indices)
        train = []
        for wnid, label in class_indices.items():
            # Sort, because partitions use indices and directory order differs between machines.
            paths = sorted((root / "train" / wnid / "images").glob("*.JPEG"))
            if not paths:
                raise DataMissingError(f"there are no images in {root / 'train' / wnid / 'images'}")
            train += [(path, label) for path in paths]
        annotations = root / "val" / "val_annotations.txt"
        try:
            lines = [line.split("\t") for line in read_bytes(annotations).decode().splitlines()]
            test = [(root / "val" / "images" / name, class_indices[wnid]) for name, wnid, *_ in lines]
        except (KeyError, ValueError) as error:
            raise corrupt_file_error(annotations, f"its classes are not those of wnids.txt ({error})") from error
        super().__init__(
            "tiny-imagenet",
            _make_dataset(root, "train", train, ImageTransform(MEAN, STD, pad=8, flip=True)),
            _make_dataset(root, "val", test, ImageTransform(MEAN, STD)),
            batch_size=64,
            lr=0.05,
        )

    def build_model(self) -> nn.Module:
        return resnet18(self.num_classes, stem_stride=2)


def _make_dataset(root: Path, split: str, images: list[tuple[Path, int]], transform: ImageTransform) -> ArrayDataset:
    pixels = _load_pixels(root, split, [path for path, _ in images])
    return ArrayDataset(
        torch.from_numpy(pixels),
        torch.tensor([label for _, label in images]),
        transform,
        has_random_transform=transform.is_random,
    )


def _load_pixels(root: Path, split: str, paths: list[Path]) -> NDArray[np.uint8]:
    """Return the images as uint8 of shape (n, 3, 64, 64), from the cache file or by decoding and caching them."""
    try:
        sizes = [(path.name, path.stat().st_size) for path in paths]
    except FileNotFoundError as error:
        raise DataMissingError(f"{error.filename} is missing") from None
    cache_path = root / f"loscar-{split}-{zlib.crc32(repr(sizes).encode()):08x}.npy"
    with contextlib.suppress(OSError, ValueError, EOFError):
        # Copy on write: torch needs a writable array, and the file must not change.
        return np.asarray(np.load(cache_path, mmap_mode="c"))
    pixels = decode_images(paths)
    # Caching is optional, and several accounts may share the dataset.
    with contextlib.suppress(OSError), open_atomic(cache_path, mode=0o666, is_shared=True) as file:
        np.save(file, pixels)
    return pixels


def decode_images(paths: list[Path]) -> NDArray[np.uint8]:
    """Decode 64 x 64 color or grayscale JPEG files to uint8 (n, 3, 64, 64). Raises ConfigError for other files."""
    from PIL import Image

    pixels = np.empty((len(paths), 3, IMAGE_SIZE, IMAGE_SIZE), np.uint8)
    console = Console(stderr=True)
    for i, path in enumerate(track(paths, "decoding Tiny ImageNet", console=console, disable=not console.is_terminal)):
        try:
            with Image.open(path) as image:
                pixels[i] = np.asarray(image.convert("RGB")).transpose(2, 0, 1)
        except (OSError, SyntaxError, ValueError) as error:
            raise corrupt_file_error(
                path, f"it is not an image of {IMAGE_SIZE} x {IMAGE_SIZE} pixels ({error})"
            ) from error
    return pixels
