"""One rank of a site whose loop calls `should_compute`. Usage: `split_ranks_script.py KIND [VARIANT ...]`.

The model and the environment are those of `sharded_script`. With LOSCAR_STORE, the script attaches by itself. Each rank
appends the steps that it computes to NAME-RANK.jsonl, and saves the model that it has after the loop in NAME-RANK.pt.

Variants:
    accumulates: Each step has two micro-batches.
    skips_updates: The optimizer's step is under the `if`.
    two_optimizers: A loop over two optimizers takes the step.
    reads_ahead: Accelerate wraps the loader, and loads one batch ahead.
    processes: The loader has a process.
    unequal: Each rank has four samples in a step, however many ranks there are.
    pauses: From the second epoch on, steps are slow until the file `proceed` exists.
    checkpoints: The script saves each epoch with `torch.distributed.checkpoint`, and resumes from it.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.utils.data import DataLoader, DistributedSampler

import loscar
from tests.harness.scripts.sharded_script import DEVICE, NUM_TOKENS, RANK, gather_state, make_model, start_process_group

SAMPLES_PER_STEP, STEPS_PER_EPOCH, NUM_EPOCHS = 12, 20, 4
NUM_SAMPLES = SAMPLES_PER_STEP * STEPS_PER_EPOCH
STEP_S = 0.2
"""Added to each computed pass, so that all sites are about equally fast, and skipping is cheap."""


def train(kind: str, variants: list[str]) -> None:
    name, num_ranks = f"{kind}{dist.get_world_size()}", dist.get_world_size()
    accumulation = 2 if "accumulates" in variants else 1
    batch_size = 4 if "unequal" in variants else SAMPLES_PER_STEP // num_ranks // accumulation
    sampler: DistributedSampler[int] = DistributedSampler(range(NUM_SAMPLES))  # type: ignore[arg-type]
    loader = DataLoader(range(NUM_SAMPLES), batch_size, sampler=sampler, num_workers=int("processes" in variants))
    if "reads_ahead" in variants:
        from accelerate.data_loader import DataLoaderShard

        loader = DataLoaderShard(range(NUM_SAMPLES), batch_size=batch_size, sampler=sampler)
    model = make_model(kind)
    count, parameters = 2 if "two_optimizers" in variants else 1, list(model.parameters())
    optimizer, *_ = optimizers = [torch.optim.AdamW(parameters[start::count], lr=0.01) for start in range(count)]
    settings: list[tuple[float, float]] = []
    prepare = torch.optim.AdamW._init_group

    def record_settings(self: torch.optim.AdamW, group: dict[str, Any], *rest: Any) -> Any:
        settings.append((group["lr"], group["betas"][0]))  # The scaled values are visible only inside the step.
        return prepare(self, group, *rest)

    torch.optim.AdamW._init_group = record_settings

    first_epoch = 0
    if Path("checkpoint/.metadata").exists():
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True), epoch=0)
        dcp.load(state, checkpoint_id="checkpoint")
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
        first_epoch = state["epoch"] + 1

    for epoch in range(first_epoch, NUM_EPOCHS):
        sampler.set_epoch(epoch)
        for index, samples in enumerate(loader):
            ends_step = (index + 1) % accumulation == 0
            is_own = loscar.should_compute()
            if is_own:
                (model(samples.to(DEVICE) % NUM_TOKENS) / accumulation).backward()
                is_paused = "pauses" in variants and epoch > 0 and not Path("proceed").exists()
                time.sleep(1.0 if is_paused else STEP_S)
                with open(f"{name}-{RANK}.jsonl", "a") as file:
                    print(json.dumps([epoch, samples.tolist()]), file=file)
            if ends_step and (is_own or "skips_updates" not in variants):
                for each in optimizers:
                    each.step()
                    each.zero_grad()
        if "checkpoints" in variants:
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True), epoch=epoch)
            dcp.save(state, checkpoint_id="checkpoint")

    # Many scripts use their model on only one rank, while the others wait.
    if RANK == 0:
        model.eval()
    dist.barrier()
    torch.save({"model": gather_state(model), "settings": settings}, f"{name}-{RANK}.pt")


if __name__ == "__main__":
    start_process_group()
    try:
        own_arguments = dict.fromkeys("1345")  # The positions of the kind and the variants.
        with loscar.attach(sys.argv[2], metadata=own_arguments) if "LOSCAR_STORE" in os.environ else nullcontext():
            train(sys.argv[1], sys.argv[2:])
    finally:
        dist.destroy_process_group()
