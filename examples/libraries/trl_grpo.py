"""TRL: reinforcement learning with GRPO. Each worker samples its own completions."""

import sys

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, ByT5Tokenizer, GPT2Config, GPT2LMHeadModel
from trl import GRPOConfig, GRPOTrainer


def brevity_reward(completions: list[str], **_: object) -> list[float]:
    return [-float(len(text)) for text in completions]


tokenizer = ByT5Tokenizer()
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=len(tokenizer), n_positions=64, n_embd=16, n_layer=1, n_head=2))
prompts = Dataset.from_dict({"prompt": ["how? ", "why? "] * 8})
arguments = GRPOConfig(
    sys.argv[1],
    num_train_epochs=100,
    max_completion_length=8,
    report_to="none",
    save_strategy="no",
    disable_tqdm=True,
    use_cpu=True,
    bf16=False,
)
trainer = GRPOTrainer(model, brevity_reward, args=arguments, train_dataset=prompts, processing_class=tokenizer)
trainer.train()

trainer.save_model(sys.argv[1])
loaded = AutoModelForCausalLM.from_pretrained(sys.argv[1])
print("saved", loaded(torch.arange(8)[None]).logits.sum().item())
