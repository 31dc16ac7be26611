"""Trainers that may resume from their own checkpoints. Usage: resuming_script.py TRAINER JSON_OF_ARGUMENTS.

In its first start, a script creates the file `paused` before the step `pause_at`, and presses Ctrl+C. The numbers of
the trained samples are appended to `samples.txt`.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch

from tests.harness.scripts.staged_script import BATCH_SIZE, NUM_SAMPLES, Net

NUM_EPOCHS = 3
EPOCH_STEPS = NUM_SAMPLES // BATCH_SIZE


def pause_once(step: int, pause_at: int | None) -> None:
    marker = Path("paused")
    if step == pause_at and not marker.exists():
        marker.touch()
        os.killpg(0, signal.SIGINT)


def train_with_transformers(trainer: Any, pause_at: int | None, *, resumes: bool) -> None:
    from transformers import TrainerCallback

    class Pause(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            pause_once(state.global_step, pause_at)

    trainer.add_callback(Pause())
    trainer.train(resume_from_checkpoint=resumes and any(Path("out").glob("checkpoint-*")))


def length_grouped(save_at: int, pause_at: int | None = None, *, resumes: bool = False) -> None:
    from transformers import Trainer, TrainingArguments

    class LossTrainer(Trainer):
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            return model(inputs["input_ids"][:, 0])

    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH_SIZE,
        num_train_epochs=NUM_EPOCHS,
        train_sampling_strategy="group_by_length",
        save_steps=save_at,
        remove_unused_columns=False,
        use_cpu=True,
    )
    samples: Any = [{"input_ids": [number]} for number in range(NUM_SAMPLES)]
    train_with_transformers(LossTrainer(Net(), arguments, train_dataset=samples), pause_at, resumes=resumes)


def stateful_loader(
    saver: dict[str, Any], pause_at: int | None = None, *, resumes: bool = False, validates: bool = False
) -> None:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from torchdata.stateful_dataloader import StatefulDataLoader

    class Module(Net, LightningModule):
        def on_train_batch_start(self, *_: Any) -> None:
            pause_once(self.global_step, pause_at)

        def training_step(self, numbers: torch.Tensor) -> Any:
            return self(numbers)

        def validation_step(self, numbers: torch.Tensor) -> None:
            self.log("val_loss", self(numbers))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.head.parameters())

    torch.manual_seed(0)
    loader = StatefulDataLoader(range(NUM_SAMPLES), BATCH_SIZE, shuffle=True)
    callback = ModelCheckpoint("out", **saver)
    trainer = Trainer(max_epochs=NUM_EPOCHS, accelerator="cpu", callbacks=callback, limit_val_batches=int(validates))
    checkpoint = next(Path("out").glob("*.ckpt"), None) if resumes else None
    trainer.fit(Module(), loader, torch.utils.data.DataLoader(torch.arange(2)), ckpt_path=checkpoint)


def grpo(pause_at: int, *, resumes: bool) -> None:
    import datasets
    import transformers
    import trl

    def reward(completion_ids: list[list[int]], **_: object) -> list[float]:
        return [float(ids[0]) for ids in completion_ids]

    tokenizer = transformers.ByT5Tokenizer()
    if not Path("initial").exists():  # TRL loads the reference model from a directory.
        torch.manual_seed(0)
        config = transformers.GPT2Config(vocab_size=len(tokenizer), n_embd=8, n_layer=1, n_head=1)
        transformers.GPT2LMHeadModel(config).save_pretrained("initial")
    settings = {"beta": 0.1, "sync_ref_model": True, "ref_model_sync_steps": 2, "max_completion_length": 2}
    arguments = trl.GRPOConfig("out", max_steps=pause_at + 4, save_steps=4, use_cpu=True, bf16=False, **settings)
    prompts = datasets.Dataset.from_dict({"prompt": list("abcdefghijkl")})
    trainer = trl.GRPOTrainer("initial", reward, arguments, prompts, processing_class=tokenizer)
    train_with_transformers(trainer, pause_at, resumes=resumes)
    torch.save(trainer.ref_model.state_dict(), "reference.pt")


if __name__ == "__main__":
    globals()[sys.argv[1]](**json.loads(sys.argv[2]))
