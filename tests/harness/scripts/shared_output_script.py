"""A trainer that saves a checkpoint and then waits to be killed.

Usage: `shared_output_script.py huggingface|lightning DIRECTORY`.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from tests.harness.scripts.trainer_script import Net, Samples

SAVE_STEP = 3


def on_step(step: int) -> None:
    if step > SAVE_STEP:
        print("has saved", flush=True)
        signal.pause()


def huggingface(directory: Path) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Reporter(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            on_step(state.global_step)

    arguments = TrainingArguments(str(directory), use_cpu=True, save_steps=SAVE_STEP, report_to="none")
    Trainer(Net(), arguments, train_dataset=Samples(), callbacks=[Reporter()]).train()


def lightning(directory: Path) -> None:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    saver = ModelCheckpoint(directory, every_n_train_steps=SAVE_STEP, save_last=True)

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Net()

        def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
            loss: Tensor = self.inner(**batch)["loss"]
            return loss

        def on_train_batch_end(self, *_: Any) -> None:
            on_step(self.global_step)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.05)

    trainer = Trainer(accelerator="cpu", max_epochs=2, logger=False, enable_progress_bar=False, callbacks=[saver])
    trainer.fit(Module(), DataLoader(Samples(), 4))


if __name__ == "__main__":
    library, directory = sys.argv[1:]
    {"huggingface": huggingface, "lightning": lightning}[library](Path(directory))
