"""SparseLoCo (Sarfi et al., arXiv 2508.15706) as a baseline, with all machines in one process.

    python _sparseloco.py NAME DATA_DIR SEED RATE MACHINES BITS

Each machine takes its part of the script's steps. In a round, it adds its progress to an error buffer that decays by
0.95, and sends the 64 largest of each 4,096 values with 2 bits and a 12-bit index. The messages are clipped to their
median norm, each coordinate is averaged over its senders, and all machines continue from the result.

The run has as many rounds as fit into BITS bits per parameter. Headers and the time for the rounds are free.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning._scripts import Recipe, make_recipe

BLOCK_SIDE, VALUES_PER_BLOCK, BITS_PER_VALUE = 64, 64, 12 + 2
BLOCK_SIZE = BLOCK_SIDE**2
ERROR_DECAY = 0.95


def make_blocks(shape: torch.Size) -> list[Tensor]:
    """Return the flat positions of each block of a tensor: squares of a matrix, and ranges of anything else."""
    positions = torch.arange(shape.numel()).view(shape)
    if len(shape) != 2:
        return list(positions.flatten().split(BLOCK_SIZE))
    return [block.flatten() for rows in positions.split(BLOCK_SIDE) for block in rows.split(BLOCK_SIDE, dim=1)]


def compress(error: Tensor) -> Tensor:
    """Return a tensor's message as its receivers decode it, with zeros for the values that are left out."""
    flat = error.flatten()
    kept = torch.cat(
        [
            block[flat[block].abs().topk(max(1, len(block) * VALUES_PER_BLOCK // BLOCK_SIZE)).indices]
            for block in make_blocks(error.shape)
        ]
    )
    values = flat[kept]
    bin_width = 1.5 * values.std(correction=0) + 1e-30
    codes = ((values - values.mean()) / bin_width + 2).round().clamp(0, 3).nan_to_num().long()
    membership = functional.one_hot(codes, 4).float()
    levels = values @ membership / membership.sum(0).clamp(min=1)
    return torch.zeros_like(flat).index_put((kept,), levels[codes]).view_as(error)


@torch.no_grad()
def exchange(global_value: Tensor, local_values: list[Tensor], errors: Tensor) -> None:
    """Perform a round for one tensor. `errors` has the error buffer of each machine."""
    errors.mul_(ERROR_DECAY).add_(torch.stack(local_values) - global_value)
    messages = torch.stack([compress(error) for error in errors])
    errors -= messages
    clipped = messages.renorm(2, 0, messages.flatten(1).norm(dim=1).quantile(0.5).nan_to_num().item())
    global_value += clipped.sum(0) / (messages != 0).sum(0).clamp(min=1)
    for value in local_values:
        value.copy_(global_value)


def take_step(recipe: Recipe, rate_factor: float, generator: torch.Generator) -> None:
    inputs, targets = recipe.draw("train", recipe.batch_size * recipe.accumulation, generator)
    recipe.loss(recipe.model(inputs), targets).backward()
    if recipe.max_grad_norm:
        nn.utils.clip_grad_norm_(recipe.model.parameters(), recipe.max_grad_norm)
    for optimizer in recipe.optimizers:
        for group in optimizer.param_groups:
            group["lr"] = group.setdefault("initial_lr", group["lr"]) * rate_factor
        optimizer.step()
        optimizer.zero_grad()


def train(name: str, data: Path, seed: int, rate: float, num_machines: int, bits: float) -> float:
    """Return the validation loss of the final global model."""
    machines = []
    for _ in range(num_machines):
        torch.manual_seed(seed)
        machines.append(make_recipe(name, data))
    first, generator = machines[0], torch.Generator().manual_seed(seed)
    tensors = [
        (copies[0].detach().clone(), list(copies), torch.zeros(num_machines, *copies[0].shape))
        for copies in zip(*(machine.model.parameters() for machine in machines), strict=True)
    ]

    num_steps = first.steps // num_machines
    num_rounds = int(bits * BLOCK_SIZE / (VALUES_PER_BLOCK * BITS_PER_VALUE))
    for step in range(num_steps):
        for machine in machines:
            take_step(machine, rate * first.schedule(step / num_steps), generator)
        if (step + 1) * num_rounds // num_steps > step * num_rounds // num_steps:
            for arguments in tensors:
                exchange(*arguments)
    return first.validate(first.model)


if __name__ == "__main__":
    Path("progress").write_text("0")
    name, data, seed, rate, machines, bits = sys.argv[1:7]
    loss = train(name, Path(data), int(seed), float(rate), int(machines), float(bits))
    Path("result.json").write_text(json.dumps({"loss": loss}))
