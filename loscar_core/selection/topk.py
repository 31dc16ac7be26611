"""The largest of some values, in linear time."""

from __future__ import annotations

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError, MalformedMessageError, NonFiniteError

_MAGNITUDE_MASK: Final = np.uint32(0x7FFFFFFF)
_INFINITY_BITS: Final = 0x7F800000
# From this size on, if few values are chosen, top_k first discards what a sample shows to be too small.
_SAMPLED_FROM: Final = 1 << 16
_SAMPLE_STRIDE: Final = 61
# Values that are counted per pass.
_COUNTED_AT_A_TIME: Final = 1 << 20


def top_k(values: NDArray[np.float32], count: int) -> NDArray[np.int64]:
    """The positions of the `count` largest magnitudes among `values`, sorted ascending, as int64.

    `values`: 1-D float32. Equal magnitudes at the boundary are taken from the lowest position up, so the
    result is a function of the values alone. Zeros of either sign are equal.

    Raises ConfigError for a count outside [1, len(values)], MalformedMessageError unless `values` is 1-D float32,
    and NonFiniteError for NaN or infinity.
    """
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")
    if not 1 <= count <= values.size:
        raise ConfigError(f"top-k count {count} is not in [1, {values.size}]")
    # Without the sign, the bits of floats order as integers do, NaN and infinity above all others.
    magnitudes = np.ascontiguousarray(values).view(np.uint32) & _MAGNITUDE_MASK
    if int(magnitudes.max()) >= _INFINITY_BITS:
        raise NonFiniteError("NaN or infinity among the values of a top-k selection")
    candidates = _large_candidates(magnitudes, count)
    if candidates is not None:
        magnitudes = magnitudes[candidates]
    threshold = _nth_largest(magnitudes, count)
    above = np.flatnonzero(magnitudes > threshold)
    chosen = np.concatenate([above, _first_equal(magnitudes, threshold, count - above.size)])
    chosen.sort(kind="stable")  # merges runs that are sorted already
    chosen = chosen if candidates is None else candidates[chosen]
    return chosen.astype(np.int64, copy=False)


def _large_candidates(magnitudes: NDArray[np.uint32], count: int) -> NDArray[np.int64] | None:
    """Sorted positions that certainly contain the `count` largest; None if looking for them would not pay.

    All values above some threshold contain the largest as soon as there are `count` of them. So a bad sample costs
    time but does not change the result. The threshold is four standard deviations on the safe side.
    """
    if magnitudes.size < _SAMPLED_FROM or count > magnitudes.size // 8:
        return None
    sample = magnitudes[::_SAMPLE_STRIDE]
    share = count * sample.size // magnitudes.size
    kept = share + 4 * math.isqrt(share) + 16
    if kept >= sample.size:
        return None
    floor = _nth_largest(sample, kept)
    if not floor:
        return None  # most values are 0: nothing would be discarded
    candidates = np.flatnonzero(magnitudes >= floor)
    return candidates.astype(np.int64, copy=False) if candidates.size >= count else None


def _first_equal(magnitudes: NDArray[np.uint32], value: np.uint32, count: int) -> NDArray[np.int64]:
    """The lowest `count` positions that have this value, sorted; there must be as many."""
    found: list[NDArray[np.int64]] = []
    start = 0
    while count > 0:
        here = np.flatnonzero(magnitudes[start : start + _COUNTED_AT_A_TIME] == value)[:count]
        found.append(here + start)
        count -= here.size
        start += _COUNTED_AT_A_TIME
    return np.concatenate(found)


def _nth_largest(magnitudes: NDArray[np.uint32], count: int) -> np.uint32:
    """The `count`-th largest value, below 2^31.

    Counts the upper and then the lower 16 bits, which takes linear time for all values. np.partition is slower by
    orders of magnitude if most values are equal.
    """
    upper, left = _nth_of_counts(_counts(magnitudes, 16), count)
    bucket = magnitudes[magnitudes >> np.uint32(16) == upper]
    bucket &= np.uint32(0xFFFF)
    lower, _ = _nth_of_counts(_counts(bucket, 0), left)
    return np.uint32(upper << 16 | lower)


def _counts(values: NDArray[np.uint32], shift: int) -> NDArray[np.int64]:
    """How often each of the 2^16 numbers occurs among the shifted values."""
    counts = np.zeros(1 << 16, np.int64)
    for start in range(0, values.size, _COUNTED_AT_A_TIME):
        piece = values[start : start + _COUNTED_AT_A_TIME] >> np.uint32(shift)
        counts += np.bincount(piece, minlength=1 << 16)
    return counts


def _nth_of_counts(counts: NDArray[np.int64], count: int) -> tuple[int, int]:
    """The number that is the `count`-th largest, and its rank among the equal ones, from 1."""
    from_top = np.cumsum(counts[::-1])
    at = int(np.searchsorted(from_top, count))
    return counts.size - 1 - at, count - int(from_top[at] - counts[counts.size - 1 - at])
