"""The small character-level GPT that the speedup benchmarks train, with its text and its learning rate schedule."""

from __future__ import annotations

import math
import sysconfig
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from loscar_lab.tasks.base import ArrayDataset, Task
from loscar_lab.tasks.models import Gpt

SYMBOLS = 96
"""Vocabulary size: the printable ASCII characters and the newline."""
CONTEXT, BATCH = 64, 2
WARM_UP = 1 / 30
"""Fraction of the run that is used for learning rate warmup."""
MIN_LR_RATIO = 0.1
"""Final learning rate, relative to the peak."""
TRAIN_WINDOWS, TEST_WINDOWS = 1 << 15, 256


def symbols() -> np.ndarray:
    """Encode Python's standard library as uint8 symbols below `SYMBOLS`."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    characters = np.frombuffer(b"\n".join(path.read_bytes() for path in paths), np.uint8)
    # Printable characters keep their order, the newline is the last symbol, and all others become spaces.
    printable = np.where((characters >= 32) & (characters < 127), characters - 32, 0)
    return np.where(characters == ord("\n"), SYMBOLS - 1, printable).astype(np.uint8)


def new_model() -> Gpt:
    """Return a GPT of 939,264 parameters. It has few, wide layers, because small operations are inefficient."""
    return Gpt(SYMBOLS, context=CONTEXT, width=192, layers=2, heads=4)


def next_token_loss(model: nn.Module, windows: Tensor) -> Tensor:
    """Return the mean next-symbol cross-entropy of int64 windows of shape (batch, length + 1)."""
    return nn.functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def sample_windows(text: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Return random windows of `text` as int64, with shape (count, CONTEXT + 1)."""
    starts = torch.randint(0, len(text) - CONTEXT, (count, 1), generator=generator)
    return text[starts + torch.arange(CONTEXT + 1)].long()


def split(text: Tensor) -> tuple[Tensor, Tensor]:
    """Split a text into training data and the last 10 % for testing."""
    return text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]


def lr_at(progress: float, lr: float) -> float:
    """Return the learning rate at a fraction of the run, with linear warmup and cosine decay from `lr`."""
    cosine = MIN_LR_RATIO + (1 - MIN_LR_RATIO) * (1 + math.cos(math.pi * progress)) / 2
    return lr * cosine * min(1.0, (progress + 0.001) / WARM_UP)


def flat(model: nn.Module) -> np.ndarray:
    """Return a flat float32 copy of all parameters."""
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def clipped_adamw(model: nn.Module, lr: float, weight_decay: float) -> torch.optim.Optimizer:
    """Return AdamW for the trainable parameters, with the gradient norm clipped to 1."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, lr=lr, betas=(0.9, 0.99), weight_decay=weight_decay, fused=True)

    def clip(*_: object) -> None:
        nn.utils.clip_grad_norm_(parameters, 1.0)

    optimizer.register_step_pre_hook(clip)
    return optimizer


class Characters(Task):
    """A GPT of 0.9 million parameters that learns the characters of Python's standard library, or `text`."""

    def __init__(self, text: Tensor | None = None) -> None:
        train_text, test_text = split(torch.from_numpy(symbols()) if text is None else text)
        generator = torch.Generator().manual_seed(0)
        train = sample_windows(train_text, TRAIN_WINDOWS, generator)
        test = sample_windows(test_text, TEST_WINDOWS, generator)
        data = (ArrayDataset(windows[:, :-1], windows[:, 1:]) for windows in (train, test))
        super().__init__("characters", *data, batch_size=4, lr=1e-3)

    def build_model(self) -> nn.Module:
        return new_model()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return clipped_adamw(model, self.lr, weight_decay=0.1)
