"""A training that saves after each epoch. Usage: checkpointing_script.py KIND EPOCHS [--resume PATH].

The script writes `result.pt`, and appends each step that it computes to `computed.txt`. It waits at the step in the
link `limit`.
"""

from __future__ import annotations

import copy
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from tests.harness.scripts.continued_script import read_limit

EPOCH_STEPS, BATCH_SIZE = 10, 4


def wait_at_limit(step: int) -> None:
    while step >= read_limit():
        Path(f"waiting-{step}").touch()
        time.sleep(0.02)


def record_step(step: int) -> None:
    with Path("computed.txt").open("a") as file:
        print(step, file=file)


class Training:
    """One start of the script. `before_step` receives the number of steps so far, including the checkpoint's."""

    def __init__(self, before_step: Callable[[int], None] = wait_at_limit, *, rate: float = 0.01) -> None:
        torch.manual_seed(0)
        self.before_step = before_step
        self.samples: Any = [{"inputs": inputs} for inputs in torch.randn(EPOCH_STEPS * BATCH_SIZE, 4)]
        self.model = nn.Linear(4, 1)
        self.optimizer = torch.optim.Adam(self.model.parameters(), rate)

    def compute_loss(self, inputs: Tensor) -> Tensor:
        loss: Tensor = (self.model(inputs)[:, 0] - inputs.sum(1)).square().mean()
        return loss

    def plain(self, epochs: int, checkpoint: str | None = None, *, copies: bool = False) -> None:
        """Train in a plain loop, which overwrites last.pt. With `copies`, it saves a copy that has no hooks."""
        scheduler, first_epoch = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9), 0
        if checkpoint is not None:
            weights, state, schedule, first_epoch = torch.load(checkpoint)
            self.model.load_state_dict(weights)
            self.optimizer.load_state_dict(state)
            scheduler.load_state_dict(schedule)
        for epoch in range(first_epoch, epochs):
            loader = DataLoader(self.samples, BATCH_SIZE, shuffle=True, generator=torch.Generator().manual_seed(epoch))
            for step, batch in enumerate(loader, epoch * EPOCH_STEPS):
                self.before_step(step)
                self.optimizer.zero_grad()
                self.compute_loss(batch["inputs"]).backward()
                if self.model.weight.grad is not None and self.model.weight.grad.any():
                    record_step(step)
                self.optimizer.step()
            scheduler.step()
            owner = copy.deepcopy(self.optimizer) if copies else self.optimizer
            torch.save((self.model.state_dict(), owner.state_dict(), scheduler.state_dict(), epoch + 1), "last.pt")

    def trainer(self, epochs: int, checkpoint: str | None = None) -> None:
        import transformers as hf

        training = self

        class Trainer(hf.Trainer):
            def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
                record_step(self.state.global_step)
                return training.compute_loss(inputs["inputs"])

        class Progress(hf.TrainerCallback):
            def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
                training.before_step(state.global_step)

        options: dict[str, Any] = {"save_strategy": "epoch", "lr_scheduler_type": "constant", "disable_tqdm": True}
        options |= {"per_device_train_batch_size": BATCH_SIZE, "remove_unused_columns": False, "report_to": "none"}
        arguments = hf.TrainingArguments("out", num_train_epochs=epochs, use_cpu=True, **options)
        optimizers = self.optimizer, None
        trainer = Trainer(self.model, arguments, None, self.samples, optimizers=optimizers, callbacks=[Progress()])
        trainer.train(resume_from_checkpoint=checkpoint)

    def lightning(self, epochs: int, checkpoint: str | None = None) -> None:
        import pytorch_lightning as pl

        training = self

        class Module(pl.LightningModule):
            def on_train_batch_start(self, *_: Any) -> None:
                training.before_step(self.global_step)

            def training_step(self, batch: Any) -> Tensor:
                record_step(self.global_step)
                return training.compute_loss(batch["inputs"])

            def configure_optimizers(self) -> Any:
                return training.optimizer

        module = Module()
        module.model = self.model
        saver = pl.callbacks.ModelCheckpoint(".", "last", enable_version_counter=False)
        trainer = pl.Trainer(max_epochs=epochs, accelerator="cpu", logger=False, callbacks=[saver])
        trainer.fit(module, DataLoader(self.samples, BATCH_SIZE), ckpt_path=checkpoint)


if __name__ == "__main__":
    training = Training()
    getattr(training, sys.argv[1])(int(sys.argv[2]), *sys.argv[4:5])
    torch.save(training.model.state_dict(), "result.pt")
