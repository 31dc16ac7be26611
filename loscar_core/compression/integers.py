"""Whole numbers as float32 values, exactly, so that they travel and are averaged as other values are.

A wide number becomes several digits of 16 bits, the lowest first; the highest one has the sign. The value is their sum,
each times its power of 2^16, also for digits that are means.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

DIGITS_PER_DTYPE = {"int64": 4, "uint64": 4, "int32": 2, "uint32": 2, "int16": 1, "uint16": 1, "int8": 1, "uint8": 1}
"""Digits of each type; any other type takes one value."""

DIGIT_BASE = 1 << 16


def split_digits(numbers: Any, num_digits: int) -> list[Any]:
    """The digits of signed numbers, as arrays like the given one (of NumPy or torch)."""
    return [
        *((numbers >> 16 * at) & (DIGIT_BASE - 1) for at in range(num_digits - 1)),
        numbers >> 16 * (num_digits - 1),
    ]


def join_digits(values: NDArray[np.float32], num_digits: int) -> NDArray[np.int64]:
    """The numbers whose digits these are, each number's side by side; rounded where the digits are means."""
    digits = values.reshape(-1, num_digits).astype(np.float64)
    numbers, rest = np.zeros(len(digits), np.int64), np.zeros(len(digits))
    for at in reversed(range(num_digits)):
        here = digits[:, at] + rest * DIGIT_BASE
        whole = np.floor(here) if at else np.rint(here)
        numbers += whole.astype(np.int64) << (16 * at)
        rest = here - whole
    return numbers
