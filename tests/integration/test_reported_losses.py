"""Tests that a run shows the training and validation losses that a script sees itself."""

from __future__ import annotations

import itertools
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import loscar
from loscar_core.server.status import RunStatus
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.processes.commands import Processes, status_of, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.timeout(200),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    # These warnings come from the frameworks.
    pytest.mark.filterwarnings("ignore:.*does not have many workers", "ignore:.*LeafSpec:FutureWarning"),
]

TRAINING_LOSS, VALIDATION_LOSS = 3.0, 5.0
ACCUMULATION = 4
SAMPLES = [{"labels": torch.tensor([float(index)])} for index in range(48)]


class ConstantLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(4))

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": 1e-6 * self.weight.sum() + (TRAINING_LOSS if self.training else VALIDATION_LOSS)}


@pytest.fixture(params=["split", "not split"])
def address(request: pytest.FixtureRequest, processes: Processes, monkeypatch: pytest.MonkeyPatch) -> str:
    """The address of a server. If it splits the work, the worker computes only two of three micro-batches."""
    if request.param == "not split":
        return processes.server("--min-workers", "1").address
    owned = itertools.cycle([True, True, False])
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda *_: next(owned))
    return processes.server("--min-workers", "1", "--split-work").address


def check_losses(address: str) -> RunStatus:
    status: RunStatus = wait_until(lambda: not (s := status_of(address)).members and s, "the worker has left")
    assert (status.loss, status.validation_loss) == pytest.approx((TRAINING_LOSS, VALIDATION_LOSS), rel=1e-3)
    return status


def test_plain_loop_with_accumulation_and_gradient_scaling(address: str) -> None:
    model = ConstantLoss()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu")
    loscar.log_validation_loss(0.0)  # There is no run yet.
    with loscar.attach(address):
        for _ in range(3):
            for index, batch in enumerate(DataLoader(SAMPLES, 2), 1):
                scaler.scale(model(**batch)["loss"] / ACCUMULATION).backward()
                if index % ACCUMULATION == 0:
                    scaler.step(optimizer)
                    scaler.update()
                    optimizer.zero_grad()
        loscar.log_validation_loss(torch.tensor(VALIDATION_LOSS))
    status = check_losses(address)
    assert status.total_steps == (18 if status.config["split_work"] else None)


@pytest.mark.parametrize("uses_callback", [False, True])
def test_transformers_trainer(address: str, uses_callback: bool, tmp_path: Path) -> None:
    """Transformers 5.23 passes each evaluation's `eval_loss` to `CallbackHandler.on_evaluate` (trainer.py)."""
    transformers = pytest.importorskip("transformers")
    from loscar.integrations.huggingface import LoscarCallback

    arguments = transformers.TrainingArguments(
        str(tmp_path),
        use_cpu=True,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATION,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
    )
    callbacks = [LoscarCallback(address)] if uses_callback else []
    trainer = transformers.Trainer(
        ConstantLoss(), arguments, train_dataset=SAMPLES, eval_dataset=SAMPLES, callbacks=callbacks
    )
    with callbacks[0] if uses_callback else loscar.attach(address):
        trainer.train()
    status = check_losses(address)
    if uses_callback or status.config["split_work"]:
        assert status.validation_step is None, "the last evaluation is that of the final model"


@pytest.mark.parametrize("uses_callback", [False, True])
def test_lightning_trainer(address: str, uses_callback: bool) -> None:
    """Lightning 2.6 has an evaluation's results in `callback_metrics` after `on_run_end` (evaluation_loop.py)."""
    lightning = pytest.importorskip("lightning")
    from loscar.integrations.lightning import LoscarCallback

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = ConstantLoss()

        def training_step(self, batch: Any, _: int) -> Tensor:
            return self.net(**batch)["loss"]

        def validation_step(self, batch: Any, _: int) -> None:
            self.log_dict({"val/kl_loss": 1.0, "val/loss": self.net(**batch)["loss"], "val/accuracy": 0.5})

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.1)

    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[LoscarCallback(address)] if uses_callback else [],
        logger=False,
        enable_checkpointing=False,
    )
    with nullcontext() if uses_callback else loscar.attach(address):
        trainer.fit(Module(), DataLoader(SAMPLES, 2), DataLoader(SAMPLES, 2))
    check_losses(address)
