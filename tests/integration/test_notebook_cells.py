"""A notebook's training cell is interrupted and runs again, with the objects that an earlier cell has created."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, SequentialLR
from torch.utils.data import DataLoader

import loscar
from tests.harness.processes.commands import Processes, status_of

pytestmark = [pytest.mark.timeout(150), pytest.mark.usefixtures("no_earlier_optimizers")]

EPOCHS, EPOCH_STEPS = 6, 5
STEPS = EPOCHS * EPOCH_STEPS
IN_CI = [pytest.mark.slow, pytest.mark.ci, pytest.mark.filterwarnings("ignore")]


class Network(nn.Linear):
    def forward(self, inputs: Tensor) -> Any:
        return {"loss": (super().forward(inputs) - inputs).square().mean()}


class Notebook:
    """The variables of the first cell. Each method that is named after a kind of loop returns the training cell."""

    def __init__(self, *interrupted_steps: int) -> None:
        torch.manual_seed(0)
        self.interrupted_steps = list(interrupted_steps)
        self.model = Network(4, 4)
        self.samples: Any = [{"inputs": x} for x in torch.randn(8 * EPOCH_STEPS, 4)]
        self.loader = DataLoader(self.samples, 8, shuffle=True)

    def make_optimizer(self) -> Any:
        optimizer = torch.optim.AdamW(self.model.parameters(), 0.02)
        return optimizer, SequentialLR(optimizer, [LinearLR(optimizer), CosineAnnealingLR(optimizer, STEPS)], [5])

    def before_step(self, step: int) -> None:
        if step in self.interrupted_steps:
            self.interrupted_steps.remove(step)
            raise KeyboardInterrupt

    def plain(self) -> Callable[[], object]:
        optimizer, scheduler = self.make_optimizer()

        def cell() -> None:
            for epoch in range(EPOCHS):
                for step, batch in enumerate(self.loader, epoch * EPOCH_STEPS):
                    self.before_step(step)
                    optimizer.zero_grad()
                    self.model(**batch)["loss"].backward()
                    optimizer.step()
                    scheduler.step()
                torch.save(self.model.state_dict(), "weights.pt")

        return cell

    def trainer(self, **options: Any) -> Callable[[], object]:
        hf = pytest.importorskip("transformers")
        stop_button = hf.TrainerCallback()
        stop_button.on_step_begin = lambda _, state, *__, **___: self.before_step(state.global_step)
        arguments = hf.TrainingArguments("out", num_train_epochs=EPOCHS, learning_rate=0.02, use_cpu=True)
        trainer = hf.Trainer(self.model, arguments, train_dataset=self.samples, callbacks=[stop_button], **options)
        return lambda: trainer.train()

    def trainer_with_own_schedule(self) -> Callable[[], object]:
        return self.trainer(optimizers=self.make_optimizer())

    def lightning(self, *, keeps_trainer: bool = False) -> Callable[[], object]:
        pl = pytest.importorskip("pytorch_lightning")
        notebook = self

        class Module(pl.LightningModule):  # type: ignore[name-defined,misc]
            def on_train_batch_start(self, *_: Any) -> None:
                notebook.before_step(self.global_step)

            def training_step(self, batch: Any) -> Any:
                return self.model(**batch)

            def configure_optimizers(self) -> Any:
                optimizer, scheduler = notebook.make_optimizer()
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        module = Module()
        module.model = self.model
        options = {"max_epochs": EPOCHS, "logger": False, "enable_checkpointing": False}
        trainer = pl.Trainer(**options)
        return lambda: (trainer if keeps_trainer else pl.Trainer(**options)).fit(module, self.loader)

    def same_lightning_trainer(self) -> Callable[[], object]:
        return self.lightning(keeps_trainer=True)


TRAINERS = "trainer", "trainer_with_own_schedule", "lightning", "same_lightning_trainer"


@pytest.mark.parametrize("kind", ["plain", *(pytest.param(kind, marks=IN_CI) for kind in TRAINERS)])
def test_repeated_cell_is_refused_and_new_objects_continue_the_run(
    kind: str, processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    address = processes.server("--min-workers", "1", "--split-work").address
    notebook = Notebook(18)
    cell = getattr(notebook, kind)()
    handler = signal.getsignal(signal.SIGINT)  # Lightning ignores the signal after an interrupt.
    with suppress(KeyboardInterrupt, SystemExit), loscar.attach(address):
        cell()
    signal.signal(signal.SIGINT, handler)

    with pytest.raises(loscar.ConfigError, match="has already trained in the run"), loscar.attach(address):
        cell()

    notebook = Notebook()
    with loscar.attach(address):
        getattr(notebook, kind)()()
    assert status_of(address).micro_batches == {"trained": STEPS, "repeated": 0, "never_trained": 0}
    alone = Notebook()
    getattr(alone, kind)()()
    torch.testing.assert_close(notebook.model.state_dict(), alone.model.state_dict())
