#!/bin/sh
# TRL (1.21.0) returns to the initial reference model when GRPO with `sync_ref_model` resumes from a checkpoint.
#
# `SyncRefModelCallback` (trainer/callbacks.py) moves the reference towards the policy, but no checkpoint contains it.
# After resuming, the KL penalty therefore pulls the policy back to the model with which the training began.
#
# Output:
#     the reference is the initial model at step 4: False without an interruption, and True after resuming
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 transformers==5.23.0 accelerate==1.15.0 datasets==5.2.0 trl==1.21.0
cd "$dir"
"$dir/env/bin/python" - <<'PY'
import datasets
import torch
import transformers
import trl

tokenizer = transformers.ByT5Tokenizer()
transformers.set_seed(0)
initial = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=len(tokenizer), n_embd=8, n_layer=1, n_head=1))
initial.save_pretrained("initial")


def reward(completion_ids, **_):
    return [float(ids[0]) for ids in completion_ids]


def is_reference_initial(checkpoint=None):
    results = {}

    class Observer(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            results[state.global_step] = all(map(torch.equal, trainer.ref_model.parameters(), initial.parameters()))

    arguments = trl.GRPOConfig(
        "out",
        max_steps=5,
        save_steps=4,
        learning_rate=0.01,
        beta=0.1,
        sync_ref_model=True,
        ref_model_sync_steps=2,
        max_completion_length=2,
        use_cpu=True,
        bf16=False,
        disable_tqdm=True,
    )
    prompts = datasets.Dataset.from_dict({"prompt": list("abcdefgh")})
    trainer = trl.GRPOTrainer("initial", reward, arguments, prompts, processing_class=tokenizer, callbacks=[Observer()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train(checkpoint)
    return results[4]


complete, resumed = is_reference_initial(), is_reference_initial("out/checkpoint-4")
print(f"the reference is the initial model at step 4: {complete} without an interruption, and {resumed} after resuming")
assert (complete, resumed) == (False, True), "this has changed"
PY
