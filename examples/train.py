"""Trains a small classifier on generated data. This is an ordinary PyTorch script."""

import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 4
PASS_SECONDS = float(os.environ.get("PASS_SECONDS", "0.1"))


class SlowNetwork(nn.Sequential):
    def forward(self, inputs):
        time.sleep(PASS_SECONDS)  # The sleep stands in for the computation of a large model.
        return super().forward(inputs)


torch.manual_seed(0)
features = torch.randn(14_800, 64)
labels = (features @ torch.randn(64, 10)).argmax(dim=1)
loader = DataLoader(TensorDataset(features[2000:], labels[2000:]), batch_size=64, shuffle=True)

model = SlowNetwork(nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))

for _ in range(EPOCHS):
    for inputs, targets in loader:
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

model.eval()
accuracy = (model(features[:2000]).argmax(dim=1) == labels[:2000]).float().mean()
print(f"validation accuracy: {accuracy:.1%}")
torch.save(model.state_dict(), "model.pt")
