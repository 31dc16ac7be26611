"""A loop of several ranks with early stopping, a moving average, and their own logs. Its argument is ddp or fsdp."""

import math
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import loscar
from tests.harness.scripts.stateful.runtime import BATCH_SIZE, EPOCHS, Samples, evaluate, make_model, reach


def to_local(tensor):
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).clone()


dist.init_process_group("gloo")
rank, model = dist.get_rank(), make_model()
if sys.argv[1] == "fsdp":
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)), reshard_after_forward=True)
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.02)
sampler = DistributedSampler(Samples())
loader = DataLoader(Samples(), BATCH_SIZE // dist.get_world_size(), sampler=sampler)
average, best, patience, step = None, math.inf, 0, 0

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        reach("step", step := step + 1)
        if loscar.should_compute(inputs):
            nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
        weights = optimizer.param_groups[0]["params"][0].detach()
        average = weights.clone() if average is None else average.lerp(weights, 0.1)

    loss = evaluate(model)
    dist.all_reduce(loss)
    with Path(f"log-{rank}.txt").open("a") as file:
        print(epoch, loss.item(), file=file)
    patience += 1
    if loss.item() < best:
        best, patience = loss.item(), 0
        torch.save([to_local(tensor) for tensor in model.state_dict().values()], f"best-{rank}.pt")
    if patience > 7:
        break

dist.destroy_process_group()
torch.save([*map(to_local, optimizer.param_groups[0]["params"]), to_local(average)], f"last-{rank}.pt")
