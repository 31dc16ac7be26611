"""The constants that the NumPy and the compiled implementation of int4 and int2 share.

Numba copies them into its cached machine code, and notices changes only in `kernels.py`. After changing a value, delete
the `.nbi` files in `__pycache__`.
"""

from __future__ import annotations

import functools
import hashlib
from typing import Final

import numpy as np

# The format, which proto/SPEC.md specifies.

INT4_GROUP_SIZE: Final = 128
"""Number of values that share a scale in int4."""
GROUP_SIZE: Final = 256
"""Number of values that share a scale in int2, and that are rotated together."""
ROTATED: Final = 0x8000
"""The bit of a group's header that marks a rotated group, unless the group is sparse."""
SPARSE: Final = 0x0001
"""The bit of a group's header that selects levels which include 0."""
SCALE_BITS: Final = 0x7FFE
"""The bits of such a header that hold the scale."""
SIGNS: Final = 1 - 2 * np.unpackbits(
    np.frombuffer(hashlib.sha256(b"loscar").digest(), np.uint8), bitorder="little"
).astype(np.int16)
"""The pseudorandom signs of the rotation, which keep regular patterns from turning into a few large values."""
HADAMARD_16: Final = functools.reduce(np.kron, [np.array([[1, 1], [1, -1]], np.float32)] * 4)
"""Sylvester's Hadamard matrix of order 16. The rotation uses its Kronecker product with itself."""
HADAMARD_NORM: Final = 16
"""Norm of a row of the Hadamard matrix."""
MAX_SCALE: Final = 2.0**122
"""Largest scale in int2, which keeps the largest rotated value, 48 times the scale, finite."""

# The choices of this encoder.

MIN_PEAK: Final = np.float32(2.0**-120)
"""Smallest max|x| of a group for which `PEAK_INTEGER` / max|x| is finite."""
PEAK_INTEGER: Final = 127
"""The integer to which max|x| is scaled in int2. The sum of a group then fits in 16 bits."""
MIN_KEPT_FRACTION: Final = 0.86
"""Fraction of a group's sum of squares that the codes must keep, or else the rotation is tried.

Two bits keep 0.88 of normally distributed values, so a rotation cannot gain much above this.
"""
