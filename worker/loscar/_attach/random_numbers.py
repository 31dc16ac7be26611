"""Keeps the script's global generators equal on all machines, although each machine runs other code."""

from __future__ import annotations

import random
from collections.abc import Callable

import numpy as np
import torch


class OwnRandomNumbers:
    """A reentrant context in which PyTorch's global generators have states of this worker's own.

    Otherwise dropout would advance the script's generators by a different amount on each machine, and the machines
    would shuffle the next epoch differently.

    Args:
        seed: A number that differs between workers.
        device: The model's device. If it is a GPU, the generators of the GPUs are included.
    """

    def __init__(self, seed: int, device: torch.device) -> None:
        self.generators = [
            torch.default_generator,
            *getattr(getattr(torch, device.type, None), "default_generators", ()),
        ]
        if device.type == "mps":
            self.generators.append(torch.mps._get_default_mps_generator())
        self.states = [torch.Generator(shared.device).manual_seed(seed).get_state() for shared in self.generators]
        self._depth = 0

    def _swap_if_outermost(self) -> None:
        if not self._depth:
            states, self.states = self.states, [generator.get_state() for generator in self.generators]
            for generator, state in zip(self.generators, states, strict=True):
                generator.set_state(state)

    def __enter__(self) -> None:
        self._swap_if_outermost()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        self._swap_if_outermost()


def record_generators() -> Callable[[], object]:
    """Return a function that gives the global generators of Python, NumPy and PyTorch their current states back."""
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()

    def rewind() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)

    return rewind
