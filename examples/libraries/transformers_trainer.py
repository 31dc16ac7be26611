"""Transformers: an unchanged `Trainer`."""

import sys

import torch
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2))
texts = [{"input_ids": t, "labels": t} for t in (torch.arange(16) + start for start in range(16))]
arguments = TrainingArguments(
    sys.argv[1], num_train_epochs=500, report_to="none", save_strategy="no", disable_tqdm=True
)
trainer = Trainer(model, arguments, train_dataset=texts)
trainer.train()

trainer.save_model(sys.argv[1])
loaded = AutoModelForCausalLM.from_pretrained(sys.argv[1])
print("saved", loaded(torch.arange(8)[None]).logits.sum().item())
