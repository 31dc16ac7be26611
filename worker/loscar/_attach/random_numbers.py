"""Keeps the script's global generators equal on all machines, although each machine runs other code."""

from __future__ import annotations

import ctypes  # noqa: TID251 - NumPy exposes its generators in this way on every platform.
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from torch.utils import checkpoint

MT19937_STATE_BYTES = 625 * 4
"""Size of the key and the position of NumPy's default generator."""


def _take_spare_normal(generator: np.random.BitGenerator) -> float | None:
    """Return the normal value that NumPy's global functions keep from their last pair, or None.

    Reading the default generator's state takes a tenth of a small model's step. So this draws a value, which was the
    spare one if the generator has not moved, and moves the generator back. The caller must then exchange it.
    """
    if type(generator) is not np.random.MT19937:
        state = np.random.get_state(legacy=False)
        return state["gauss"] if state["has_gauss"] else None
    memory = (ctypes.c_char * MT19937_STATE_BYTES).from_address(generator.ctypes.state_address)
    before = memory.raw
    value = np.random.standard_normal()
    after = memory.raw
    ctypes.memmove(memory, before, MT19937_STATE_BYTES)
    return value if after == before else None


@contextmanager
def use_numpy_generator(generator: np.random.BitGenerator) -> Iterator[None]:
    """Let NumPy's global functions draw from `generator`, and afterward continue exactly where they were."""
    previous = get_bit_generator()
    spare = _take_spare_normal(previous)  # Exchanging the generator would discard it.
    set_bit_generator(generator)
    try:
        yield
    finally:
        set_bit_generator(previous)
        if spare is not None:
            np.random.set_state({**previous.state, "has_gauss": 1, "gauss": spare})


class _OwnStates:
    """A reentrant context that exchanges the states of some global generators for states of its own."""

    _depth = 0

    def _swap(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> None:
        if not self._depth:
            self._swap()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._swap()


class _OwnTorchStates(_OwnStates):
    def __init__(self, seed: int, device: torch.device) -> None:
        self._generators = [
            torch.default_generator,
            *getattr(getattr(torch, device.type, None), "default_generators", ()),
        ]
        if device.type == "mps":
            self._generators.append(torch.mps._get_default_mps_generator())
        self.states = [torch.Generator(shared.device).manual_seed(seed).get_state() for shared in self._generators]

    def _swap(self) -> None:
        states, self.states = self.states, [generator.get_state() for generator in self._generators]
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)


class OwnRandomNumbers(_OwnStates):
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
        self._python_state = random.Random(int(python_seed)).getstate()
        self._numpy_generator = np.random.MT19937(int(numpy_seed))
        self._numpy_use = ExitStack()

    def _swap(self) -> None:
        python_state, self._python_state = self._python_state, random.getstate()
        random.setstate(python_state)

    def __enter__(self) -> None:
        if not self._depth:
            self._numpy_use.enter_context(use_numpy_generator(self._numpy_generator))
        super().__enter__()
        self.torch_only.__enter__()

    def __exit__(self, *_: object) -> None:
        self.torch_only.__exit__()
        super().__exit__()
        if not self._depth:
            self._numpy_use.close()


def unless_checkpointed(
    generators: AbstractContextManager[None], site: Iterable[tuple[str, int]]
) -> AbstractContextManager[None]:
    """Return `generators`, except in checkpointed code, which PyTorch repeats with the states that it has saved."""
    return nullcontext() if any(filename == checkpoint.__file__ for filename, _ in site) else generators


def record_generators() -> Callable[[], object]:
    """Return a function that gives the global generators of Python, NumPy and PyTorch their current states back."""
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()

    def rewind() -> None:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)

    return rewind
