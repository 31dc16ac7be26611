#!/bin/sh
# Transformers (5.23.0) adds `train_runtime` to every log entry if the trainer counts its tokens.
#
# By default, only the summary at the end of the training has that key. A callback that recognizes the summary by it
# takes the first entry for the end once `include_num_input_tokens_seen` is set, because `Trainer.log` then computes the
# tokens per second with the function that also produces the summary's timings.
#
# Output:
#     steps with train_runtime: [3] by default, and [1, 2, 3, 3] with counted tokens
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 transformers==5.23.0 accelerate==1.15.0
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import torch
from transformers import PrinterCallback, Trainer, TrainingArguments


class Model(torch.nn.Embedding):
    def forward(self, input_ids):
        return {"loss": super().forward(input_ids).mean()}


def steps_with_runtime(**options):
    arguments = TrainingArguments("out", max_steps=3, logging_steps=1, use_cpu=True, disable_tqdm=True, **options)
    trainer = Trainer(Model(4, 2), arguments, train_dataset=[{"input_ids": torch.arange(4)}] * 24)
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    return [entry["step"] for entry in trainer.state.log_history if "train_runtime" in entry]


default, counted = steps_with_runtime(), steps_with_runtime(include_num_input_tokens_seen="all")
print(f"steps with train_runtime: {default} by default, and {counted} with counted tokens")
assert (default, counted) == ([3], [1, 2, 3, 3]), "this has changed"
PY
