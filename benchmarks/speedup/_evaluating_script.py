"""A script that spends a fifth of its time in evaluations: `_evaluating_script.py trainer|lightning SEED EPOCHS`.

The script knows nothing about LOSCAR. It trains a small classifier, and sleeps in place of a large model's computation.
It creates the file `training` in its first step, and writes its record to `record.json`.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, StackDataset

EPOCH_STEPS, BATCH_SIZE, VALIDATION_SAMPLES = 40, 128, 1024
PASS_S = 0.2
EVALUATION_S = EPOCH_STEPS * PASS_S / 4
LEARNING_RATE = 3e-3


class Classifier(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 10))

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        loss = functional.cross_entropy(self.layers(inputs), labels)
        if self.training:
            Path("training").touch()
            pass_starts_s.append(time.monotonic())
        else:
            validation_losses.append(round(loss.item(), 4))
        time.sleep(PASS_S if self.training else EVALUATION_S)
        return {"loss": loss}


pass_starts_s: list[float] = []
validation_losses: list[float] = []


def train_with_trainer(model: Classifier, training: Any, validation: Any, epochs: int) -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "output",
        num_train_epochs=epochs,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=VALIDATION_SAMPLES,
        learning_rate=LEARNING_RATE,
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=training, eval_dataset=validation).train()


def train_with_lightning(model: Classifier, training: Any, validation: Any, epochs: int) -> None:
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> Any:
            return self.model(**batch)["loss"]

        def validation_step(self, batch: Any) -> None:
            self.log("val_loss", self.model(**batch)["loss"])

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), LEARNING_RATE)
            return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)]

    saver = pl.callbacks.ModelCheckpoint(monitor="val_loss")
    trainer = pl.Trainer(max_epochs=epochs, callbacks=[saver], num_sanity_val_steps=0, enable_progress_bar=False)
    trainer.fit(Module(), DataLoader(training, BATCH_SIZE, shuffle=True), DataLoader(validation, VALIDATION_SAMPLES))


def main(kind: str, seed: int, epochs: int) -> None:
    torch.manual_seed(seed)
    hidden, output = torch.randn(32, 24) / 4, torch.randn(24, 10)

    def make_dataset(size: int) -> Any:
        inputs: Any = torch.randn(size, 32)
        return StackDataset(inputs=inputs, labels=((inputs @ hidden).tanh() @ output).argmax(1))

    train = train_with_trainer if kind == "trainer" else train_with_lightning
    try:
        train(Classifier(), make_dataset(EPOCH_STEPS * BATCH_SIZE), make_dataset(VALIDATION_SAMPLES), epochs)
    finally:  # A trainer that is not the main worker exits when its training ends.
        record = {
            "first_pass_s": pass_starts_s[0],
            "training_s": round(time.monotonic() - pass_starts_s[0], 2),
            "micro_batches": len(pass_starts_s),
            "losses": validation_losses,
        }
        Path("record.json").write_text(json.dumps(record), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
