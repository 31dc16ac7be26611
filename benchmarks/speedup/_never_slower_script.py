"""An ordinary training script that knows nothing about LOSCAR, for `never_slower.py`.

It trains an MLP with 285,000 weights, and sleeps in place of heavy computation. It reads `settings.json`, appends a
character to `computed.txt` for each batch that it computes, and writes its validation losses to `losses.json`.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset

WIDTH, BATCH_SIZE, NUM_VALIDATION_SAMPLES = 512, 32, 1024
LEARNING_RATE = 5e-4

Sample = dict[str, Tensor]


class Model(nn.Module):
    def __init__(self, settings: SimpleNamespace) -> None:
        super().__init__()
        hidden = nn.Linear(32, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU()
        self.layers = nn.Sequential(*hidden, nn.Linear(WIDTH, 10))
        self._settings = settings

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        time.sleep(self._settings.compute_s if self.training else self._settings.evaluation_s)
        if self.training:
            with Path("computed.txt").open("ab") as file:
                file.write(b".")
        return {"loss": functional.cross_entropy(self.layers(inputs), labels)}


class Stream(IterableDataset[Sample]):
    """A source of unknown length, which needs `load_s` for each batch."""

    def __init__(self, samples: list[Sample], load_s: float) -> None:
        self._samples = samples
        self._load_s = load_s

    def __iter__(self) -> Iterator[Sample]:
        for start in range(0, len(self._samples), BATCH_SIZE):
            time.sleep(self._load_s)
            yield from self._samples[start : start + BATCH_SIZE]


def train_in_plain_loop(model: Model, data: Any, validation: list[Sample], settings: SimpleNamespace) -> list[float]:
    def evaluate() -> float:
        model.eval()
        with torch.no_grad():
            loss = model(**torch.utils.data.default_collate(validation))["loss"]
        model.train()
        return float(loss)

    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / settings.steps)
    losses = []
    for step, batch in enumerate(DataLoader(data, BATCH_SIZE), start=1):
        model(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if step % settings.evaluation_steps == 0 and step < settings.steps:
            losses.append(evaluate())
    return [*losses, evaluate()]


def train_with_trainer(model: Model, data: Any, validation: list[Sample], settings: SimpleNamespace) -> list[float]:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        max_steps=settings.steps,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=NUM_VALIDATION_SAMPLES,
        learning_rate=LEARNING_RATE,
        eval_strategy="steps",
        eval_steps=settings.evaluation_steps,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=validation)
    trainer.train()
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


def main() -> None:
    settings = SimpleNamespace(**json.loads(Path("settings.json").read_text(encoding="utf-8")))
    torch.manual_seed(0)
    inputs = torch.randn(NUM_VALIDATION_SAMPLES + settings.steps * BATCH_SIZE, 32)
    labels = ((inputs @ torch.randn(32, 24) / 4).tanh() @ torch.randn(24, 10)).argmax(1)
    samples = [{"inputs": row, "labels": label} for row, label in zip(inputs, labels, strict=True)]
    validation, training = samples[:NUM_VALIDATION_SAMPLES], samples[NUM_VALIDATION_SAMPLES:]
    data = Stream(training, settings.load_s) if settings.load_s else training
    train = train_with_trainer if settings.uses_trainer else train_in_plain_loop
    losses = train(Model(settings), data, validation, settings)
    Path("losses.json").write_text(json.dumps(losses), encoding="utf-8")


if __name__ == "__main__":
    main()
