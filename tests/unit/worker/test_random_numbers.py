"""Tests that a worker's own random numbers leave the script's generators as they are on machines that skip."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from loscar._attach.random_numbers import OwnRandomNumbers, use_numpy_generator


@pytest.mark.parametrize("cls", [np.random.MT19937, np.random.PCG64])
def test_numpy_continues_exactly_after_own_draws(cls: type[np.random.BitGenerator]) -> None:
    """NumPy draws normal values in pairs, and `set_bit_generator` discards the second one."""
    own, expected = OwnRandomNumbers(1, torch.device("cpu")), np.random.RandomState(cls(0))
    own_values = set()
    with use_numpy_generator(cls(0)):
        for step in range(1000):
            assert np.random.randn(step % 4).tolist() == expected.randn(step % 4).tolist()
            with own:
                own_values.add(np.random.randn())
    assert len(own_values) == 1000
