"""The task that the scripts of `parts.toml` train, which overfits after a few epochs, and the means to stop them.

A script stops where the symbolic link `stop` says, as in "step:23:SIGINT". A file would be an input of the run.
"""

from __future__ import annotations

import os
import signal

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

EPOCHS, EPOCH_STEPS, BATCH_SIZE = 12, 6, 8
NUM_SAMPLES = EPOCH_STEPS * BATCH_SIZE

_generator = torch.Generator().manual_seed(0)
_inputs = torch.randn(NUM_SAMPLES + 64, 8, generator=_generator)
_labels = (_inputs[:, :3] + torch.randn(len(_inputs), 3, generator=_generator)).argmax(1)
INPUTS, LABELS = _inputs[:NUM_SAMPLES], _labels[:NUM_SAMPLES]
VALIDATION = DataLoader(list(zip(_inputs[NUM_SAMPLES:], _labels[NUM_SAMPLES:], strict=True)), 16)  # type: ignore[arg-type]


class Samples(Dataset[tuple[Tensor, Tensor]]):
    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return INPUTS[index] + 0.01 * torch.randn(8), LABELS[index]


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 3))


@torch.no_grad()
def predict(model: nn.Module) -> tuple[Tensor, Tensor]:
    model.eval()
    pairs = [(model(inputs), labels) for inputs, labels in VALIDATION]
    model.train()
    return torch.cat([logits for logits, _ in pairs]), torch.cat([labels for _, labels in pairs])


def evaluate(model: nn.Module) -> Tensor:
    return nn.functional.cross_entropy(*predict(model))


def reach(place: str, count: int) -> None:
    """Send the signal or raise the error that the test has chosen for this place, once."""
    if (
        os.environ.get("RANK", "0") == "0"
        and os.path.islink("stop")
        and os.readlink("stop").startswith(f"{place}:{count}:")
    ):
        action = os.readlink("stop").rpartition(":")[2]
        os.unlink("stop")
        if action == "error":
            raise MemoryError
        os.killpg(0, signal.Signals[action]) if action == "SIGINT" else signal.raise_signal(signal.Signals[action])
