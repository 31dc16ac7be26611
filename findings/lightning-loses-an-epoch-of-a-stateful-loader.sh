#!/bin/sh
# Lightning (2.6.6) trains one epoch less if it resumes torchdata's (0.11.0) `StatefulDataLoader` from a checkpoint that
# `every_n_train_steps` has saved at an epoch's last batch.
#
# The loader is saved before it reports its end. Lightning begins the next epoch, in which the restored loader is empty.
#
# Output:
#     steps of 3 epochs with 4 batches, after resuming from the steps 3, 4 and 5: [12, 8, 12]
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 lightning==2.6.6 torchdata==0.11.0
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torchdata.stateful_dataloader import StatefulDataLoader


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.linear(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def train(directory, checkpoint=None):
    saver = ModelCheckpoint(directory, "{step}", every_n_train_steps=1, save_top_k=-1)
    trainer = lightning.Trainer(max_epochs=3, callbacks=saver, logger=False, enable_progress_bar=False)
    trainer.fit(Module(), StatefulDataLoader(torch.ones(4, 2)), ckpt_path=checkpoint)
    return trainer.global_step


assert train("complete") == 12
steps = [train(f"resumed-{step}", f"complete/step={step}.ckpt") for step in (3, 4, 5)]
print("steps of 3 epochs with 4 batches, after resuming from the steps 3, 4 and 5:", steps)
assert steps == [12, 8, 12], "this has changed"
PY
