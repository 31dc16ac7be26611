"""The script of the stored runs. While the user has the file ~/pause, it waits after `PAUSE_STEP` steps."""

import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, PAUSE_STEP = 4, 25
SNAPSHOT_INTERVAL_S = 4

torch.manual_seed(0)
features = torch.randn(160, 8)
loader = DataLoader(TensorDataset(features, features[:, :3].argmax(dim=1)), batch_size=16, shuffle=True)
model = nn.Sequential(nn.Linear(8, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, 3))

if __name__ == "__main__":
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    for epoch in range(EPOCHS):
        for inputs, targets in loader:
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            pauses = os.path.exists(os.path.expanduser("~/pause"))
            if pauses and scheduler.last_epoch == PAUSE_STEP - 1:
                time.sleep(SNAPSHOT_INTERVAL_S)  # The next step then saves a snapshot.
            while pauses and scheduler.last_epoch == PAUSE_STEP:
                print("waiting", flush=True)
                time.sleep(1)
        torch.save(model.state_dict(), f"epoch-{epoch}.pt")
    torch.save(model.state_dict(), "model.pt")
