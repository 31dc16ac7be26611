"""Stops the loading of batches after the end of the run. The patch of `DataLoader` iterators in `LoopGate` calls it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from torch.utils.data import IterableDataset

from loscar._torch.private_api import LoaderIterator


@dataclass(frozen=True, slots=True)
class _FirstBatch:
    """The first batch that an iterator has yielded since the end of the run, and the passes counted by then."""

    batch: Any
    num_passes: int


_lengths: WeakKeyDictionary[LoaderIterator, int] = WeakKeyDictionary()


def epoch_length(iterator: LoaderIterator) -> int:
    """Return the number of batches in an epoch, or 0 if it is unknown. A sampler may take long to count them."""
    if iterator not in _lengths:
        _lengths[iterator] = 0
        with suppress(TypeError, NotImplementedError):
            _lengths[iterator] = 0 if isinstance(iterator._dataset, IterableDataset) else len(iterator)
    return _lengths[iterator]


class BatchRepeater:
    """After the run has finished, makes training loaders repeat one batch, because no batch is trained anymore.

    An epoch keeps its length, so the script's step counter reaches the value at which it saves. A loader counts as a
    training loader once a training pass has followed one of the epoch's batches. Streams of unknown length are loaded
    as usual.
    """

    def __init__(self) -> None:
        self._first_batches: WeakKeyDictionary[LoaderIterator, _FirstBatch] = WeakKeyDictionary()

    def next_batch(self, load: Callable[[LoaderIterator], Any], iterator: LoaderIterator, num_passes: int) -> Any:
        """Return `load(iterator)` or a copy of an earlier batch. `num_passes` counts the training passes so far."""
        if not epoch_length(iterator):
            return load(iterator)
        # With persistent workers, one iterator serves all epochs.
        first = self._first_batches.get(iterator) if iterator._num_yielded else None
        if first is not None and num_passes > first.num_passes:
            if iterator._num_yielded >= len(iterator):
                raise StopIteration
            iterator._num_yielded += 1
            return deepcopy(first.batch)  # The script may change a batch in place.
        batch = load(iterator)
        if first is None:
            self._first_batches.pop(iterator, None)
            with suppress(Exception):  # A batch that cannot be copied is not repeated.
                self._first_batches[iterator] = _FirstBatch(deepcopy(batch), num_passes)
        return batch
