"""A training script whose steps mostly sleep, as on a GPU. Its arguments are the parameters and seconds of a step."""

import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

WIDTH = 768


class SleepingLinear(nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        time.sleep(float(sys.argv[2]))
        return super().forward(inputs)


if __name__ == "__main__":
    model = SleepingLinear(WIDTH, int(sys.argv[1]) // WIDTH, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(torch.utils.data.TensorDataset(torch.randn(8192, WIDTH)), batch_size=4, shuffle=True)
    for _ in range(100):
        for (inputs,) in loader:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
