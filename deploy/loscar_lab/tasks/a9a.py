"""`a9a`: logistic regression on LIBSVM's a9a (UCI Adult), a convex problem with a known optimum."""

from __future__ import annotations

from pathlib import Path
from typing import cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.download import DataFile, corrupt_file_error, read_bytes

NUM_FEATURES = 123
BASE_URL = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/"


class A9a(Task):
    """Logistic regression with 123 weights and a bias, on 32,561 training and 16,281 test rows.

    Inputs are float32 of shape (123,), and targets are float32 zeros and ones. The training loss includes the penalty
    l2 / 2 * |weights|^2, which excludes the bias. The test loss has no penalty.
    """

    files = (
        DataFile("a9a", BASE_URL + "a9a", "sha256:f5d5ffd8d865ff41328e7ee043e4b020816914ff6843ff15b98905ddbedce906"),
        DataFile(
            "a9a.t", BASE_URL + "a9a.t", "sha256:1f448a153f0320399a7e40836eb207655b0bde0f21fc941cc472193daa9f5de9"
        ),
    )
    l2 = 1e-4
    eval_batch_size = 20_000

    def __init__(self, data_dir: Path | None = None) -> None:
        train, test = (read_libsvm(file.find(data_dir)) for file in self.files)
        super().__init__("a9a", train, test, batch_size=32, lr=0.1)

    def build_model(self) -> nn.Module:
        return nn.Linear(NUM_FEATURES, 1)

    def criterion(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.binary_cross_entropy_with_logits(outputs.squeeze(-1), targets)

    def predictions(self, outputs: Tensor) -> Tensor:
        return (outputs.squeeze(-1) > 0).float()

    def penalty(self, model: nn.Module) -> Tensor:
        weight = cast(Tensor, model.weight).flatten()
        return 0.5 * self.l2 * torch.dot(weight, weight)


def read_libsvm(path: Path) -> ArrayDataset:
    """Read rows of the form `LABEL INDEX:VALUE ...` with labels -1 and +1. Raises ConfigError for other contents."""
    lines = [line.split() for line in read_bytes(path).decode(errors="replace").splitlines() if line.strip()]
    rows = np.zeros((len(lines), NUM_FEATURES), np.float32)
    try:
        for row, (_, *pairs) in zip(rows, lines, strict=True):
            for pair in pairs:
                index, value = pair.split(":")
                # Unlike `int(index) - 1`, this rejects the index 0, which would select the last feature.
                row[range(1, NUM_FEATURES + 1).index(int(index))] = float(value)
        if not np.isfinite(rows).all():
            raise ValueError("a value is not finite")
        targets = torch.tensor([(-1, 1).index(int(line[0])) for line in lines], dtype=torch.float32)
        return ArrayDataset(torch.from_numpy(rows), targets)
    except (IndexError, ValueError) as error:
        raise corrupt_file_error(path, f"it is not LIBSVM's a9a ({error})") from error
