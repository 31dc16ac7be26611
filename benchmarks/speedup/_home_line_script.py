"""A plain loop that trains all weights of a language model, for `home_line.py`. It knows nothing about LOSCAR.

It saves the model in `final`, and the time of each computed pass in `times.json`.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, get_linear_schedule_with_warmup, set_seed

WARMUP_FRACTION = 0.05

passes_s: list[float] = []


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inputs", type=Path, required=True)
    parser.add_argument("--device", required=True)
    for name in ("--steps", "--batch-size", "--seed"):
        parser.add_argument(name, type=int, required=True)
    for name in ("--learning-rate", "--sleep"):
        parser.add_argument(name, type=float, required=True)
    args = parser.parse_args()

    def wait(*_: Any) -> None:
        passes_s.append(time.monotonic())
        time.sleep(args.sleep)

    set_seed(args.seed)
    model: Any = AutoModelForCausalLM.from_pretrained(args.inputs, dtype="float32", use_cache=False)
    model.to(args.device).train()
    model.base_model.register_forward_pre_hook(wait)
    blocks: Any = load_file(args.inputs / "blocks.safetensors")["train"][: args.steps * args.batch_size]
    optimizer = torch.optim.AdamW(model.parameters(), args.learning_rate, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, round(WARMUP_FRACTION * args.steps), args.steps)  # type: ignore[no-untyped-call]

    for batch in DataLoader(blocks, args.batch_size, shuffle=True):
        tokens = batch.to(args.device)
        with torch.autocast(tokens.device.type, torch.bfloat16, enabled=not tokens.is_cpu):
            loss = model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    model.save_pretrained("final")
    Path("times.json").write_text(json.dumps(passes_s), encoding="utf-8")


if __name__ == "__main__":
    main()
