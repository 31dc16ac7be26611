"""Divides a training set among the workers, and iterates over one worker's partition in batches.

Both are deterministic, so workers get disjoint partitions without communication, and a run can be reproduced. The
streams of NumPy's `Generator` may change between releases. If workers use different releases, their partitions may
overlap, which does little harm.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from loscar_core.errors import ConfigError
from loscar_core.units import ceil_div
from loscar_lab.tasks.base import ArrayDataset, Batch

# Larger values overflow the sampler, and the proportions are practically equal already.
_MAX_ALPHA = 1e12
# Separates the random streams that come from one seed.
_STREAM_PARTITION, _STREAM_ORDER, _STREAM_AUGMENT = range(3)


def partition(
    labels: NDArray[np.generic], spec: str, num_partitions: int | None, slot: int, seed: int
) -> NDArray[np.int64]:
    """Return the indices of one worker's samples, as ascending int64.

    Args:
        labels: One label per sample, shape (n,).
        spec: "iid" (random), "dirichlet:ALPHA" (skewed class proportions) or "by-label" (sorted by label).
        num_partitions: Number of partitions, or None to give every worker all samples.
        slot: The worker's index in the run, which selects the partition.
        seed: A nonnegative seed that is the same on all workers.

    Raises:
        ConfigError: If `spec` is invalid, `slot` is out of range, or there are fewer samples than partitions.
    """
    _parse_alpha(spec)  # Reject an invalid `spec` even if it is not used.
    if num_partitions is None:
        return np.arange(len(labels), dtype=np.int64)
    if not 0 <= slot < num_partitions:
        raise ConfigError(f"partition: there is no slot {slot} of {num_partitions} workers; slots count from 0")
    if len(labels) < num_partitions:
        raise ConfigError(f"partition: {len(labels)} samples cannot be shared by {num_partitions} workers")
    return split_indices(labels, spec, num_partitions, seed)[slot]


def split_indices(labels: NDArray[np.generic], spec: str, num_partitions: int, seed: int) -> list[NDArray[np.int64]]:
    """Split the sample indices into partitions, each an ascending int64 array.

    The partitions are nonempty, disjoint and cover all samples. If there are more partitions than samples, each gets
    one sample and samples are repeated.

    Args:
        labels: One label per sample, shape (n,), of any sortable dtype.
        spec: How to divide the samples. "iid" divides them at random, and "by-label" cuts them into contiguous ranges
            after sorting by label; in both cases sizes differ by at most one. "dirichlet:ALPHA" divides each class in
            proportions from a symmetric Dirichlet distribution, where a smaller ALPHA > 0 gives more skew.
        seed: A nonnegative seed that is the same on all workers.

    Raises:
        ConfigError: If `spec` is invalid.
    """
    alpha = _parse_alpha(spec)
    num_distinct = min(num_partitions, len(labels))
    rng = np.random.default_rng([_STREAM_PARTITION, seed])
    if alpha is not None:
        partitions = _dirichlet(labels, alpha, num_distinct, rng)
    else:
        order = rng.permutation(len(labels)) if spec == "iid" else np.argsort(labels, kind="stable")
        partitions = np.array_split(order.astype(np.int64, copy=False), num_distinct)
    partitions = [np.sort(indices) for indices in partitions]
    return [partitions[slot % num_distinct] for slot in range(num_partitions)]


def _parse_alpha(spec: str) -> float | None:
    """Validate `spec`, and return ALPHA for "dirichlet:ALPHA" or None for the other kinds."""
    if spec in ("iid", "by-label"):
        return None
    kind, _, text = spec.partition(":")
    try:
        alpha = float(text) if kind == "dirichlet" else math.nan
    except ValueError:
        alpha = math.nan
    if not 0 < alpha < math.inf:
        raise ConfigError(f"partition must be iid, by-label or dirichlet:ALPHA (finite, above 0), got {spec!r}")
    return alpha


def _dirichlet(
    labels: NDArray[np.generic], alpha: float, num_partitions: int, rng: np.random.Generator
) -> list[NDArray[np.int64]]:
    """Divide each class in Dirichlet-distributed proportions. An empty partition takes a sample from the largest."""
    chunks: list[list[NDArray[np.int64]]] = [[] for _ in range(num_partitions)]
    for label in np.unique(labels):
        members = rng.permutation(np.flatnonzero(labels == label).astype(np.int64))
        proportions = rng.dirichlet(np.full(num_partitions, min(alpha, _MAX_ALPHA)))
        if not np.isclose(proportions.sum(), 1.0):
            # A tiny alpha underflows to zeros or NaN. In the limit one worker gets the entire class.
            proportions = np.eye(num_partitions)[rng.integers(num_partitions)]
        cuts = np.rint(np.cumsum(proportions)[:-1] * len(members)).astype(np.int64)
        for worker, chunk in enumerate(np.split(members, cuts)):
            chunks[worker].append(chunk)
    partitions = [np.concatenate(worker_chunks) for worker_chunks in chunks]
    for worker in range(num_partitions):
        if len(partitions[worker]) == 0:
            largest = max(range(num_partitions), key=lambda w: len(partitions[w]))
            partitions[worker], partitions[largest] = partitions[largest][-1:], partitions[largest][:-1]
    return partitions


class BatchIterator(Iterator[Batch]):
    """An endless iterator over (inputs, targets) batches of one worker's partition, on the CPU.

    Each epoch visits every sample once, in a new random order, and its last batch may be smaller. Order and
    augmentation depend only on (seed, slot, incarnation, epoch, position).

    Args:
        indices: The partition: a nonempty int64 array of sample indices.
        incarnation: A number that gives a worker a different order than an earlier worker with the same index.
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
        self._identity = seed, slot, incarnation
        self._generator = torch.Generator() if dataset.has_random_transform else None
        self._start_epoch(0)

    def _start_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._position = 0
        key = [*self._identity, epoch]
        order = np.random.default_rng([_STREAM_ORDER, *key]).permutation(self._indices)
        # Convert once per epoch, because a small model's step takes only 100 microseconds.
        self._order: Tensor = torch.from_numpy(order)
        self._augment_seed = int(np.random.SeedSequence([_STREAM_AUGMENT, *key]).generate_state(1)[0])

    def seek(self, number: int) -> None:
        """Make the batch with this number, counted from 0 over all epochs, the next one."""
        epoch, index = divmod(number, ceil_div(len(self._indices), self.batch_size))
        if epoch != self._epoch:
            self._start_epoch(epoch)
        self._position = index * self.batch_size

    def __next__(self) -> Batch:
        if self._position >= len(self._order):
            self._start_epoch(self._epoch + 1)
        start = self._position
        self._position += self.batch_size
        indices = self._order[start : self._position]
        if self._generator is not None:
            # torch's generator uses only 32 bits of its seed.
            self._generator.manual_seed((self._augment_seed + start) & 0xFFFFFFFF)
        return self.dataset.take(indices, self._generator)
