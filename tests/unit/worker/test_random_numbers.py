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
