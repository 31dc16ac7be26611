"""Keeps the script's global generators equal on all machines, although each machine runs other code."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from operator import itemgetter
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from torch import Tensor
from torch.utils import checkpoint

from loscar._hooks.generators import find_apple_generator, take_spare_normal
from loscar._torch.cuda_graphs import refuse_capture

T = TypeVar("T")

_spare_generators: list[np.random.MT19937] = []


def _exchange_numpy_generator(generator: np.random.BitGenerator) -> tuple[np.random.BitGenerator, float | None]:
    """Let NumPy's global functions draw from `generator`, and return the arguments for `_restore_numpy_generator`."""
    previous = get_bit_generator()
    spare = take_spare_normal(previous)  # Exchanging the generator would discard it.
    set_bit_generator(generator)
    return previous, spare


def _restore_numpy_generator(generator: np.random.BitGenerator, spare: float | None) -> None:
    set_bit_generator(generator)
    if spare is not None:
        np.random.set_state({**generator.state, "has_gauss": 1, "gauss": spare})


def seed_generators(seed: int, result: object = None) -> object:
    """Seed the global generators of Python, NumPy and PyTorch with a 32-bit number, and return `result`."""
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
    return result


def call_seeded(seed: int, function: Callable[[Any], T], argument: object) -> T:
    """Return `function(argument)` after `seed_generators`, and let the generators continue exactly where they were."""
    python_state, torch_state = random.getstate(), torch.default_generator.get_state()
    # A dataset may read from another loader, and each level needs a generator of its own. Creating one is slow.
    generator = _spare_generators.pop() if _spare_generators else np.random.MT19937(0)
    numpy_state = _exchange_numpy_generator(generator)
    try:
        seed_generators(seed)
        return function(argument)
    finally:
        _restore_numpy_generator(*numpy_state)
        _spare_generators.append(generator)
        random.setstate(python_state)
        torch.default_generator.set_state(torch_state)


def _make_state(shared: torch.Generator, seed: int) -> Tensor | torch.Generator:
    """Return a new state for `_exchange_state`."""
    generator = torch.Generator(shared.device).manual_seed(seed)
    return generator if shared.device.type == "cuda" else generator.get_state()


def _exchange_state(generator: torch.Generator, state: Tensor | torch.Generator) -> Tensor | torch.Generator:
    """Give `generator` another state, and return its previous one."""
    if isinstance(state, Tensor):
        previous_values = generator.get_state()
        generator.set_state(state)
        return previous_values
    # After `set_state`, cuDNN would rebuild the dropout state of its recurrent layers, and wait for the GPU.
    previous = generator.graphsafe_get_state()
    generator.graphsafe_set_state(state)
    return previous


class _OwnTorchStates:
    """A reentrant context that exchanges the states of PyTorch's global generators for states of its own."""

    def __init__(self, seed: int, device: torch.device) -> None:
        self._generators = [
            torch.default_generator,
            *getattr(getattr(torch, device.type, None), "default_generators", ()),
        ]
        if device.type == "mps":
            self._generators.append(find_apple_generator())
        self._states = [_make_state(shared, seed) for shared in self._generators]
        self._depth = 0

    @property
    def states(self) -> list[Tensor]:
        """The states that the global generators do not have at the moment."""
        return [state if isinstance(state, Tensor) else state.get_state() for state in self._states]

    def _swap(self) -> None:
        self._states = list(map(_exchange_state, self._generators, self._states))

    def __enter__(self) -> None:
        refuse_capture()
        if not self._depth:
            self._swap()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._swap()


class OwnRandomNumbers:
    """A reentrant context in which the global generators of Python, NumPy and PyTorch have this worker's own states.

    Otherwise dropout would advance the script's generators by a different amount on each machine, and the machines
    would shuffle the next epoch differently.

    Args:
        stream: Selects the states, together with the script's seed. It is 0 before joining, and differs between workers
            afterward.
        device: The model's device. If it is a GPU, the generators of the GPUs are included.

    Attributes:
        torch_only: A cheaper context for single operations on tensors, which cannot use the other generators.
    """

    def __init__(self, stream: int, device: torch.device) -> None:
        torch_seed, python_seed, numpy_seed = np.random.SeedSequence([torch.initial_seed(), stream]).generate_state(3)
        self.torch_only = _OwnTorchStates(int(torch_seed), device)
        self._python_seeds = count(int(python_seed) << 64)  # Seeding is faster than saving and loading a state.
        self._numpy_generator = np.random.MT19937(int(numpy_seed))
        self._script_states: Any = None
        self._depth = 0

    def __enter__(self) -> None:
        self.torch_only.__enter__()
        if not self._depth:
            self._script_states = random.getstate(), _exchange_numpy_generator(self._numpy_generator)
            random.seed(next(self._python_seeds))
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self.torch_only.__exit__()
        self._depth -= 1
        if not self._depth:
            python_state, numpy_state = self._script_states
            random.setstate(python_state)
            _restore_numpy_generator(*numpy_state)


def unless_checkpointed(
    generators: AbstractContextManager[None], site: Iterable[tuple[str, int]]
) -> AbstractContextManager[None]:
    """Return `generators`, except in checkpointed code, which PyTorch repeats with the states that it has saved."""
    return nullcontext() if checkpoint.__file__ in map(itemgetter(0), site) else generators


def record_generators() -> Callable[[], object]:
    """Return a function that gives the global generators of Python, NumPy and PyTorch their current states back."""
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()

    def rewind() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)

    return rewind
