"""Training scripts that unfreeze layers or generate their samples. Usage: staged_script.py LOOP JSON_OF_ARGUMENTS.

A script that reaches its end saves its model in `model.pt`. Each computed sample's number is appended to `samples.txt`.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import AdamW
from torch.utils.data import DataLoader

import loscar

NUM_SAMPLES, BATCH_SIZE = 160, 4
COMPUTE_S = 0.04


def record_samples(numbers: Iterable[int]) -> None:
    time.sleep(COMPUTE_S)
    with Path("samples.txt").open("a") as file:
        print(*numbers, file=file)


class Net(nn.Module):
    """A model whose backbone is frozen, and has a bias of zero until it is trained."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone = nn.Linear(1, 8).requires_grad_(False)
        self.backbone.bias.zero_()
        self.head = nn.Linear(8, 1)

    def forward(self, numbers: Tensor) -> Tensor:
        """Return the loss of a batch of sample numbers."""
        inputs = numbers[:, None] / NUM_SAMPLES
        loss: Tensor = (self.head(self.backbone(inputs)) - inputs).square().mean()
        if loss.requires_grad:
            loss.register_hook(lambda weight: record_samples(numbers.tolist()) if weight else None)
        return loss


def make_loader() -> DataLoader[Any]:
    return DataLoader(range(NUM_SAMPLES), BATCH_SIZE, shuffle=True)  # type: ignore[arg-type]


def plain(how: str, *, asks: bool = False, num_epochs: int = 2) -> nn.Module:
    model, loader = Net(), make_loader()
    optimizers = [AdamW((model if how == "from the start" else model.head).parameters())]
    for epoch in range(num_epochs):
        if epoch == 1:
            model.requires_grad_(True)
            if how == "new group":
                optimizers[0].add_param_group({"params": model.backbone.parameters()})
            elif how == "new optimizer":
                optimizers = [AdamW(model.parameters())]
            elif how == "second optimizer":
                optimizers.insert(0, AdamW(model.backbone.parameters()))
        for numbers in loader:
            if not asks or loscar.should_compute():
                model(numbers).backward()
                for optimizer in optimizers:
                    optimizer.step()
                    optimizer.zero_grad()
    return model


def probed(*, is_probe_early: bool) -> nn.Module:
    """Fit a linear probe after each epoch, with an optimizer that exists from the start or from its first use."""
    model, loader = Net(), make_loader()
    optimizer = AdamW(model.head.parameters())
    probe = nn.Linear(1, 1)
    probe_optimizer = AdamW(probe.parameters(), 0.1) if is_probe_early else None
    for _ in range(3):
        for numbers in loader:
            model(numbers).backward()
            optimizer.step()
            optimizer.zero_grad()

        probe_optimizer = probe_optimizer or AdamW(probe.parameters(), 0.1)
        for numbers in torch.arange(NUM_SAMPLES).split(16):
            with torch.no_grad():
                features = model(numbers).reshape(1)
            (probe(features) - 1).square().mean().backward()
            probe_optimizer.step()
            probe_optimizer.zero_grad()
    return model


def trainer(*, trains_twice: bool = False) -> nn.Module:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class LossTrainer(Trainer):
        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            return model(**inputs)

    class Unfreeze(TrainerCallback):
        def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.epoch == 1:
                kwargs["optimizer"].add_param_group({"params": model.backbone.requires_grad_(True).parameters()})
                scheduler = kwargs["lr_scheduler"]
                scheduler.base_lrs.append(scheduler.base_lrs[0])
                scheduler.lr_lambdas.append(scheduler.lr_lambdas[0])

    model = Net()
    samples: Any = [{"numbers": number} for number in range(NUM_SAMPLES)]
    for epochs in [1, 1] if trains_twice else [2]:
        arguments = TrainingArguments(
            "out", per_device_train_batch_size=BATCH_SIZE, num_train_epochs=epochs, use_cpu=True, logging_steps=7
        )
        LossTrainer(model, arguments, train_dataset=samples, callbacks=[Unfreeze()]).train()
        model.requires_grad_(True)
    return model


def lightning() -> nn.Module:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import BackboneFinetuning

    class Module(Net, LightningModule):
        def training_step(self, numbers: Tensor) -> Any:
            loss = self(numbers)
            self.log("loss", loss, on_epoch=True)
            return loss

        def validation_step(self, numbers: Tensor) -> None:
            self.log("val_loss", self(numbers))

        def configure_optimizers(self) -> AdamW:
            return AdamW([{"params": layer.parameters()} for layer in (self.head, self.backbone)])

    model = Module()
    Trainer(max_epochs=2, accelerator="cpu", callbacks=BackboneFinetuning(1)).fit(model, make_loader(), make_loader())
    return model


def trl(algorithm: str, **settings: int) -> nn.Module:
    import datasets
    import transformers
    import trl

    def reward(prompts: list[str], completions: list[str], **_: object) -> list[float]:
        record_samples(set(map(int, prompts)))
        return [float(sum(map(str.isalpha, text))) for text in completions]

    tokenizer = transformers.ByT5Tokenizer()
    config = transformers.GPT2Config(vocab_size=len(tokenizer), n_embd=8, n_layer=1, n_head=1)
    model: nn.Module = transformers.GPT2LMHeadModel(config)
    sizes = {"per_device_train_batch_size": BATCH_SIZE, "num_generations": 2, "max_completion_length": 2}
    arguments = getattr(trl, f"{algorithm}Config")(
        "out", num_train_epochs=1, beta=0.0, use_cpu=True, bf16=False, **sizes, **settings
    )
    prompts = datasets.Dataset.from_dict({"prompt": list(map(str, range(NUM_SAMPLES)))})
    getattr(trl, f"{algorithm}Trainer")(model, reward, arguments, prompts, processing_class=tokenizer).train()
    return model


if __name__ == "__main__":
    torch.save(globals()[sys.argv[1]](**json.loads(sys.argv[2])).state_dict(), "model.pt")
