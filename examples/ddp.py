"""Joins a run with all ranks of a DistributedDataParallel job, which form one worker. Start it with torchrun."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import loscar

rank, gpus = int(os.environ["RANK"]), torch.cuda.is_available()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if gpus else torch.device("cpu")
if gpus:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if gpus else "gloo")

model = nn.Sequential(nn.Linear(20, 64), nn.ReLU(), nn.Linear(64, 1)).to(device)
model = DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
truth = torch.linspace(-1, 1, 20, device=device)

with loscar.join(sys.argv[1], model) as session:
    torch.manual_seed(session.seed)  # Each rank draws different samples.
    while not session.finished:
        x = torch.randn(32, 20, device=device)
        y = (x @ truth).sin().unsqueeze(1)
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step(loss=loss)

print(f"rank {rank} of {session.name}: the run is over after {session.steps} steps")
dist.destroy_process_group()
