"""A plain training loop that sleeps instead of computing: `timed_script.py`, with the variable PASS_S.

It prints how many seconds its loop took up to its last step, and then its last validation loss.
"""

from __future__ import annotations

import os
import time

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import loscar

EPOCHS = 8
PASS_S = float(os.environ["PASS_S"])


class Net(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        time.sleep(PASS_S if self.training else 10 * PASS_S)
        return super().forward(inputs)


torch.manual_seed(0)
torch.set_num_threads(1)
inputs = torch.randn(320, 16)
labels = (inputs @ torch.randn(16, 4)).argmax(1)
model = Net(16, 4)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
loader = DataLoader(TensorDataset(inputs, labels), 8, shuffle=True)
started_s = time.perf_counter()
for _epoch in range(EPOCHS):
    model.train()
    for index, (x, y) in enumerate(loader):
        (cross_entropy(model(x), y) / 2).backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
    loop_s = time.perf_counter() - started_s
    model.eval()
    with torch.no_grad():
        validation_loss = cross_entropy(model(inputs), labels)
    loscar.log_validation_loss(validation_loss)
print(loop_s, float(validation_loss))
