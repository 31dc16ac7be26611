"""Lightning: an unchanged `Trainer.fit`."""

import sys
from typing import Any

import lightning
import torch
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Linear(8, 1)

    def training_step(self, batch: list[Tensor], _: int) -> Tensor:
        return (self.net(batch[0]) - batch[1]).square().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.01)


x = torch.randn(512, 8)
data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
trainer = lightning.Trainer(
    accelerator="cpu", max_epochs=500, logger=False, enable_progress_bar=False, enable_checkpointing=False
)
trainer.fit(Module(), data)

trainer.save_checkpoint(f"{sys.argv[1]}/model.ckpt")
print("saved", Module.load_from_checkpoint(f"{sys.argv[1]}/model.ckpt").net(torch.ones(8)).item())
