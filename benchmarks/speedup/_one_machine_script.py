"""Ordinary training scripts that know nothing about LOSCAR, for `one_machine.py`.

Usage: _one_machine_script.py sgd|adamw|lora SEED STEPS

Each trains a small language model on one thread, and writes its test loss to `loss.txt`.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

VOCABULARY, CONTEXT, WIDTH, BATCH_SIZE = 64, 32, 128, 16
EPOCHS = 4


def make_text(num_windows: int) -> Tensor:
    """Return windows of shape (num_windows, CONTEXT + 1) from a Markov chain that is the same in every run."""
    transitions = torch.randn(VOCABULARY, VOCABULARY, generator=torch.Generator().manual_seed(0)).mul(3).softmax(1)
    columns = [torch.randint(VOCABULARY, (num_windows,))]
    for _ in range(CONTEXT):
        columns.append(torch.multinomial(transitions[columns[-1]], 1)[:, 0])
    return torch.stack(columns, 1)


def train_in_plain_loop(kind: str, steps: int, test: Tensor) -> float:
    layers = [layer for _ in range(2) for layer in (nn.Linear(4 * WIDTH, 4 * WIDTH), nn.GELU())]
    model = nn.Sequential(nn.Embedding(VOCABULARY, 4 * WIDTH), *layers, nn.Linear(4 * WIDTH, VOCABULARY))
    optimizer: torch.optim.Optimizer = torch.optim.AdamW(model.parameters(), 0.001)
    if kind == "sgd":
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    loader = DataLoader(TensorDataset(make_text(steps // EPOCHS * BATCH_SIZE)), BATCH_SIZE, shuffle=True)
    for _ in range(EPOCHS):
        for (windows,) in loader:
            loss = functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    with torch.no_grad():
        return functional.cross_entropy(model(test[:, :-1]).flatten(0, 1), test[:, 1:].flatten()).item()


def train_lora(seed: int, steps: int, test: Tensor) -> float:
    from peft import LoraConfig, get_peft_model
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    sizes = {"hidden_size": WIDTH, "intermediate_size": 4 * WIDTH, "num_hidden_layers": 4, "num_attention_heads": 4}
    base = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, **sizes))
    model = get_peft_model(base, LoraConfig(target_modules="all-linear"))
    arguments = TrainingArguments(
        max_steps=steps,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=0.003,
        seed=seed,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
    )
    samples = [{"input_ids": window, "labels": window} for window in make_text(steps * BATCH_SIZE)]
    Trainer(model, arguments, train_dataset=samples).train()
    with torch.no_grad():
        return float(model(input_ids=test, labels=test).loss)


def main(kind: str, seed: int, steps: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    test = make_text(256)
    loss = train_lora(seed, steps, test) if kind == "lora" else train_in_plain_loop(kind, steps, test)
    Path("loss.txt").write_text(repr(loss), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
