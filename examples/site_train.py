"""Trains a classifier only on the classes that the arguments name. This is an ordinary PyTorch script."""

import sys
import time

import torch
from torch import nn

torch.manual_seed(0)
features = torch.randn(22_000, 64)
labels = (features @ torch.randn(64, 10)).argmax(dim=1)
classes = torch.tensor([int(text) for text in sys.argv[1:]])
own = torch.isin(labels[:20_000], classes).nonzero().flatten()  # This site's training samples.

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
for _ in range(2000):
    batch = own[torch.randint(len(own), (64,))]
    nn.functional.cross_entropy(model(features[batch]), labels[batch]).backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)  # The sleep stands in for the computation of a large model.

model.eval()
accuracy = (model(features[20_000:]).argmax(dim=1) == labels[20_000:]).float().mean()
print(f"accuracy on all ten classes: {accuracy:.1%}")
