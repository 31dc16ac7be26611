"""A worker in the test process that takes steps only when the test asks for them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

import loscar
from tests.harness.processes.commands import wait_until
from tests.harness.protocol.session_engine import engine_of


class SteppedWorker:
    """A session whose steps add 0.01 to every weight of a linear model. `options` are passed to `loscar.join`."""

    def __init__(self, address: str, name: str = "w", features: int = 6, **options: Any) -> None:
        torch.manual_seed(3)
        self.model = torch.nn.Linear(features, 2)
        self.session = loscar.join(address, self.model, name=name, **options)

    @property
    def round(self) -> int:
        """The last committed round that this worker has received."""
        return engine_of(self.session).replica.position.round

    def vector(self) -> np.ndarray:
        return torch.cat([p.detach().reshape(-1) for p in self.model.parameters()]).numpy()

    def train_until(self, condition: Callable[[], Any], what: str) -> None:
        def step_and_check() -> Any:
            with torch.no_grad():
                for p in self.model.parameters():
                    p += 0.01
            self.session.step()
            time.sleep(0.002)
            return condition()

        wait_until(step_and_check, what)
