"""Finds the rows of a bucket that only some workers train, such as their users' embeddings or the rows of an expert.

Averaging such a row with workers whose data never reaches it would discard most of its progress. The update rule
therefore averages it only among the workers that trained it.

A worker has left a row alone if it took steps, but its update of the row is far shorter than another worker's, and is
zero apart from weight decay, quantization noise and rounding. A short update alone proves nothing, because the other
worker may be faster, have a higher learning rate, or have edited its weights.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import NOISE_FRACTION, QUANTIZATION_BLOCK_SIZE, WireDtype
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, tensor_offsets
from loscar_core.selection.selectors import Indexer, Indices, coordinate_span
from loscar_core.server.aggregation.outer_step import row_width, safe_ratio

MAX_UNTRAINED_RATIO = 0.25
"""Largest sum of squares of a row that was left alone, as a fraction of the largest among the workers."""

MAX_UNEXPLAINED_FRACTION = 0.2
"""Fraction of such a row's sum of squares that may be neither weight decay nor noise, since the weights have moved."""


ROUNDING_FRACTIONS = 2.0**-16, 2.0**-24
"""A merge leaves rounding errors below these fractions of the squares of the longest update and of the weights."""

MIN_DECAYING_ROW = 8
"""A row with fewer values can resemble weight decay or noise by chance, so neither is assumed."""


class RowIndex:
    """Finds the rows of the tensors of `layout`, whose first and last tensor may be partial. A vector is one row."""

    def __init__(self, layout: Layout) -> None:
        self._offsets = tensor_offsets(layout.parameters)
        self._origins = [spec.origin() for spec in layout.parameters]

    def starts(self, selected: Indexer) -> Indices:
        """Return the positions in a selection of ascending coordinates at which a row begins. The first is 0."""
        low, high = coordinate_span(selected)
        pieces = []
        for index in range(bisect_right(self._offsets, low) - 1, bisect_right(self._offsets, high - 1)):
            tensor, first, _ = self._origins[index]
            start, stop = max(low, self._offsets[index]), min(high, self._offsets[index + 1])
            width = max(1, row_width(tensor.shape))
            column = (first + start - self._offsets[index]) % width
            pieces.append(np.maximum(start, np.arange(start - column, stop, width)))
        starts: Indices = np.concatenate(pieces)
        return starts - low if isinstance(selected, slice) else np.unique(np.searchsorted(selected, starts))


@dataclass(frozen=True, slots=True)
class Progress:
    """The update of one bucket by a worker that has taken steps.

    Attributes:
        norms: `block_norms` of the update.
        speed: The worker's relative speed.
        noise_norms: Block norms to which the update's quantization noise is proportional.
    """

    update: EncodedVector
    norms: Floats
    speed: float
    noise_norms: Floats


def find_rare_rows(
    workers: Sequence[Progress], starts: Indices, model: Floats, wire_dtype: WireDtype
) -> list[tuple[int, ...]]:
    """Return, for each worker, the rare rows that it has trained, as half-open ranges: start, stop, start and so on.

    A row is rare if half of the workers, or workers with half of the total speed, have left it alone.

    Args:
        workers: At least two updates.
        starts: The positions at which the bucket's rows begin.
        model: The global model's values in the bucket, float32 of shape (bucket size,).
    """
    speeds = np.array([worker.speed for worker in workers])
    if starts.size * QUANTIZATION_BLOCK_SIZE <= model.size:
        # Long rows show in the norms of the blocks, so the updates of a large dense model need not be decoded.
        block_squares = np.square([worker.norms for worker in workers], dtype=np.float64)
        if not _is_much_shorter(block_squares, speeds).any():
            return [()] * len(workers)

    bounds = np.append(starts, model.size)
    sizes = np.diff(bounds)
    updates = (worker.update.decode() for worker in workers)  # Only one is in memory at a time.
    squares = np.stack([_row_products(values, values, starts) for values in updates])
    is_left_alone = _is_much_shorter(squares, speeds)
    if not is_left_alone.any():
        return [()] * len(workers)
    model_squares = _row_products(model, model, starts)
    rounding = np.minimum(ROUNDING_FRACTIONS[0] * squares.max(axis=0), ROUNDING_FRACTIONS[1] * model_squares)
    is_left_alone &= (sizes >= MIN_DECAYING_ROW) | (rounding >= (1 - MAX_UNEXPLAINED_FRACTION) * squares)
    for index in np.flatnonzero((is_left_alone & (squares > rounding)).any(axis=1)).tolist():
        worker = workers[index]
        products = _row_products(worker.update.decode(), model, starts)
        decay = safe_ratio(np.square(np.minimum(products, 0)), model_squares)
        noise = NOISE_FRACTION.get(wire_dtype, 0.0) * _spread_over_rows(worker.noise_norms, bounds)
        explained = rounding + (decay + noise)
        is_left_alone[index] &= explained >= (1 - MAX_UNEXPLAINED_FRACTION) * squares[index]

    idle_speeds = np.einsum("i,ij->j", speeds, is_left_alone)
    is_rare = (2 * is_left_alone.sum(axis=0) >= len(workers)) | (2 * idle_speeds >= speeds.sum())
    edges = np.diff(is_rare & ~is_left_alone, prepend=False, append=False)
    return [tuple(bounds[worker_edges].tolist()) for worker_edges in edges]


def _is_much_shorter(squares: NDArray[np.float64], speeds: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Compare sums of squares of shape (workers, rows) with the largest of each row, relative to the speeds."""
    rates = squares / speeds[:, np.newaxis]
    is_shorter: NDArray[np.bool_] = rates < MAX_UNTRAINED_RATIO * rates.max(axis=0)
    return is_shorter


def _spread_over_rows(norms: Floats, bounds: Indices) -> NDArray[np.float64]:
    """Return the sum of squares of each row, if that of each block were spread evenly over its values."""
    totals = np.append(0, np.cumsum(np.square(norms, dtype=np.float64)))
    squares: NDArray[np.float64] = np.diff(np.interp(bounds / QUANTIZATION_BLOCK_SIZE, np.arange(totals.size), totals))
    return squares


def _row_products(first: Floats, second: Floats, starts: Indices) -> NDArray[np.float64]:
    with np.errstate(over="ignore", invalid="ignore"):
        sums: NDArray[np.float64] = np.add.reduceat(first * second, starts).astype(float)
    return sums
