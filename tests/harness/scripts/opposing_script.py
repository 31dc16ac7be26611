"""A training loop whose data pull the weights to 1 or to -1, so that two workers oppose each other.

As a script, it takes the target, does not mention LOSCAR, and reports its first correction.
"""

from __future__ import annotations

import sys
import time

import torch
from torch import nn

SIZE = 2100


class OpposingLoop:
    """Trains with accumulation, a gradient scaler, clipping and Adam.

    Attributes:
        correction: Mean of what was added to the gradient of the last step.
    """

    def __init__(self, target: float) -> None:
        self.model = nn.Linear(1, SIZE, bias=False)
        nn.init.zeros_(self.model.weight)
        # At this rate, Adam's second moments equal the first weights, and must not be taken for a copy of them.
        self.optimizer = torch.optim.Adam(self.model.parameters(), 1e-5)
        self.target = target
        self.correction = 0.0
        self._scaler = torch.amp.GradScaler("cpu")

    @property
    def is_corrected(self) -> bool:
        """Whether the correction cancels half of the gradient, whose values are clipped to a magnitude of 0.1."""
        assert abs(self.correction) < 0.2
        return self.correction * self.target > 0.05

    def step(self) -> None:
        for _ in range(2):
            self._scaler.scale((self.model(torch.ones(1, 1)) - self.target).square().sum()).backward()
        self._scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_value_(self.model.parameters(), 0.1)
        gradient = self.model.weight.grad
        assert gradient is not None
        before = float(gradient.mean())
        self._scaler.step(self.optimizer)
        self.correction = float(gradient.mean()) - before
        self._scaler.update()
        self.optimizer.zero_grad()
        time.sleep(0.003)  # Stands for a larger model.


if __name__ == "__main__":
    loop = OpposingLoop(float(sys.argv[1]))
    while not loop.is_corrected:
        loop.step()
    print("corrected", flush=True)
    while True:
        loop.step()
