"""Finds the values with the largest magnitudes in linear time."""

from __future__ import annotations

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError, MalformedMessageError, NonFiniteError

_MAGNITUDE_MASK: Final = np.uint32(0x7FFFFFFF)
_INFINITY_BITS: Final = 0x7F800000
# For arrays of at least this size, `top_k` first discards the values that a sample shows to be too small.
_MIN_SIZE_FOR_SAMPLING: Final = 1 << 16
_SAMPLE_STRIDE: Final = 61
# Number of values processed per pass, which bounds the size of temporary arrays.
_BLOCK_SIZE: Final = 1 << 20


def top_k(values: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """Return the positions of the `count` largest magnitudes in `values`, as an ascending int64 array.

    Ties are broken in favor of lower positions, so the result is deterministic.

    Raises:
        ConfigError: If `count` is not in [1, len(values)].
        MalformedMessageError: If `values` is not a 1-D float32 array.
        NonFiniteError: If a value is NaN or infinite.
    """
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")
    if not 1 <= count <= values.size:
        raise ConfigError(f"top-k count {count} is not in [1, {values.size}]")
    # Without the sign bit, floats sort like their bit patterns, with infinity and NaN above all others.
    magnitudes = np.ascontiguousarray(values).view(np.uint32) & _MAGNITUDE_MASK
    if int(magnitudes.max()) >= _INFINITY_BITS:
        raise NonFiniteError("NaN or infinity among the values of a top-k selection")
    candidates = _large_candidates(magnitudes, count)
    if candidates is not None:
        magnitudes = magnitudes[candidates]
    threshold = _nth_largest(magnitudes, count)
    above = np.flatnonzero(magnitudes > threshold)
    chosen = np.concatenate([above, _first_equal(magnitudes, threshold, count - above.size)])
    chosen.sort(kind="stable")  # The stable sort merges the two sorted runs in linear time.
    chosen = chosen if candidates is None else candidates[chosen]
    return chosen.astype(np.int64, copy=False)


def _large_candidates(magnitudes: NDArray[np.uint32], count: int) -> NDArray[np.int64] | None:
    """Return sorted positions that include the `count` largest magnitudes, or None if prefiltering does not help.

    The threshold is estimated from a sample, with a margin of four standard deviations. If fewer than `count` values
    pass it, the result is None, so a bad sample costs time but never changes the selection.
    """
    if magnitudes.size < _MIN_SIZE_FOR_SAMPLING or count > magnitudes.size // 8:
        return None
    sample = magnitudes[::_SAMPLE_STRIDE]
    expected_rank = count * sample.size // magnitudes.size
    safe_rank = expected_rank + 4 * math.isqrt(expected_rank) + 16
    if safe_rank >= sample.size:
        return None
    floor = _nth_largest(sample, safe_rank)
    if not floor:
        return None  # Most values are 0, so no value would be discarded.
    candidates = np.flatnonzero(magnitudes >= floor)
    return candidates.astype(np.int64, copy=False) if candidates.size >= count else None


def _first_equal(magnitudes: NDArray[np.uint32], value: np.uint32, count: int) -> NDArray[np.int64]:
    """Return the first `count` positions at which `magnitudes` equals `value`. There must be at least that many."""
    position_blocks: list[NDArray[np.int64]] = []
    start = 0
    while count > 0:
        positions = np.flatnonzero(magnitudes[start : start + _BLOCK_SIZE] == value)[:count]
        position_blocks.append(positions + start)
        count -= positions.size
        start += _BLOCK_SIZE
    return np.concatenate(position_blocks)


def _nth_largest(magnitudes: NDArray[np.uint32], count: int) -> np.uint32:
    """Return the `count`-th largest value, by a radix selection on the upper and then the lower 16 bits.

    This takes linear time for any input, whereas `np.partition` is orders of magnitude slower if most values are equal.
    """
    upper, rank = _nth_largest_in_histogram(_histogram(magnitudes, 16), count)
    bucket = magnitudes[magnitudes >> np.uint32(16) == upper]
    bucket &= np.uint32(0xFFFF)
    lower, _ = _nth_largest_in_histogram(_histogram(bucket, 0), rank)
    threshold: np.uint32 = np.uint32(upper << 16 | lower)
    return threshold


def _histogram(values: NDArray[np.uint32], shift: int) -> NDArray[np.int64]:
    """Return how often each 16-bit number occurs in `values >> shift`."""
    counts = np.zeros(1 << 16, np.int64)
    for start in range(0, values.size, _BLOCK_SIZE):
        block = values[start : start + _BLOCK_SIZE] >> np.uint32(shift)
        counts += np.bincount(block, minlength=1 << 16)
    return counts


def _nth_largest_in_histogram(counts: NDArray[np.int64], count: int) -> tuple[int, int]:
    """Return the `count`-th largest number in a histogram, and its 1-based rank among the numbers equal to it."""
    from_top = np.cumsum(counts[::-1])
    index = int(np.searchsorted(from_top, count))
    return counts.size - 1 - index, count - int(from_top[index] - counts[counts.size - 1 - index])
