"""Trains a small Llama with FSDP2 in the Trainer of Transformers. It does not use LOSCAR. Start it with torchrun."""

import os

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

SAMPLES_PER_STEP = 24  # On all ranks together. It must be equal on all machines.
num_ranks = int(os.environ.get("WORLD_SIZE", 1))

torch.manual_seed(0)
texts = (torch.randint(256, (2640, 1)) + 3 * torch.arange(16)) % 256
samples = [{"input_ids": tokens, "labels": tokens} for tokens in texts]
sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes))

arguments = TrainingArguments(
    "output",
    per_device_train_batch_size=SAMPLES_PER_STEP // num_ranks,
    num_train_epochs=2,
    learning_rate=3e-3,
    eval_strategy="epoch",
    save_strategy="no",
    use_cpu=not torch.cuda.is_available(),
    report_to="none",
    **({"fsdp": True, "fsdp_config": {"version": 2}} if num_ranks > 1 else {}),
)
trainer = Trainer(model, arguments, train_dataset=samples[240:], eval_dataset=samples[:240])
trainer.train()
trainer.save_model()
