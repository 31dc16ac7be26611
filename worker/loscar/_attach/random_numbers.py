"""Keeps the script's global generators equal on all machines, although each machine runs other code."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from operator import itemgetter
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator
from torch import Tensor
from torch.utils import checkpoint

from loscar._hooks.generators import find_apple_generator, take_spare_normal
from loscar._hooks.tensors import pytree
from loscar._torch.cuda_graphs import refuse_capture

T = TypeVar("T")

NUM_KEPT_EPOCHS = 8
"""A loop is unlikely to read from more loaders at once."""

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


def _write_torch_states(generators: Iterable[torch.Generator], states: Iterable[Tensor]) -> None:
    for generator, state in zip(generators, states, strict=False):
        with suppress(RuntimeError):  # The state may belong to another kind of device.
            generator.set_state(state)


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

    def write_states(self, states: list[Tensor]) -> None:
        """Set `states`, as far as they fit this machine's devices."""
        with self:
            _write_torch_states(self._generators, states)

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
        self._python_seed = int(python_seed) << 64  # Seeding is faster than saving and loading a state.
        self._numpy_generator = np.random.MT19937(int(numpy_seed))
        self._script_states: Any = None
        self._depth = 0

    def __enter__(self) -> None:
        self.torch_only.__enter__()
        if not self._depth:
            self._script_states = random.getstate(), _exchange_numpy_generator(self._numpy_generator)
            random.seed(self._python_seed)
            self._python_seed += 1
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self.torch_only.__exit__()
        self._depth -= 1
        if not self._depth:
            python_state, numpy_state = self._script_states
            random.setstate(python_state)
            _restore_numpy_generator(*numpy_state)

    def read_state(self) -> tuple[Any, ...]:
        """Return the argument of `write_state`. Call both outside of the context."""
        return str(self._python_seed), self._numpy_generator.state, self.torch_only.states

    def write_state(self, state: tuple[Any, ...]) -> None:
        python_seed, self._numpy_generator.state, torch_states = state
        self._python_seed = int(python_seed)
        self.torch_only.write_states(torch_states)


def unless_checkpointed(
    generators: AbstractContextManager[None], site: Iterable[tuple[str, int]]
) -> AbstractContextManager[None]:
    """Return `generators`, except in checkpointed code, which PyTorch repeats with the states that it has saved."""
    return nullcontext() if checkpoint.__file__ in map(itemgetter(0), site) else generators


def _list_torch_generators() -> list[torch.Generator]:
    return [torch.default_generator, *torch.cuda.default_generators]


def read_generators() -> tuple[Any, ...]:
    """Return the states of the global generators of Python, NumPy and PyTorch."""
    return random.getstate(), np.random.get_state(legacy=False), [g.get_state() for g in _list_torch_generators()]


def write_generators(states: tuple[Any, ...]) -> None:
    """Give the global generators the states that `read_generators` has returned."""
    python_state, numpy_state, torch_states = states
    random.setstate(python_state)
    np.random.set_state(numpy_state)
    _write_torch_states(_list_torch_generators(), torch_states)


def to_data(states: Any) -> Any:
    """Return the states of generators without NumPy's arrays, which `torch.load` would reject."""
    return pytree.tree_map_only(np.ndarray, np.ndarray.tolist, states)


def record_generators() -> Callable[[], object]:
    """Return a function that gives the global generators on the CPU their current states back."""
    python_state, numpy_state, torch_states = read_generators()
    return partial(write_generators, (python_state, numpy_state, torch_states[:1]))


class EpochStarts:
    """The states of the global generators with which the loaders have shuffled their latest epochs.

    A script that skips forward may leave out an evaluation, or sample a text of another length, which would otherwise
    change the order of its batches.

    Attributes:
        states: The results of `read_generators`, by the step and the length of the dataset.
        expected: The states of an earlier process, which the same epochs receive.
    """

    def __init__(self) -> None:
        self.states: dict[str, Any] = {}
        self.expected: dict[str, Any] = {}

    def on_epoch(self, step: int, dataset_size: int) -> None:
        key = f"{step}:{dataset_size}"
        if key not in self.states:
            if key in self.expected:
                write_generators(self.expected[key])
            self.states[key] = read_generators()
            if len(self.states) > NUM_KEPT_EPOCHS:
                del self.states[next(iter(self.states))]
