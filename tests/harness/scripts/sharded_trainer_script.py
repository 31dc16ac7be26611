"""An ordinary `Trainer` script, which uses FSDP2 if torchrun starts it. Each rank saves its own shards in the end."""

import os
import sys

import torch
from torch.distributed.tensor import DTensor
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tests.harness.scripts.fsdp_on_cpu import allow_fsdp_on_cpu

NAME, IS_SHARDED = sys.argv[1], "RANK" in os.environ
allow_fsdp_on_cpu()
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 20, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=23, tie_word_embeddings=True, **sizes))
starts = torch.randint(23, (240, 1), generator=torch.Generator().manual_seed(len(NAME)))
samples = [{"input_ids": tokens, "labels": tokens} for tokens in (starts + torch.arange(8)) % 23]
arguments = TrainingArguments(
    f"output-{NAME}",
    per_device_train_batch_size=4,
    max_steps=40,
    learning_rate=0.02,
    eval_strategy="steps",
    eval_steps=10,
    save_strategy="no",
    use_cpu=True,
    report_to="none",
    **({"fsdp": True, "fsdp_config": {"version": 2}, "ddp_backend": "gloo"} if IS_SHARDED else {}),
)
trainer = Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:12])
trainer.train()
loss = trainer.evaluate()["eval_loss"]
state = model.state_dict()
assert all(isinstance(parameter, DTensor) == IS_SHARDED for parameter in model.parameters())
shards = {name: value.to_local() if IS_SHARDED else value for name, value in state.items()}
torch.save({"shards": shards, "loss": loss}, f"{NAME}-{os.environ.get('RANK', 0)}.pt")
