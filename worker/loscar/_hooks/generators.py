"""Reaches the parts of global random number generators that have no public interface, or only a slow one."""

from __future__ import annotations

import ctypes
from functools import lru_cache

import numpy as np
import torch

from loscar._hooks.declarations import Feature

APPLE_GENERATOR = Feature("an attached script on an Apple GPU", ("torch.mps:_get_default_mps_generator",))

MT19937_STATE_BYTES = 625 * 4
"""Size of the key and the position of NumPy's default generator."""


def find_apple_generator() -> torch.Generator:
    """Return the default generator of Apple's GPUs. Raises ConfigError if PyTorch does not show it."""
    APPLE_GENERATOR.require()
    return torch.mps._get_default_mps_generator()


@lru_cache(maxsize=4)  # The cache keeps the generator alive, and with it the memory.
def _find_state_memory(generator: np.random.MT19937) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * MT19937_STATE_BYTES).from_address(generator.ctypes.state_address)


def take_spare_normal(generator: np.random.BitGenerator) -> float | None:
    """Return the normal value that NumPy's global functions keep from their last pair, or None.

    Reading the default generator's state takes a tenth of a small model's step. So this draws a value, which was the
    spare one if the generator has not moved, and moves the generator back. The caller must then exchange it.
    """
    if type(generator) is not np.random.MT19937:
        state = np.random.get_state(legacy=False)
        return state["gauss"] if state["has_gauss"] else None
    memory = _find_state_memory(generator)
    before = memory.raw
    value = np.random.standard_normal()
    after = memory.raw
    memory.raw = before
    return value if after == before else None
