#!/bin/sh
# Lightning (2.6.6) sends the value of one call of `self.log` to the loggers again at every later step of the epoch.
#
# A script that measures something only in some steps therefore gets a point for each step, and the curve does not
# show which of them were measured. The result's `_forward_cache` stays valid until the epoch ends.
#
# Output:
#     logged in step 1 only, and recorded at the steps [1, 2, 3, 4, 5]
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 lightning==2.6.6
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import lightning
import torch

steps = []


class Logger(lightning.pytorch.loggers.CSVLogger):
    def log_metrics(self, metrics, step):
        if "rare" in metrics:
            steps.append(step)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear = torch.nn.Linear(2, 1)

    def training_step(self, batch, batch_idx):
        if batch_idx == 1:
            self.log("rare", 7.0, on_step=True, on_epoch=False)
        return self.linear(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


trainer = lightning.Trainer(max_epochs=1, logger=Logger("."), log_every_n_steps=1, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(6, 2)))
print("logged in step 1 only, and recorded at the steps", steps)
assert steps == [1, 2, 3, 4, 5], "this has changed"
PY
