"""Adaptive aggregation: combines the workers' updates of one bucket into the update of the global model.

In the plain mean, a slow worker dilutes the progress of a fast one. Let sᵢ be the speed of worker i relative to the
fastest worker, and δᵢ its update. For each block of 512 values the server computes

    L = max(Σ sᵢ³ ‖δᵢ‖ / Σ sᵢ⁴, Σ ‖δᵢ‖ / n)        the length of the fastest workers' updates
    Δ = L Σ √sᵢ δᵢ / Σ √sᵢ ‖δᵢ‖

The first term of L is a mean of ‖δᵢ‖ / sᵢ, the length that each update would have at full speed, with weights sᵢ⁴.
With equal speeds, the rule is the plain mean. The denominators of L also count workers whose updates will
arrive later, so that their work is not applied twice. The second term of L is the mean length over the n working
members. It bounds the harm of a false step count.

A row that only some workers have trained (rare_rows.py) gets the mean of their updates instead. The caller then
applies the outer step (outer_step.py).

Workers that take turns (trials.py) have seen each other's progress, so their updates are added. Two that send a
block in the same round may have made the same correction, so the sum is shortened to at most the length √(Σ ‖δᵢ‖²).
That hardly changes independent updates, whereas two equal ones count √2 times, so that their oscillation dies out.

The exponents were chosen by measurement (benchmarks/learning/ablation.py). Decoupled DiLoCo (arXiv 2604.21428) has a
related rule for whole tensors. The server and the tests share this module, so both compute the same bits.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from loscar_core.compression.dtypes import block_norms, scale_blocks
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.server.aggregation.outer_step import OuterStep, safe_ratio

DIRECTION_EXPONENT, UPDATE_NORM_EXPONENT = 0.5, 4
"""The exponents of a worker's speed in its weights for the direction and for the length of the aggregate."""


@dataclass(frozen=True, slots=True)
class BucketWeights:
    """Weights of the workers' updates for one bucket.

    The tuples have one entry per update, in slot order.

    Attributes:
        scales: Factor by which each update is multiplied first. It is 0 for an update that is
            discarded, below 1 after a long absence, and otherwise 1.
        total_weight: Sum of the fourth powers of the speeds, including workers that did not contribute to this
            bucket; the number of workers for the plain mean.
        speeds: Each worker's speed relative to the fastest, in [0, 1], or None for the plain mean.
        min_weight: Factor that turns the sum of the updates' norms into a lower bound of the target norm: 1/n for n
            workers, or 0 for the stale update of a straggler.
        outer_step: The outer step that follows the weighted mean, or None.
        deferred_slots: The contributions that the bucket leaves out for now. They have no entry in the other tuples.
        rare_rows: For each update, the rare rows that it has trained, as half-open ranges of positions: start, stop,
            start and so on. Empty if the bucket has no rare rows.
        num_stragglers: Number of workers whose updates come from the residual, and need room in a top-k aggregate.
        counts_unchanged_buffers: Whether a buffer's old value enters its mean for each worker that has not changed it.
        constrained: The coordinates that the loops keep editing, as ranges: start, stop, start and so on. They get no
            outer step.
        constraining_slot: The worker whose update replaces the aggregate at these coordinates, or None.
        is_sum: Whether the updates are added, whatever the workers' speeds are.
    """

    scales: tuple[float, ...]
    total_weight: float
    speeds: tuple[float, ...] | None = None
    min_weight: float = 0.0
    outer_step: OuterStep | None = None
    deferred_slots: tuple[int, ...] = ()
    rare_rows: tuple[tuple[int, ...], ...] = ()
    num_stragglers: int = 0
    counts_unchanged_buffers: bool = True
    constrained: tuple[int, ...] = ()
    constraining_slot: int | None = None
    is_sum: bool = False

    @property
    def buffer_weights(self) -> tuple[float, ...]:
        """Weight of each contribution in the mean of the buffers."""
        if self.speeds is None:
            return self.scales
        return tuple(speed * scale for speed, scale in zip(self.speeds, self.scales, strict=True))


