#!/bin/sh
# Transformers (5.23.0) resumes a later epoch of length-grouped batches in the order of the first epoch.
#
# The rest of that epoch repeats some samples and omits others. `LengthGroupedSampler` (trainer_pt_utils.py) draws from
# PyTorch's global generator, which `Trainer` restores only after it has fetched the first batch.
#
# Output:
#     the resumed second epoch ends like the first, and omits 48 of 200 samples
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 transformers==5.23.0 accelerate==1.15.0
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import torch
from transformers import PrinterCallback, Trainer, TrainingArguments


def train(checkpoint=None):
    seen = []

    class Model(torch.nn.Linear):
        def forward(self, input_ids):
            seen.extend(input_ids[:, 0].tolist())
            return {"loss": self.weight.sum()}

    arguments = TrainingArguments(
        "out",
        num_train_epochs=2,
        per_device_train_batch_size=4,
        train_sampling_strategy="group_by_length",
        save_steps=75,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(Model(1, 1), arguments, train_dataset=[{"input_ids": [number]} for number in range(200)])
    trainer.remove_callback(PrinterCallback)
    trainer.train(checkpoint)
    return seen


complete, resumed = train(), train("out/checkpoint-75")
assert len(set(complete[200:])) == 200
assert resumed == complete[100:200], "this has changed"
print(f"the resumed second epoch ends like the first, and omits {200 - len({*complete[200:300], *resumed})} of 200 samples")
PY
