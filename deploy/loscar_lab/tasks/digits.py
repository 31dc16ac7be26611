"""The `digits` task: a small multilayer perceptron on 8 x 8 handwritten digits that are bundled with the package.

The images are the test split of "Optical Recognition of Handwritten Digits" (E. Alpaydin and C. Kaynak, UCI Machine
Learning Repository, 1998, CC BY 4.0), in the order of scikit-learn's `load_digits`.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import nn

from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.models import mlp

TRAIN_SIZE = 1500


class Digits(Task):
    """64-64-10 ReLU perceptron on 1500 training and 297 test images; inputs float32 (64,) in 0..1."""

    def __init__(self) -> None:
        with np.load(Path(__file__).with_name("digits.npz")) as file:
            images, labels = file["images"], file["labels"]
        # RandomState is stable across NumPy versions, so all workers get the same split.
        order = np.random.RandomState(0).permutation(len(labels))
        inputs = torch.from_numpy(images[order].astype(np.float32) / 16)
        targets = torch.from_numpy(labels[order].astype(np.int64))
        train = ArrayDataset(inputs[:TRAIN_SIZE], targets[:TRAIN_SIZE])
        test = ArrayDataset(inputs[TRAIN_SIZE:], targets[TRAIN_SIZE:])
        super().__init__("digits", train, test, batch_size=16, lr=0.1)

    def build_model(self) -> nn.Module:
        return mlp((64, 64, 10))
