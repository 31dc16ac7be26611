"""Summarizes a tensor's values in ten bytes, by which two machines can tell other data from other rounding.

A hash of rounded values would change whenever one of them lies near a rounding boundary. A sketch instead consists of
the values' mean, their spread and three random projections, so that similar values have similar sketches. The
sketch of a batch is the concatenation of its tensors' sketches, and is empty if its values are unknown.
"""

from __future__ import annotations

import math
import struct
from functools import cache
from hashlib import shake_128

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError

MAX_SKETCHED_TENSORS = 8
MAX_SKETCHED_VALUES = 1024
NUM_PROJECTIONS = 3

MAX_ROUNDING_DISTANCE = 0.06
"""Distance at which sketches count as different. It corresponds to errors of about 3.5% of the values' spread."""

MIN_RELATIVE_SPREAD, MIN_SPREAD = 0.03, 1e-5
"""Lower bounds of the spread, relative to the mean and absolute. Nearly constant values may vary only by rounding."""

_SKETCH = struct.Struct(f"<{NUM_PROJECTIONS + 2}h")
_UNITS = 512
"""A sketch stores its numbers as multiples of the inverse of this."""


@cache
def _projection_signs() -> NDArray[np.float64]:
    """Return pseudo-random signs of shape (NUM_PROJECTIONS, MAX_SKETCHED_VALUES), whatever the version of NumPy."""
    noise = shake_128(b"loscar").digest(NUM_PROJECTIONS * MAX_SKETCHED_VALUES)
    return np.where(np.frombuffer(noise, np.int8) < 0, -1.0, 1.0).reshape(NUM_PROJECTIONS, -1)


def sketch_values(values: NDArray[np.float32]) -> bytes:
    """Return the sketch of a flat array with at most `MAX_SKETCHED_VALUES` values. NaN and infinity count as 0."""
    # Without this compression, a column of large numbers would hide the changes in all other columns.
    compressed = np.arcsinh(np.where(np.isfinite(values), values, 0)).astype(np.float64)
    count = max(1, values.size)
    mean = float(compressed.sum()) / count
    compressed -= mean
    spread = math.sqrt(compressed @ compressed / count + (MIN_RELATIVE_SPREAD * mean) ** 2 + MIN_SPREAD**2)
    projections = _projection_signs()[:, : values.size] @ compressed / (spread * math.sqrt(count))
    numbers = *projections.tolist(), math.asinh(mean / spread), 2 * math.log(spread)
    return _SKETCH.pack(*(round(number * _UNITS) for number in numbers))


def find_different_tensors(ours: bytes, theirs: bytes, tolerance: float = MAX_ROUNDING_DISTANCE) -> set[int]:
    """Return the positions of the tensors that both batches have, and whose distance exceeds `tolerance`.

    Example:
        >>> values = np.linspace(-1, 1, 100, dtype=np.float32)
        >>> rounded, reversed_ = sketch_values(values * 1.001), sketch_values(values[::-1])
        >>> find_different_tensors(2 * sketch_values(values), rounded + reversed_)
        {1}
    """
    pairs = zip(_SKETCH.iter_unpack(ours), _SKETCH.iter_unpack(theirs), strict=False)
    return {index for index, pair in enumerate(pairs) if math.dist(*pair) > tolerance * _UNITS}


def check_sketches(*sketches: bytes) -> None:
    """Raise MalformedMessageError unless each value has the length of a batch's sketch."""
    for sketch in sketches:
        if len(sketch) % _SKETCH.size or len(sketch) > MAX_SKETCHED_TENSORS * _SKETCH.size:
            raise MalformedMessageError(f"the sketch of a batch cannot have {len(sketch)} bytes")
