"""Fine-tunes a language model with LoRA and Hugging Face's `Trainer`. Only the adapters are averaged."""

from __future__ import annotations

import argparse
import secrets
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    ByT5Tokenizer,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainingArguments,
)

import loscar
from loscar.integrations.huggingface import LoscarCallback
from loscar.integrations.peft import freeze_lora_a

CONTEXT = 64


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, metavar="HOST:PORT")
    parser.add_argument("--text", required=True, type=Path, metavar="FILE", help="the training text")
    parser.add_argument("--model", default="distilbert/distilgpt2", metavar="NAME", help="a Hugging Face Hub model")
    parser.add_argument("--output", default="lora", metavar="DIR", help="directory for the trainer's checkpoints")
    parser.add_argument("--save", metavar="FILE", help="write the final adapters here")
    parser.add_argument("--short", action="store_true", help="use a tiny, randomly initialized model")
    args = parser.parse_args()

    if args.short:
        tokenizer = ByT5Tokenizer()
        torch.manual_seed(0)  # the frozen weights must be the same in all workers
        config = GPT2Config(vocab_size=len(tokenizer), n_positions=CONTEXT, n_embd=16, n_layer=1, n_head=2)
        model = GPT2LMHeadModel(config)
    else:
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        model = AutoModelForCausalLM.from_pretrained(args.model)
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))
    freeze_lora_a(model)

    tokens = tokenizer(args.text.read_text(encoding="utf-8"), return_tensors="pt", verbose=False)["input_ids"][0]
    blocks = tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    data = [{"input_ids": block, "labels": block} for block in blocks]
    options = TrainingArguments(
        args.output,
        num_train_epochs=1000,
        data_seed=secrets.randbits(31),  # each worker needs its own order of the data
        per_device_train_batch_size=8,
        report_to="none",
    )
    with LoscarCallback(args.server) as callback:
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3, weight_decay=0)
        scheduler = loscar.lr_scheduler(optimizer, callback, "cosine")  # spans the run instead of the 1000 epochs
        trainer = Trainer(model, options, train_dataset=data, callbacks=[callback], optimizers=(optimizer, scheduler))
        trainer.train()

    session = callback.session
    assert session is not None
    print(f"{session.name}: the run is over after {session.steps} steps")
    print(f"{session.layout.num_parameters:,} of {model.num_parameters():,} parameters were trained")
    if args.save:
        torch.save(get_peft_model_state_dict(model), args.save)


if __name__ == "__main__":
    main()
