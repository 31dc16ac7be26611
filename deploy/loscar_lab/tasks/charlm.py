"""`charlm`: a small GPT that predicts the next character of one text file, by default tiny Shakespeare."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from loscar_lab.tasks.base import ArrayDataset, Batch, Task
from loscar_lab.tasks.download import DataFile, corrupt_file_error, read_bytes
from loscar_lab.tasks.models import Gpt

CONTEXT_LENGTH = 128
TRAIN_FRACTION = 0.9
NUM_SECTIONS = 10


class WindowDataset(ArrayDataset):
    """Consecutive windows of a text. Inputs are int64 of shape (context,), and targets are the next characters.

    Args:
        codes: The encoded text: an int64 vector with more than `context` elements.
        context: Number of characters in a window. Sample i starts at character i * context.
        jitter: Whether to shift each window by a random offset below `context`, so that training sees all alignments.
    """

    def __init__(self, codes: Tensor, context: int, *, jitter: bool) -> None:
        super().__init__(
            codes[:-1].unfold(0, context, context), codes[1:].unfold(0, context, context), has_random_transform=jitter
        )
        self._codes = codes
        self._window_offsets = torch.arange(context + 1)

    def take(self, indices: Tensor, generator: torch.Generator | None = None) -> Batch:
        context = len(self._window_offsets) - 1
        starts = indices * context
        if self.has_random_transform:
            starts = starts + torch.randint(0, context, starts.shape, generator=generator)
            starts = starts.clamp_(max=len(self._codes) - context - 1)
        windows = self._codes[starts[:, None] + self._window_offsets]
        return windows[:, :-1], windows[:, 1:]


class CharLm(Task):
    """A GPT with 4 layers, 4 heads, width 128 and a context of 128 characters (0.83 M parameters), trained with AdamW.

    The first 90 % of the text is the training set. The vocabulary is the sorted set of the text's characters, so all
    workers need the same file.
    """

    files = (
        DataFile(
            "tinyshakespeare/input.txt",
            "https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt",
            "sha256:86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed",
        ),
    )
    weight_decay = 0.1
    eval_batch_size = 64

    def __init__(self, data_dir: Path | None = None) -> None:
        path = self.files[0].find(data_dir)
        try:
            text = read_bytes(path).decode("utf-8")
        except UnicodeDecodeError as error:
            raise corrupt_file_error(path, f"it is not UTF-8 ({error.reason} at byte {error.start})") from error
        vocabulary, codes = np.unique(np.frombuffer(text.encode("utf-32-le"), np.uint32), return_inverse=True)
        split = int(len(codes) * TRAIN_FRACTION)
        if len(codes) - split <= CONTEXT_LENGTH:
            raise corrupt_file_error(path, f"its {len(codes)} characters are too few for windows of {CONTEXT_LENGTH}")
        self.vocabulary_size = len(vocabulary)
        tokens = torch.from_numpy(codes.astype(np.int64))
        train = WindowDataset(tokens[:split], CONTEXT_LENGTH, jitter=True)
        test = WindowDataset(tokens[split:], CONTEXT_LENGTH, jitter=False)
        super().__init__("charlm", train, test, batch_size=16, lr=1e-3)

    def build_model(self) -> nn.Module:
        return Gpt(self.vocabulary_size, context=CONTEXT_LENGTH, width=128, layers=4, heads=4)

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Create an AdamW optimizer that applies weight decay to matrices but not to biases and normalization gains."""
        parameters = [p for p in model.parameters() if p.requires_grad]
        groups = [
            {"params": [p for p in parameters if p.ndim >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in parameters if p.ndim < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=self.lr, betas=(0.9, 0.99))

    def labels(self) -> NDArray[np.generic]:
        """Label each window by the tenth of the text that contains it (0 to 9), as a proxy for its topic."""
        return np.arange(len(self.train), dtype=np.int64) * NUM_SECTIONS // len(self.train)
