"""PEFT: LoRA adapters on a frozen base model, which must be equal on all workers."""

import sys

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel


def base() -> GPT2LMHeadModel:
    """Create a seeded model that stands in for a pretrained one."""
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2))


model = get_peft_model(base(), LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
optimizer = torch.optim.AdamW((p for p in model.parameters() if p.requires_grad), lr=1e-2)
data = DataLoader([torch.arange(16) + start for start in range(16)], batch_size=4, shuffle=True)
for _ in range(1000):
    for tokens in data:
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

model.save_pretrained(sys.argv[1])
loaded = PeftModel.from_pretrained(base(), sys.argv[1]).eval()
print("saved", loaded(input_ids=torch.arange(8)[None]).logits.sum().item())
