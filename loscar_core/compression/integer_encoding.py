"""Represents integers exactly as float32 values, so that integer buffers are sent and averaged like other buffers.

A wide integer is split into 16-bit digits, least significant first; only the last digit is signed. The integer is the
sum of digit i times 2^(16 i). Because this is linear, averaging the digits averages the integers.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

FLOATS_PER_INTEGER_DTYPE = {
    "int64": 4,
    "uint64": 4,
    "int32": 2,
    "uint32": 2,
    "int16": 1,
    "uint16": 1,
    "int8": 1,
    "uint8": 1,
}
"""Number of digits of each integer dtype. Any other dtype takes one float32 value."""

DIGIT_BASE = 1 << 16


def split_integers_into_floats(numbers: Any, num_digits: int) -> list[Any]:
    """Split a NumPy array or a tensor of signed integers into `num_digits` arrays of 16-bit digits, lowest first."""
    return [
        *((numbers >> 16 * index) & (DIGIT_BASE - 1) for index in range(num_digits - 1)),
        numbers >> 16 * (num_digits - 1),
    ]


def join_floats_into_integers(values: NDArray[np.float32], num_digits: int) -> NDArray[np.int64]:
    """Reassemble int64 numbers from groups of `num_digits` 16-bit digits. Averaged digits give a rounded mean."""
    digits = values.reshape(-1, num_digits).astype(np.float64)
    numbers, fraction = np.zeros(len(digits), np.int64), np.zeros(len(digits))
    for index in reversed(range(num_digits)):
        digit = digits[:, index] + fraction * DIGIT_BASE
        integer_part = np.floor(digit) if index else np.rint(digit)
        numbers += integer_part.astype(np.int64) << (16 * index)
        fraction = digit - integer_part
    return numbers
