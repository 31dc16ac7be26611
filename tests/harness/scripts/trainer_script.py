"""One rank of a distributed trainer under torchrun: `trainer_script.py huggingface|lightning SERVER DIRECTORY`."""

from __future__ import annotations

import sys
import zlib
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset


class Samples(Dataset[dict[str, Tensor]]):
    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        x = torch.randn(6, generator=torch.Generator().manual_seed(index))
        return {"x": x, "labels": x[:2]}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Linear(6, 2)

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.net(x) - labels).square().mean()}


def huggingface(server: str, directory: Path) -> nn.Module:
    from transformers import Trainer, TrainingArguments

    from loscar.integrations.huggingface import LoscarCallback

    arguments = TrainingArguments(
        str(directory), use_cpu=True, ddp_backend="gloo", num_train_epochs=100_000, save_steps=5, report_to="none"
    )
    model = Net()
    with LoscarCallback(server, name="several") as callback:
        Trainer(model, arguments, train_dataset=Samples(), callbacks=[callback]).train()
    return model


def lightning(server: str, directory: Path) -> nn.Module:
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint

    from loscar.integrations.lightning import LoscarCallback

    class Module(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.inner = Net()

        def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor:
            loss: Tensor = self.inner(**batch)["loss"]
            return loss

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.05)

    model = Module()
    callbacks = [LoscarCallback(server, name="several"), ModelCheckpoint(directory, every_n_train_steps=5)]
    options: dict[str, Any] = {"logger": False, "enable_progress_bar": False, "callbacks": callbacks}
    trainer = Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=-1, max_steps=100, **options)
    trainer.fit(model, DataLoader(Samples(), 4))
    trainer.save_checkpoint(directory / "later.ckpt")
    return model


if __name__ == "__main__":
    trained = {"huggingface": huggingface, "lightning": lightning}[sys.argv[1]](sys.argv[2], Path(sys.argv[3]))
    values = torch.cat([p.detach().reshape(-1) for p in trained.parameters()]).numpy()
    print(f"rank {dist.get_rank()} has {zlib.crc32(values.tobytes())}", flush=True)
    dist.destroy_process_group()  # Otherwise its threads may abort the process when the interpreter exits.
