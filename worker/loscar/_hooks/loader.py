"""The hooks into the iterators of a `DataLoader`, and the only code that touches their private attributes."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, TensorDataset, dataloader

from loscar._hooks.declarations import Feature, Patch
from loscar._hooks.tensors import STAND_INS

_MODULE = "torch.utils.data.dataloader"

NEXT_INDICES = Patch(f"{_MODULE}:_BaseDataLoaderIter._next_index", "Withholds the indices of other workers' batches.")
NEXT_BATCH = Patch(f"{_MODULE}:_BaseDataLoaderIter.__next__", "Records each batch, or yields its stand-in.")

ITERATOR_ATTRIBUTES = (
    "_auto_collation",
    "_collate_fn",
    "_base_seed",
    "_dataset",
    "_index_sampler",
    "_num_workers",
    "_num_yielded",
    "_persistent_workers",
    "_sampler_iter",
)
PROCESS_ITERATOR_ATTRIBUTES = (
    "_in_order",
    "_index_queues",
    "_prefetch_factor",
    "_send_idx",
    "_shutdown",
    "_task_info",
    "_tasks_outstanding",
)
"""The further attributes of an iterator with processes."""


def _find_missing_attributes() -> Iterator[str]:
    # Without a generator of its own, the loader would advance the script's.
    iterator = iter(DataLoader(TensorDataset(torch.ones(1)), generator=torch.Generator()))
    yield from (f"a loader's iterator.{name}" for name in ITERATOR_ATTRIBUTES if not hasattr(iterator, name))

    # An instance with processes would start one, so their attributes are searched in the code.
    methods = inspect.getmembers(dataloader._MultiProcessingDataLoaderIter, inspect.isfunction)
    names = {name for _, method in methods for name in inspect.unwrap(method).__code__.co_names}
    if "in_order" not in inspect.signature(DataLoader.__init__).parameters:
        names.add("_in_order")  # Before PyTorch 2.6, all loaders keep the order.
    yield from (f"a loader's iterator.{name}" for name in PROCESS_ITERATOR_ATTRIBUTES if name not in names)


LOADER_CONTROL = Feature(
    "loading only a part of the batches",
    (
        NEXT_INDICES.target,
        NEXT_BATCH.target,
        f"{_MODULE}:_MultiProcessingDataLoaderIter._try_put_index",
        f"{_MODULE}:_MultiProcessingDataLoaderIter._get_data",
        "torch._utils:ExceptionWrapper",
        "torch.utils.data._utils.fetch:_MapDatasetFetcher",
        *STAND_INS.names,
    ),
    _find_missing_attributes,
)
"""Without it, nothing in this module may be used, and each machine loads all batches."""


class LoaderEpoch:
    """A view of a loader's iterator in its current epoch.

    Attributes:
        key: An object that changes when an iterator with persistent processes begins its next epoch.
        is_standard: Whether the iterator is one of PyTorch's own.
        forms_batches: Whether it collates the samples of a list of indices.
    """

    __slots__ = "collate", "dataset", "forms_batches", "is_standard", "iterator", "key", "num_processes"

    def __init__(self, iterator: Any) -> None:
        self.iterator = iterator
        self.key: object = iterator._sampler_iter
        self.dataset: Any = iterator._dataset
        self.collate: Any = iterator._collate_fn
        self.num_processes: int = iterator._num_workers
        self.forms_batches: bool = iterator._auto_collation
        self.is_standard = type(iterator).__module__ == DataLoader.__module__

    @property
    def index_sampler(self) -> Any:
        """The sampler of the loader's batches."""
        return self.iterator._index_sampler

    @property
    def sampler(self) -> Any:
        """The sampler of single indices, or None if the loader has its own kind of batch sampler."""
        return self.index_sampler.sampler if type(self.index_sampler) is BatchSampler else None

    @property
    def num_yielded(self) -> int:
        count: int = self.iterator._num_yielded
        return count

    @property
    def num_requested(self) -> int:
        """Number of batches that the iterator has asked its processes for, or 0 without processes."""
        return getattr(self.iterator, "_send_idx", 0)

    @property
    def base_seed(self) -> int:
        return int(self.iterator._base_seed)

    @property
    def is_in_order(self) -> bool:
        return getattr(self.iterator, "_in_order", True)

    @property
    def ends_its_processes(self) -> bool:
        """Whether the iterator has processes that do not outlive the epoch."""
        return bool(self.num_processes) and not self.iterator._persistent_workers

    @property
    def has_running_processes(self) -> bool:
        """Whether the iterator is a standard one whose processes still accept requests."""
        return self.num_processes > 0 and self.is_standard and not self.iterator._shutdown

    @property
    def prefetch_window(self) -> int:
        """Number of batches that a standard iterator's processes load in advance, or 0 for any other iterator."""
        return int(self.is_standard and self.num_processes and self.num_processes * self.iterator._prefetch_factor)

    @property
    def num_free_slots(self) -> int:
        """Number of further batches that the processes may prefetch."""
        return self.prefetch_window - len(self.iterator._task_info) if self.has_running_processes else 0

    def count_batches(self) -> int:
        """Return the number of batches, or 0 if it is unknown. A sampler may take long to count them."""
        with suppress(TypeError, NotImplementedError):
            return len(self.iterator)
        return 0

    def draw(self) -> Any:
        """Return the sampler's next indices."""
        return next(self.iterator._sampler_iter)

    def put_back(self, batches: Sequence[Any]) -> None:
        """Let the iterator draw the indices of these batches again."""
        self.iterator._sampler_iter = chain(batches, self.iterator._sampler_iter)

    def skip(self) -> None:
        """Count a batch as yielded, although the iterator has not loaded it."""
        self.iterator._num_yielded += 1

    def prefetch(self) -> None:
        """Let the iterator draw its next indices, and request their batch from a process."""
        self.iterator._try_put_index()

    def make_fetcher(self) -> Callable[[Any], Any]:
        """Return a function that loads the batch with the given indices in this process."""
        from torch.utils.data._utils.fetch import _MapDatasetFetcher

        fetcher: Any = _MapDatasetFetcher(self.dataset, self.forms_batches, self.collate, drop_last=False)
        fetch: Callable[[Any], Any] = fetcher.fetch
        return fetch

    def load_late(self, request: object, own_task: int) -> Any:
        """Load a batch out of turn in a running process. `own_task` is negative, unlike the iterator's own tasks."""
        iterator = self.iterator
        iterator._index_queues[0].put((own_task, request))
        task, batch = iterator._get_data()
        while task != own_task:  # Store the prefetched batches as the iterator does if they arrive out of order.
            iterator._task_info[task] += (batch,)
            iterator._tasks_outstanding -= 1
            task, batch = iterator._get_data()
        if isinstance(batch, torch._utils.ExceptionWrapper):
            batch.reraise()  # type: ignore[no-untyped-call]
        return batch
