"""TRL: direct preference optimization (DPO). The frozen reference model must be equal on all workers."""

import sys

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, ByT5Tokenizer, GPT2Config, GPT2LMHeadModel
from trl import DPOConfig, DPOTrainer

tokenizer = ByT5Tokenizer()
torch.manual_seed(0)
base = GPT2LMHeadModel(GPT2Config(vocab_size=len(tokenizer), n_positions=64, n_embd=16, n_layer=1, n_head=2))
base.save_pretrained(f"{sys.argv[1]}/base")  # Stands in for a pretrained model.
model = AutoModelForCausalLM.from_pretrained(f"{sys.argv[1]}/base")
pairs = Dataset.from_dict({"prompt": ["how? "] * 16, "chosen": ["well"] * 16, "rejected": ["badly"] * 16})
arguments = DPOConfig(
    sys.argv[1], num_train_epochs=500, report_to="none", save_strategy="no", disable_tqdm=True, use_cpu=True, bf16=False
)
trainer = DPOTrainer(model, args=arguments, train_dataset=pairs, processing_class=tokenizer)
trainer.train()

trainer.save_model(sys.argv[1])
loaded = AutoModelForCausalLM.from_pretrained(sys.argv[1])
print("saved", loaded(torch.arange(8)[None]).logits.sum().item())
