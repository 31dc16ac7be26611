"""A Lightning trainer with early stopping, the best checkpoints, a plateau schedule, a metric object and a CSV log."""

import json
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics.classification import MulticlassAccuracy

from tests.harness.scripts.stateful.runtime import BATCH_SIZE, EPOCHS, VALIDATION, Samples, make_model, reach


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = make_model()
        self.accuracy = MulticlassAccuracy(3)
        self.losses, self.means, self.history = [], [], []

    def on_train_batch_start(self, batch, index):
        reach("step", self.global_step)

    def training_step(self, batch, index):
        logits = self.layers(batch[0])
        loss = nn.functional.cross_entropy(logits, batch[1])
        self.accuracy(logits, batch[1])
        self.losses.append(loss.detach())
        self.log("loss", loss, on_step=True, on_epoch=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        if index == 1:
            self.log("second_loss", loss, on_step=False, on_epoch=True)
        return loss

    def on_train_epoch_end(self):
        self.means.append(torch.stack(self.losses).mean().item())
        self.losses.clear()

    def validation_step(self, batch, index):
        self.log("val_loss", nn.functional.cross_entropy(self.layers(batch[0]), batch[1]))

    def on_validation_end(self):
        self.history.append(self.trainer.callback_metrics["val_loss"].item())
        reach("epoch", self.current_epoch)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.02)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=2)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val_loss"}}


module = Module()
checkpoints = ModelCheckpoint(monitor="val_loss", save_top_k=2, save_last=True)
callbacks = [checkpoints, EarlyStopping("val_loss", patience=7), LearningRateMonitor()]
trainer = lightning.Trainer(max_epochs=EPOCHS, logger=CSVLogger("."), callbacks=callbacks, log_every_n_steps=4)
trainer.fit(module, DataLoader(Samples(), BATCH_SIZE, shuffle=True), VALIDATION)
reach("end", 0)
torch.save(module.state_dict(), "model.pt")
Path("results.json").write_text(json.dumps([Path(checkpoints.best_model_path).name, module.means, module.history]))
