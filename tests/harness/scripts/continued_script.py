"""One training with validation, a best checkpoint and early stopping, as a plain loop and under both trainers.

Usage: continued_script.py KIND [BEST_EPOCH]. The script writes `result.pt`. It waits at the step in the link `limit`.
"""

from __future__ import annotations

import math
import os
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import loscar

EPOCHS, EPOCH_STEPS, PATIENCE = 12, 5, 3
STEPS = EPOCHS * EPOCH_STEPS


def read_limit() -> float:
    """Return the step at which to wait. A file with that number would be an input, whose change begins a new run."""
    return int(os.readlink("limit")) if os.path.islink("limit") else math.inf


class Network(nn.Module):
    """A regression model with one further weight for each step, which shows whether the model contains that step."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 1)
        self.marks = nn.Parameter(torch.zeros(STEPS))

    def forward(self, inputs: Tensor, step: int) -> Tensor:
        mark = self.marks[step]
        return (self.linear(inputs)[:, 0] - inputs.sum(1)).square().mean() + (mark - mark.detach())


@dataclass
class Script:
    """The settings and the record of one start of the script.

    Attributes:
        best_epoch: The validation loss rises once the model contains more epochs than this.
        interrupt_at: The step at which the user presses Ctrl+C.
        asks: Whether the plain loop calls `is_catching_up`.
        reads_own_history: Whether a hook of Lightning reads a list that the validation fills.
    """

    best_epoch: int = EPOCHS
    interrupt_at: int | None = None
    asks: bool = True
    has_epoch_hook: bool = False
    reads_own_history: bool = False
    patience: int = PATIENCE
    plateau_factor: float = 1.0
    rate: float = 0.02
    pass_s: float = 0.0
    evaluated: list[int] = field(default_factory=list)
    computed: list[int] = field(default_factory=list)
    steps: int = 0
    best_file: str = "best.pt"

    def __post_init__(self) -> None:
        torch.manual_seed(0)
        self.model = Network()
        self.model.linear.register_forward_hook(lambda *_, pass_s=self.pass_s: time.sleep(pass_s))
        self.samples: Any = [{"inputs": x} for x in torch.randn(8 * EPOCH_STEPS, 4)]
        groups = [{"params": self.model.linear.parameters()}, {"params": [self.model.marks], "betas": (0.0, 0.0)}]
        self.optimizer = torch.optim.Adam(groups, np.float64(self.rate))  # As after a schedule that uses NumPy.

    def before_step(self, step: int) -> None:
        self.steps = step + 1
        if step == self.interrupt_at:
            raise KeyboardInterrupt
        while step >= read_limit():
            Path(f"waiting-{step}").touch()
            time.sleep(0.02)

    def validate(self) -> float:
        self.evaluated.append(self.steps)
        # With several machines, the evaluated model lags by a varying number of steps.
        trained = max(self.steps, int(self.model.marks.count_nonzero()))
        return abs(trained / EPOCH_STEPS - self.best_epoch)

    def save_snapshot(self, loss: object) -> None:
        torch.save((loss, self.model.state_dict()), f"snapshot-{self.steps}.pt")

    def plain(self) -> None:
        best, num_bad = float("inf"), 0
        for epoch in range(EPOCHS):
            for step, batch in enumerate(DataLoader(self.samples, 8, shuffle=True), epoch * EPOCH_STEPS):
                self.before_step(step)
                self.optimizer.zero_grad()
                self.model(batch["inputs"], step).backward()
                self.optimizer.step()
            if self.asks and loscar.is_catching_up():
                continue
            torch.save(self.model.state_dict(), f"epoch-{epoch}.pt")
            loss = self.validate()
            best, num_bad = (loss, 0) if loss < best else (best, num_bad + 1)
            if not num_bad:
                torch.save(self.model.state_dict(), self.best_file)
            for group in self.optimizer.param_groups:
                group["lr"] *= self.plateau_factor if num_bad else 1
            if num_bad == self.patience:
                break
        self.model.eval()

    def trainer(self) -> None:
        import transformers as hf

        script = self

        class Trainer(hf.Trainer):
            def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
                return model(inputs["inputs"], self.state.global_step)

            def prediction_step(self, *_: Any, **__: Any) -> Any:
                return torch.tensor(script.validate()), None, None

        class Progress(hf.TrainerCallback):
            def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
                script.before_step(state.global_step)

            def on_epoch_end(self, *_: Any, **__: Any) -> None:
                script.save_snapshot(None)

        options: dict[str, Any] = {"eval_strategy": "epoch", "save_strategy": "epoch", "save_total_limit": 2}
        options |= {"metric_for_best_model": "loss", "lr_scheduler_type": "constant", "disable_tqdm": True}
        options["eval_on_start"] = self.has_epoch_hook
        trainer = Trainer(
            self.model,
            hf.TrainingArguments("out", num_train_epochs=EPOCHS, report_to="none", use_cpu=True, **options),
            train_dataset=self.samples,
            eval_dataset=self.samples[:1],
            optimizers=(self.optimizer, None),
            callbacks=[Progress(), hf.EarlyStoppingCallback(self.patience)],
        )
        trainer.train()
        self.best_file = f"{trainer.state.best_model_checkpoint}/model.safetensors"

    def lightning(self) -> None:
        import pytorch_lightning as pl

        script = self

        class Module(pl.LightningModule):
            def on_train_batch_start(self, *_: Any) -> None:
                script.before_step(self.global_step)

            def training_step(self, batch: Any) -> Any:
                script.computed.append(self.global_step)
                return script.model(batch["inputs"], self.global_step)

            def validation_step(self, batch: Any) -> None:
                self.log("val_loss", script.validate())

            def configure_optimizers(self) -> Any:
                return script.optimizer

        if self.has_epoch_hook:
            Module.on_train_epoch_end = lambda module: script.save_snapshot(module.trainer.callback_metrics["val_loss"])
        if self.reads_own_history:
            Module.on_train_epoch_end = lambda _: script.save_snapshot(script.evaluated[-1])
        module = Module()
        module.model = self.model
        checkpoint = pl.callbacks.ModelCheckpoint(monitor="val_loss")
        callbacks = [pl.callbacks.EarlyStopping("val_loss", patience=self.patience), checkpoint]
        trainer = pl.Trainer(max_epochs=EPOCHS, callbacks=callbacks, num_sanity_val_steps=0, enable_progress_bar=False)
        trainer.fit(module, DataLoader(self.samples, 8, shuffle=True), DataLoader(self.samples[:1]))
        self.best_file = str(Path(checkpoint.best_model_path).relative_to(Path.cwd()))


if __name__ == "__main__":
    main = Script(*map(int, sys.argv[2:]), pass_s=0.1)  # type: ignore[arg-type]
    try:
        getattr(main, sys.argv[1])()
    finally:  # A trainer that is not the main worker exits when its training ends.
        result = {"steps": main.steps, "model": main.model.state_dict()}
        torch.save(result | {"evaluated": main.evaluated, "best_file": main.best_file}, "result.pt")