def aggregate(
    weights: BucketWeights,
    updates: Iterable[EncodedVector],
    size: int,
    update_norms: Iterable[Floats],
    out: Floats | None = None,
) -> Floats:
    """Combine the workers' updates for one bucket by a speed-weighted, rescaled or a plain mean.

    Args:
        updates: One vector of `size` values per entry of `weights.scales`. `weights.rare_rows` iterates them twice.
        update_norms: `block_norms` of each update, float32 with one value for each block.
        out: Contiguous float32 array of shape (size,) that receives the result, or None to allocate one.

    Returns:
        The update of the global model, a float32 array of shape (size,).

    Example:
        >>> weights = BucketWeights(scales=(1.0, 1.0), total_weight=2)
        >>> updates = map(EncodedVector.from_float32, np.float32([[2, 0], [0, 4]]))
        >>> aggregate(weights, updates, size=2, update_norms=np.float32([[2], [4]])).tolist()
        [1.0, 2.0]
    """
    total = np.empty(size, np.float32) if out is None else out
    total.fill(0)
    if weights.is_sum:
        return _add_updates(total, weights.scales, updates, update_norms)
    if weights.speeds is None:
        for scale, update in zip(weights.scales, updates, strict=True):
            if scale:
                update.add_to(total, scale)
        total /= np.float32(weights.total_weight)
        return total

    lengths, direction_weights, length_weights = [], [], []
    for speed, scale, update, norms in zip(weights.speeds, weights.scales, updates, update_norms, strict=True):
        if speed * scale > 0 and np.count_nonzero(norms):
            update.add_to(total, scale * speed**DIRECTION_EXPONENT)
            lengths.append(norms.astype(np.float64) * scale)
            direction_weights.append([speed**DIRECTION_EXPONENT])
            length_weights.append([speed ** (UPDATE_NORM_EXPONENT - 1) / weights.total_weight])
    if not lengths:
        return total

    stacked = np.stack(lengths)
    weighted = stacked * direction_weights
    summed_length = weighted.sum(axis=0)
    target_length = np.maximum((stacked * length_weights).sum(axis=0), stacked.sum(axis=0) * weights.min_weight)
    scale_blocks(total, safe_ratio(target_length, summed_length, fill=1.0))
    if weights.rare_rows:
        _average_rare_rows(total, weights, updates)
    return total


def _add_updates(
    total: Floats, scales: Iterable[float], updates: Iterable[EncodedVector], update_norms: Iterable[Floats]
) -> Floats:
    """Add the updates to `total`, which is zero, and shorten the blocks in which they repeat each other."""
    squares = []
    for scale, update, norms in zip(scales, updates, update_norms, strict=True):
        if scale and np.count_nonzero(norms):
            update.add_to(total, scale)
            squares.append(np.square(scale * norms, dtype=np.float64))
    if len(squares) > 1:
        limits = np.sqrt(np.sum(squares, axis=0))
        scale_blocks(total, safe_ratio(limits, block_norms(total)).clip(max=1))
    return total


def _average_rare_rows(total: Floats, weights: BucketWeights, updates: Iterable[EncodedVector]) -> None:
    """Replace each rare row of `total` by the weighted mean of the updates that have trained it."""
    sums, weight_sums = np.zeros((2, total.size), np.float32)
    for ranges, weight, update in zip(weights.rare_rows, weights.buffer_weights, updates, strict=True):
        if ranges:
            lengths = np.diff([0, *ranges, total.size])
            row_weights = np.repeat(np.resize(np.array([0, weight], np.float32), lengths.size), lengths)
            sums += row_weights * update.decode()
            weight_sums += row_weights
    np.divide(sums, weight_sums, out=total, where=weight_sums > 0)
