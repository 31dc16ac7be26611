"""A plain loop that lists in the file `trained` each micro-batch whose finite gradient has reached its optimizer.

Usage: fallible_script.py STEPS [scaler|skip]. The second argument says how the loop treats a loss that is not
finite. While a file named `damaged` exists, the targets are NaN. While one named `slow` exists, a pass takes longer,
and while one named `blocked` exists, it does not end.
"""

import sys
import time
from pathlib import Path

import torch
from torch import Tensor, nn

PER_STEP = 2
num_steps, remedy = int(sys.argv[1]), sys.argv[2:]
computed: list[int] = []


def record_backward(gradient: Tensor) -> None:
    if gradient.isfinite().all():
        computed.append(number)
    time.sleep(0.03 if Path("slow").exists() else 0.002)
    while Path("blocked").exists():
        time.sleep(0.03)


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
model[0].weight.register_hook(record_backward)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
scaler = torch.amp.GradScaler("cpu", enabled=remedy == ["scaler"])
for number, inputs in enumerate(torch.utils.data.DataLoader(torch.randn(16 * PER_STEP * num_steps, 8), 16)):
    targets = inputs[:, :4].sum(dim=1) + (torch.nan if Path("damaged").exists() else 0.0)
    loss = (model(inputs)[:, 0] - targets).square().mean()
    if remedy == ["skip"] and not loss.isfinite():
        continue
    scaler.scale(loss / PER_STEP).backward()
    if number % PER_STEP == PER_STEP - 1:
        with Path("trained").open("a") as file:
            file.writelines(f"{each}\n" for each in computed)
        computed.clear()
        scaler.unscale_(optimizer)  # Loops that clip their gradients call this also if the scaler is disabled.
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
torch.save(model.state_dict(), "model.pt")
