"""Conversions for the bfloat16 copies in which a worker of a very large model holds its progress until it is sent.

Unlike the wire dtype bfloat16, they keep NaN and infinity, so that the encoder can report them. After `load_kernels`,
each conversion is a single compiled pass with the same results.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import Floats
from loscar_core.compression.packed import loaded_kernels


def subtract_to_bfloat16(values: Floats, replica: Floats, out: NDArray[np.uint16]) -> None:
    """Store the bits of `values - replica`, rounded to the nearest bfloat16 with ties to even, in `out`.

    Raises:
        ValueError: If the three contiguous 1-D arrays differ in size.
    """
    if not values.size == replica.size == out.size:
        raise ValueError(f"the arrays must have one size, got {values.size}, {replica.size} and {out.size}")
    if kernels := loaded_kernels():
        kernels.subtract_to_bfloat16(values, replica, out)
        return
    with np.errstate(over="ignore", invalid="ignore"):
        differences = values - replica
    bits = differences.view(np.uint32)
    out[:] = np.where(np.isnan(differences), 0x7FC0, (bits + 0x7FFF + (bits >> 16 & 1)) >> 16)


def bfloat16_to_float32(bits: NDArray[np.uint16], out: Floats | None = None) -> Floats:
    """Return the values of a 1-D array of bfloat16 bit patterns in float32.

    They are stored in a new array, or at the start of the contiguous array `out`, which must be large enough.
    """
    out = np.empty(bits.size, np.float32) if out is None else out[: bits.size]
    if (kernels := loaded_kernels()) and out.size == bits.size:
        kernels.widen_bfloat16(np.ascontiguousarray(bits), out.view(np.uint32))
    else:
        np.left_shift(bits, 16, out=out.view(np.uint32), dtype=np.uint32)
    return out
