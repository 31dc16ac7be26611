"""Accelerate: a standard training loop that accumulates gradients over four batches."""

import sys

import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

accelerator = Accelerator(gradient_accumulation_steps=4)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
x = torch.randn(512, 8)
data = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=32, shuffle=True)
model, optimizer, data = accelerator.prepare(model, optimizer, data)
for _ in range(1000):
    for inputs, targets in data:
        with accelerator.accumulate(model):
            accelerator.backward((model(inputs) - targets).square().mean())
            optimizer.step()
            optimizer.zero_grad()

accelerator.save_model(model, sys.argv[1])
print("saved", sorted((name, float(t.sum())) for name, t in load_file(f"{sys.argv[1]}/model.safetensors").items()))
