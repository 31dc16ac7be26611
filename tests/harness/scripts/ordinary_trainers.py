"""Scripts for one machine that use their evaluations, checkpoints and trackers in the usual ways.

Usage: `ordinary_trainers.py trainer|lightning NAME [ADDRESS]`. With an address, the script adds the callback itself. It
writes what it has seen to NAME.json. The worker "other" resumes from a checkpoint that does not exist.
"""

from __future__ import annotations

import json
import logging
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
import wandb
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader

EPOCHS, EPOCH_STEPS, BATCH_SIZE = 4, 6, 8
NUM_SAMPLES = EPOCH_STEPS * BATCH_SIZE

record: dict[str, Any] = {"evaluations": 0, "orders": []}

OWN_NAME = {"2": None}
"""The script's second argument is the name of its machine, so it may differ."""


def draw_from_all_generators() -> int:
    return random.randrange(1000) + np.random.randint(1000) + int(torch.randint(1000, ()))


class Sampler(torch.utils.data.Sampler[int]):
    def __len__(self) -> int:
        return NUM_SAMPLES

    def __iter__(self) -> Iterator[int]:
        record["orders"].append(draw_from_all_generators())
        yield from np.random.default_rng(record["orders"][-1]).permutation(NUM_SAMPLES).tolist()


def make_samples() -> Any:
    return [{"input": row} for row in torch.randn(NUM_SAMPLES, 4)]


def compute_loss(model: nn.Module, batch: Any) -> Any:
    time.sleep(0.05)
    wandb.log({"own": 1})
    return (model(batch["input"]) - 5).square().mean()


def evaluate(step: int) -> Tensor:
    """Return a loss by which the first checkpoint is the best."""
    record["evaluations"] += 1
    draw_from_all_generators()
    return torch.tensor(float(step))


def after_training() -> None:
    record["evaluations_in_training"] = record["evaluations"]


def trainer(name: str, address: str | None) -> None:
    import transformers as hf

    from loscar.integrations.huggingface import LoscarCallback

    class Trainer(hf.Trainer):
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            return compute_loss(model, inputs)

        def prediction_step(self, *_: Any, **__: Any) -> Any:
            return evaluate(self.state.global_step), None, None

        def _get_train_sampler(self, *_: Any) -> Any:
            return Sampler()

    hf.set_seed(0)
    model, samples = nn.Linear(4, 1), make_samples()
    arguments = hf.TrainingArguments(
        "out",
        num_train_epochs=EPOCHS,
        learning_rate=0.05,
        eval_strategy="steps",
        eval_steps=5,
        save_steps=5,
        eval_on_start=True,
        load_best_model_at_end=True,
        report_to=["tensorboard", "wandb"],
        use_cpu=True,
    )
    callbacks: Any = [LoscarCallback(address, name=name, metadata=OWN_NAME)] if address else []
    fitter = Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:1], callbacks=callbacks)
    fitter.log({"before": 1})
    fitter.train(resume_from_checkpoint=name == "other")
    after_training()
    record["score"] = f"{fitter.state.best_metric:.1f}"
    record["best"] = load_file(f"{fitter.state.best_model_checkpoint}/model.safetensors")["bias"].item()
    fitter.save_metrics("eval", fitter.evaluate())
    fitter.save_model("final")
    record["saved"] = load_file("final/model.safetensors")["bias"].item()


def lightning(name: str, address: str | None) -> None:
    import lightning.pytorch as pl

    from loscar.integrations.lightning import LoscarCallback

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = nn.Linear(4, 1)

        def training_step(self, batch: Any) -> Any:
            return compute_loss(self.model, batch)

        def validation_step(self, batch: Any) -> None:
            self.log("val_loss", evaluate(self.global_step))

        def test_step(self, batch: Any) -> None:
            record.setdefault("best", self.model.bias.item())

        def on_train_epoch_end(self) -> None:
            loss = self.trainer.callback_metrics["val_loss"].item()
            loggers[0].experiment.add_scalar("own", loss)
            loggers[1].experiment.config.update({"own": 1})
            for directory in (self.trainer.log_dir, loggers[1].experiment.dir):
                Path(directory, "own.txt").write_text("own")
            self.trainer.should_stop = not loss < 1000

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters(), 0.05)

    pl.seed_everything(0)
    module, samples = Module(), make_samples()
    loggers: Any = [pl.loggers.TensorBoardLogger("logs"), pl.loggers.WandbLogger(), pl.loggers.CSVLogger("csv")]
    saver = pl.callbacks.ModelCheckpoint("out", "best", monitor="val_loss", save_last=True)
    callbacks = [saver, pl.callbacks.LearningRateMonitor(), pl.callbacks.EarlyStopping("val_loss", patience=9)]
    if address:
        callbacks.append(LoscarCallback(address, name=name, metadata=OWN_NAME))
    else:
        for logger in loggers:
            logger.log_hyperparams({"before": 1})
    fitter = pl.Trainer(max_epochs=EPOCHS, logger=loggers, callbacks=callbacks, log_every_n_steps=1)
    training, validation = DataLoader(samples, BATCH_SIZE, sampler=Sampler()), DataLoader(samples[:1])
    fitter.fit(module, training, validation, ckpt_path="out/earlier.ckpt" if name == "other" else None)
    after_training()
    record["score"] = f"{saver.best_model_score:.1f}"
    record["last_loss"] = f"{fitter.callback_metrics.get('val_loss'):.1f}"
    Module.load_from_checkpoint(saver.best_model_path)
    fitter.test(dataloaders=validation, ckpt_path="best")
    fitter.save_checkpoint("final/model.ckpt")
    for checkpoint in ("last", "best"):
        fitter.test(dataloaders=validation, ckpt_path=checkpoint)
    record["saved"] = Module.load_from_checkpoint("final/model.ckpt").model.bias.item()


def main(kind: str, name: str, address: str | None = None) -> None:
    logging.basicConfig()
    logging.getLogger("loscar").setLevel(logging.INFO)
    try:
        {"trainer": trainer, "lightning": lightning}[kind](name, address)
    finally:
        Path(f"{name}.json").write_text(json.dumps(record))


if __name__ == "__main__":
    main(*sys.argv[1:])
