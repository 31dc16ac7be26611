"""A trainer that saves a checkpoint and then waits to be killed, or resumes and reports its directory.

Usage: `shared_output_script.py huggingface|lightning SERVER|attached DIRECTORY start|resume`.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader
from trainer_script import Net, Samples

SAVE_STEP = 3


def on_step(step: int, directory: str, *, resumes: bool) -> None:
    """Report the worker's directory in the first step after the checkpoint, and stop there."""
    if step > SAVE_STEP:
        print(f"{'resumed' if resumes else 'saved'} in {Path(directory).name}.", flush=True)
        signal.pause()


def huggingface(server: str, directory: Path, *, resumes: bool) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from loscar.integrations.huggingface import LoscarCallback

    own = [] if server == "attached" else [LoscarCallback(server)]

    class Reporter(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            on_step(state.global_step, args.output_dir, resumes=resumes)

    arguments = TrainingArguments(str(directory), use_cpu=True, save_steps=SAVE_STEP, report_to="none")
    Trainer(Net(), arguments, train_dataset=Samples(), callbacks=[*own, Reporter()]).train(resumes)


def lightning(server: str, directory: Path, *, resumes: bool) -> None:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from loscar.integrations.lightning import LoscarCallback

    own = [] if server == "attached" else [LoscarCallback(server)]
    saver = ModelCheckpoint(directory, every_n_train_steps=SAVE_STEP, save_last=True)

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Net()

        def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
            loss: Tensor = self.inner(**batch)["loss"]
            return loss

        def on_train_batch_end(self, *_: Any) -> None:
            on_step(self.global_step, str(saver.dirpath), resumes=resumes)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.05)

    trainer = Trainer(accelerator="cpu", max_epochs=2, logger=False, enable_progress_bar=False, callbacks=[*own, saver])
    trainer.fit(Module(), DataLoader(Samples(), 4), ckpt_path=directory / "last.ckpt" if resumes else None)


if __name__ == "__main__":
    library, server, directory, mode = sys.argv[1:]
    {"huggingface": huggingface, "lightning": lightning}[library](server, Path(directory), resumes=mode == "resume")
