"""A script without dropout whose training ends with a fault: `lone_script.py sgd|adamw|trainer|lightning STEPS`.

FAULT is the name of a signal, `error`, `nan` or `wait`, and happens before step number FAULT_STEP + 1. The script
saves its weights in `fault.pt` then, and in `final.pt` at its end. With RESUME, a `Trainer` resumes from its last
checkpoint. Each step takes STEP_S seconds more, and the one after LONG_STEP steps 6 s.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE = 8
SAVE_STEPS = 20


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Linear(32, 16))

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": functional.mse_loss(self.layers(inputs), labels)}


def before_step(model: Network, num_steps: int) -> None:
    time.sleep(6 if str(num_steps) == os.environ.get("LONG_STEP") else float(os.environ.get("STEP_S", "0")))
    if str(num_steps) != os.environ.get("FAULT_STEP"):
        return
    fault = os.environ["FAULT"]
    torch.save(model.state_dict(), "fault.pt")
    if fault == "nan":
        next(model.parameters()).data[0] = float("nan")
    if fault in ("error", "nan"):
        raise ValueError("the script has a bug")
    print("at the fault", flush=True)
    if fault == "wait":
        time.sleep(3600)
    signal.raise_signal(getattr(signal, fault))


def train_with_trainer(model: Network, data: TensorDataset) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Faults(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            before_step(model, state.global_step)

    arguments = TrainingArguments(
        "out", num_train_epochs=1, learning_rate=0.01, save_steps=SAVE_STEPS, report_to="none", use_cpu=True
    )
    samples = [{"inputs": x, "labels": y} for x, y in zip(*data.tensors, strict=True)]
    Trainer(model, arguments, train_dataset=samples, callbacks=[Faults()]).train("RESUME" in os.environ)


def train_with_lightning(model: Network, data: TensorDataset) -> None:
    import lightning as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def on_train_batch_start(self, *_: Any) -> None:
            before_step(model, self.global_step)

        def training_step(self, batch: list[Tensor], _: int) -> Any:
            return self.model(*batch)["loss"]

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), 0.01)

    pl.Trainer(max_epochs=1, logger=False, enable_checkpointing=False).fit(Module(), DataLoader(data, BATCH_SIZE))


def main(kind: str, steps: int) -> None:
    torch.manual_seed(0)
    model = Network()
    inputs = torch.randn(steps * BATCH_SIZE, 16)
    data = TensorDataset(inputs, inputs.flip(1))
    if kind in ("trainer", "lightning"):
        globals()[f"train_with_{kind}"](model, data)
    else:
        optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        if kind == "sgd":
            optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        for step, batch in enumerate(DataLoader(data, BATCH_SIZE, shuffle=True)):
            before_step(model, step)
            optimizer.zero_grad()
            model(*batch)["loss"].backward()
            optimizer.step()
    torch.save(model.state_dict(), "final.pt")
    with torch.no_grad():
        Path("loss.txt").write_text(repr(model.eval()(*data.tensors)["loss"].item()))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
