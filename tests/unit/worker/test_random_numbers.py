"""Tests that a worker's own random numbers leave the script's generators as they are on machines that skip."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch

from loscar._attach.random_numbers import OwnRandomNumbers, call_seeded


@pytest.mark.parametrize("cls", [np.random.MT19937, np.random.PCG64])
def test_numpy_continues_exactly_after_own_draws(cls: type[np.random.BitGenerator]) -> None:
    """NumPy draws normal values in pairs, and `set_bit_generator` discards the second one."""
    own, expected = OwnRandomNumbers(1, torch.device("cpu")), np.random.RandomState(cls(0))
    own_values = set()

    def draw(generator: np.random.BitGenerator) -> None:
        np.random.set_bit_generator(generator)
        for step in range(1000):
            assert np.random.randn(step % 4).tolist() == expected.randn(step % 4).tolist()
            with own:
                own_values.update([np.random.randn(), random.random()])

    call_seeded(0, draw, cls(0))
    assert len(own_values) == 2000


class CudaGenerator:
    """Imitates a GPU's generator, which holds a pointer to its state, and cannot be created without a driver."""

    def __init__(self, device: torch.device, state: list[int] | None = None) -> None:
        self.device = device
        self.state = state or [0]

    def manual_seed(self, seed: int) -> CudaGenerator:
        self.state[0] = seed
        return self

    def get_state(self) -> torch.Tensor:
        return torch.tensor(self.state)

    def graphsafe_get_state(self) -> CudaGenerator:
        return CudaGenerator(self.device, self.state)

    def graphsafe_set_state(self, other: CudaGenerator) -> None:
        self.state = other.state


def test_gpu_generator_is_exchanged_without_set_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """`set_state` would make cuDNN rebuild its dropout state in each pass."""
    shared, make = CudaGenerator(torch.device("cuda", 0)), torch.Generator
    monkeypatch.setattr(torch.cuda, "default_generators", (shared,))
    monkeypatch.setattr(torch, "Generator", lambda device: (make if device.type == "cpu" else CudaGenerator)(device))
    own = OwnRandomNumbers(1, shared.device)
    first = own.torch_only.states[1].item()
    for _ in range(3):
        with own:
            shared.state[0] += 1
    assert shared.state == [0]
    assert own.torch_only.states[1].item() == first + 3
