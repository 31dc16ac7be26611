"""A language model with large logits and many small tensors, on the pretend GPU: `launched_script.py DEVICE LOOP`."""

from __future__ import annotations

import gc
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pretend
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader

VOCABULARY, STEPS = 4096, 40
DEVICE, LOOP = sys.argv[1:]
gpu = getattr(torch, DEVICE)
result: dict[str, float] = {}


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Sequential(nn.Embedding(VOCABULARY, 2), nn.Dropout(0.1))
        self.rows = nn.ParameterList(torch.randn(32, 2) for _ in range(VOCABULARY // 32))

    def forward(self, tokens: Tensor) -> Any:
        gpu.queue_work(0.1)
        return self.embedding(tokens) @ torch.cat(list(self.rows)).T


def compute_loss(model: nn.Module, batch: dict[str, Tensor], **_: Any) -> Tensor:
    tokens = batch["tokens"].to(DEVICE, non_blocking=True)
    return functional.cross_entropy(model(tokens)[:, :-1].reshape(-1, VOCABULARY), tokens[:, 1:].flatten())


def forget_joining(*_: Any) -> None:
    if "has_joined" not in result:
        result["has_joined"] = True
        pretend.REPORTS.clear()


def train() -> None:
    model = Model().to(DEVICE)
    samples: Any = [{"tokens": tokens} for tokens in torch.randint(VOCABULARY, (2 * STEPS, 128))]
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    optimizer.register_step_post_hook(forget_joining)
    torch.autograd.grad(compute_loss(model, next(iter(DataLoader(samples, 2)))), model.rows[0])
    result["first_peak_bytes"] = gpu.max_memory_allocated()
    if LOOP == "trainer":
        from transformers import Trainer, TrainingArguments

        gpu.device_count = lambda: 1
        arguments = TrainingArguments(num_train_epochs=1, per_device_train_batch_size=2, save_strategy="no")
        trainer: Any = Trainer(model, arguments, train_dataset=samples, optimizers=(optimizer, None))
        trainer.compute_loss = compute_loss
        trainer.train()
    else:
        for batch in DataLoader(samples, 2):
            compute_loss(model, batch).backward()
            optimizer.step()
            optimizer.zero_grad()
    model.eval()


with suppress(SystemExit):  # A trainer that is not the main worker exits when its training ends.
    train()
gc.collect()
result |= {
    "remaining_bytes": gpu.memory_allocated(),
    "peak_bytes": gpu.max_memory_allocated(),
    "background_uses": sum(report.kind == "background" for report in pretend.REPORTS),
    "waits_per_step": sum(report.kind == "wait" for report in pretend.REPORTS) / STEPS,
    "draw": torch.rand((), device=DEVICE).item(),
}
Path(f"result-{os.getpid()}.json").write_text(json.dumps(result))
