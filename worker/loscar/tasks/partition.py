"""Divides the training set among the workers, and makes batches of a worker's share.

`partition` gives each worker its share of the training set; `Batches` iterates over a share endlessly. Both depend only
on their arguments, so workers get disjoint shares without communication, and a run can be repeated. They use NumPy's
`Generator`, whose streams may change between NumPy releases: with different releases in one run, shares may overlap,
which does little harm.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from loscar.tasks.base import ArrayDataset, Batch
from loscar_core.errors import ConfigError

# Practically equal proportions; the sampler overflows above it.
_LARGEST_ALPHA = 1e12
# Separates the random streams that come from one seed.
_STREAM_PARTITION, _STREAM_ORDER, _STREAM_AUGMENT = range(3)


def partition(
    labels: NDArray[np.generic], spec: str, num_partitions: int | None, slot: int, seed: int
) -> NDArray[np.int64]:
    """The samples of worker `slot` of `workers`: ascending int64 indices; see `shares`.

    Args:
        num_partitions: None gives every worker all samples.

    Raises ConfigError for values out of range.
    """
    _parse(spec)
    if slot < 0 or (num_partitions is not None and slot >= num_partitions):
        of = "" if num_partitions is None else f" of {num_partitions} workers"
        raise ConfigError(f"partition: there is no slot {slot}{of}; slots count from 0")
    if num_partitions is None:
        return np.arange(len(labels), dtype=np.int64)
    if len(labels) < num_partitions:
        raise ConfigError(f"partition: {len(labels)} samples cannot be shared by {num_partitions} workers")
    return split_indices(labels, spec, num_partitions, seed)[slot]


def split_indices(labels: NDArray[np.generic], spec: str, num_partitions: int, seed: int) -> list[NDArray[np.int64]]:
    """The samples of each worker: ascending int64 indices.

    The shares are disjoint, cover all samples, and none is empty. If there are more workers than samples, each gets one
    sample, and several get the same.

    Args:
        labels: (n,), one per sample, of any dtype with an order.
        spec: how the samples are divided.
            "iid": at random; sizes differ by at most one.
            "dirichlet:ALPHA": each class in random proportions from a symmetric Dirichlet distribution; the smaller
            ALPHA > 0, the more unequal in classes and in sizes. An empty share takes one sample from the largest.
            "by-label": sorted by label and cut into contiguous pieces; sizes differ by at most one.
        seed: at least 0, the same for all workers of a run.

    Raises ConfigError for an unknown `spec`.
    """
    alpha, parts = _parse(spec), min(num_partitions, len(labels))
    rng = np.random.default_rng([_STREAM_PARTITION, seed])
    if alpha is not None:
        found = _dirichlet(labels, alpha, parts, rng)
    else:
        order = rng.permutation(len(labels)) if spec == "iid" else np.argsort(labels, kind="stable")
        found = np.array_split(order.astype(np.int64, copy=False), parts)
    found = [np.sort(share) for share in found]
    return [found[slot % parts] for slot in range(num_partitions)]


def _parse(spec: str) -> float | None:
    """ALPHA of a Dirichlet specification; None for the others."""
    if spec in ("iid", "by-label"):
        return None
    kind, _, text = spec.partition(":")
    try:
        alpha = float(text) if kind == "dirichlet" else math.nan
    except ValueError:
        alpha = math.nan
    if not (math.isfinite(alpha) and alpha > 0):
        raise ConfigError(f"partition {spec!r} is not one of iid, by-label, dirichlet:ALPHA with a finite ALPHA > 0")
    return alpha


def _dirichlet(
    labels: NDArray[np.generic], alpha: float, workers: int, rng: np.random.Generator
) -> list[NDArray[np.int64]]:
    pieces: list[list[NDArray[np.int64]]] = [[] for _ in range(workers)]
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label).astype(np.int64))
        proportions = rng.dirichlet(np.full(workers, min(alpha, _LARGEST_ALPHA)))
        if not np.isclose(proportions.sum(), 1.0):
            # A tiny alpha underflows to zeros or NaN. In the limit one worker gets the whole class.
            proportions = np.eye(workers)[rng.integers(workers)]
        cuts = np.rint(np.cumsum(proportions)[:-1] * len(members)).astype(np.int64)
        for worker, piece in enumerate(np.split(members, cuts)):
            pieces[worker].append(piece)
    shares = [np.concatenate(found) for found in pieces]
    for worker in range(workers):
        if len(shares[worker]) == 0:
            largest = max(range(workers), key=lambda w: len(shares[w]))
            shares[worker], shares[largest] = shares[largest][-1:], shares[largest][:-1]
    return shares


class BatchIterator(Iterator[Batch]):
    """An endless iterator over one worker's batches; `next(batches)` gives (inputs, targets) on the CPU.

    Each pass over the data visits every sample of the share once, in a new random order; its last batch may be smaller.

    Order and augmentation depend only on (seed, slot, incarnation, epoch, position), so these numbers are the whole
    state: a restored iterator continues with the same batches.

    Args:
        indices: int64, the share; at least one sample.
        incarnation: gives a worker that takes over a slot later another order than its predecessor's.
    """

    def __init__(
        self,
        dataset: ArrayDataset,
        indices: NDArray[np.int64],
        batch_size: int,
        *,
        seed: int,
        slot: int = 0,
        incarnation: int = 0,
    ) -> None:
        self.dataset = dataset
        self.batch_size = batch_size
        self._indices = indices
        self._identity = {"seed": seed, "slot": slot, "incarnation": incarnation, "samples": len(indices)}
        self._generator = torch.Generator() if dataset.has_random_transform else None
        self._start_epoch(0, 0)

    def _start_epoch(self, epoch: int, position: int) -> None:
        self._epoch, self._position = epoch, position
        key = [*list(self._identity.values())[:3], epoch]
        order = np.random.default_rng([_STREAM_ORDER, *key]).permutation(self._indices)
        # One tensor for the epoch, of which each step takes a slice: a step of a small model lasts 100 microseconds.
        self._order: Tensor = torch.from_numpy(order)
        self._augment_seed = int(np.random.SeedSequence([_STREAM_AUGMENT, *key]).generate_state(1)[0])

    @property
    def full_batch_indices(self) -> Tensor | None:
        """The share, if each pass over it is a single batch."""
        return torch.from_numpy(self._indices) if len(self._indices) <= self.batch_size else None

    @property
    def batch_size_key(self) -> tuple[int, int, int]:
        """Iterators with the same one give batches of the same sizes from here on."""
        return len(self._indices), self.batch_size, self._position

    def __next__(self) -> Batch:
        indices = self.next_indices()
        if self._generator is not None:
            # torch's generator uses only 32 bits of its seed.
            self._generator.manual_seed((self._augment_seed + self._position - self.batch_size) & 0xFFFFFFFF)
        return self.dataset.take(indices, self._generator)

    def next_indices(self) -> Tensor:
        """Go on by one batch; returns its samples' indices, int64."""
        if self._position >= len(self._order):
            self._start_epoch(self._epoch + 1, 0)
        start = self._position
        self._position = start + self.batch_size
        return self._order[start : self._position]

    def state_dict(self) -> dict[str, int]:
        """The state to resume from, as integers: the iterator's identity and its position."""
        return {**self._identity, "epoch": self._epoch, "position": self._position}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Continue from a saved state. Raises ConfigError if it is another worker's."""
        if not state.items() >= self._identity.items():
            raise ConfigError(f"the state of the batches {dict(state)} is not of {self._identity}")
        self._start_epoch(state["epoch"], state["position"])
