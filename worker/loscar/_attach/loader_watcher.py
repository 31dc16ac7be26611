"""Patches `DataLoader` iterators, to learn which batches a script reads and to stop loading them after the run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import IterableDataset

from loscar._attach.loop_gate import LoopGate
from loscar._torch.private_api import LoaderIterator


@dataclass(frozen=True, slots=True)
class _FirstBatch:
    """The first batch that an iterator has yielded since the end of the run, and the passes counted by then."""

    batch: Any
    num_passes: int


_lengths: WeakKeyDictionary[LoaderIterator, int] = WeakKeyDictionary()


def _length(iterator: LoaderIterator) -> int:
    """Return the number of batches in an epoch, or 0 if it is unknown. A sampler may take long to count them."""
    if iterator not in _lengths:
        _lengths[iterator] = 0
        with suppress(TypeError, NotImplementedError):
            _lengths[iterator] = 0 if isinstance(iterator._dataset, IterableDataset) else len(iterator)
    return _lengths[iterator]


class LoaderWatcher:
    """After the run has finished, makes training loaders repeat one batch, because no batch is trained anymore.

    An epoch keeps its length, so the script's step counter reaches the value at which it saves. A loader counts as a
    training loader once a training pass has followed one of the epoch's batches. Streams of unknown length are loaded
    as usual.

    Args:
        get_gate: Returns the object that skips the script's passes, if there is one.

    Attributes:
        latest: The dataset that was read most recently, or None.
    """

    def __init__(self, get_gate: Callable[[], LoopGate | None]) -> None:
        self.latest: Any = None
        self._get_gate = get_gate
        self._first_batches: WeakKeyDictionary[LoaderIterator, _FirstBatch] = WeakKeyDictionary()
        self._original_next = LoaderIterator.__next__

    def start(self) -> None:
        def next_batch(iterator: LoaderIterator) -> Any:
            self.latest = iterator._dataset
            gate = self._get_gate()
            if gate is None or gate.loop is None or not torch.is_grad_enabled():
                return self._original_next(iterator)
            if gate.is_skipping_all:
                return self._next_after_run(iterator, gate.loop.num_passes)
            gate.before_loading()
            batch = self._original_next(iterator)
            length = _length(iterator)
            gate.on_batch_loaded(batch, (iterator._num_yielded - 1, length) if length else None)
            return batch

        LoaderIterator.__next__ = next_batch  # type: ignore[method-assign, assignment]

    def _next_after_run(self, iterator: LoaderIterator, num_passes: int) -> Any:
        if not _length(iterator):
            return self._original_next(iterator)
        # With persistent workers, one iterator serves all epochs.
        first = self._first_batches.get(iterator) if iterator._num_yielded else None
        if first is not None and num_passes > first.num_passes:
            if iterator._num_yielded >= len(iterator):
                raise StopIteration
            iterator._num_yielded += 1
            return deepcopy(first.batch)  # The script may change a batch in place.
        batch = self._original_next(iterator)
        if first is None:
            self._first_batches.pop(iterator, None)
            with suppress(Exception):  # A batch that cannot be copied is not repeated.
                self._first_batches[iterator] = _FirstBatch(deepcopy(batch), num_passes)
        return batch

    def close(self) -> None:
        LoaderIterator.__next__ = self._original_next  # type: ignore[method-assign]
        self._first_batches.clear()
        self.latest = None
