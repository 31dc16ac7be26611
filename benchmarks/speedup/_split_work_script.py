"""An ordinary training script that knows nothing about LOSCAR, for `split_work.py`.

Usage: _split_work_script.py OUTPUT SEED SECONDS_PER_STEP ACCUMULATION

It sleeps in each backward pass until the micro-batch has taken the given time, which emulates a machine of its own.
"""

from __future__ import annotations

import sys
import time

import torch
from torch import nn

from benchmarks.speedup._gpt import SYMBOLS, lr_at, next_token_loss, split, symbols
from loscar.tasks.models import Gpt

STEPS, SAMPLES_PER_STEP, LR = 400, 24, 0.0007
CONTEXT, TEST_WINDOWS = 16, 2048


def emulate_speed(model: nn.Module, micro_batch_s: float) -> None:
    """Stretch each computed forward and backward pass of `model` to `micro_batch_s` seconds."""
    first = next(module for module in model.modules() if isinstance(module, nn.Embedding))

    def on_forward(_: nn.Module, __: object, output: torch.Tensor) -> None:
        ends_s = time.monotonic() + micro_batch_s
        if output.requires_grad:
            output.register_hook(lambda _: time.sleep(max(0.0, ends_s - time.monotonic())))

    first.register_forward_hook(on_forward)


def main(output: str, seed: int, step_s: float, accumulation: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    train, test = (text.unfold(0, CONTEXT + 1, 1) for text in split(torch.from_numpy(symbols())))
    test = test[:: len(test) // TEST_WINDOWS]
    model = Gpt(SYMBOLS, context=CONTEXT, width=208, layers=2, heads=4)
    emulate_speed(model, step_s / accumulation)
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = lr_at(step / STEPS, LR)
        for _ in range(accumulation):
            windows = train[torch.randint(len(train), (SAMPLES_PER_STEP // accumulation,))].long()
            (next_token_loss(model, windows) / accumulation).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        torch.save({"model": model.state_dict(), "loss": next_token_loss(model, test.long()).item()}, output)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4]))
