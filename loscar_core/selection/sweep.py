"""The sweep selection, in which every L consecutive rounds select each coordinate exactly once.

The coordinates are divided into blocks of L adjacent ones, and a round selects one coordinate from each block. The
first offset in a block is a keyed hash of the block's number, and each round advances it by one. The result needs no
sorting.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.selection.permutation import CACHE_BLOCK_SIZE, derive_key, mix32

SWEEP_CODE: Final = 2
"""`Selector.code` of the sweep selection."""

OFFSET_HASH_BITS: Final = 16
"""Width of the hash. With it, 32-bit arithmetic suffices for blocks of up to 2^16 coordinates."""


def sweep_indices(blocks: range, block_size: int, seed: int, round: int) -> NDArray[np.int64]:
    """Return the one coordinate that a round selects in each block of `block_size` adjacent coordinates.

    `blocks` are the numbers of the blocks, and the result is an ascending int64 array. If the model's last block is
    incomplete, its coordinate may lie beyond the end of the model.
    """
    key = derive_key(seed, SWEEP_CODE, 0)
    multiplier, addend = key.multipliers[0], key.addends[0]
    coordinates = np.empty(len(blocks), np.int64)
    size = min(CACHE_BLOCK_SIZE, len(blocks))
    numbers = np.arange(size, dtype=np.uint32)
    starts = np.arange(size, dtype=np.int64) * block_size
    mixed_buffer, shifted_buffer = np.empty(size, np.uint32), np.empty(size, np.uint32)
    offset_dtype = np.uint32 if block_size <= 1 << OFFSET_HASH_BITS else np.uint64
    offsets_buffer, wrapped_buffer = np.empty(size, offset_dtype), np.empty(size, offset_dtype)
    for begin in range(0, len(blocks), CACHE_BLOCK_SIZE):
        chunk = coordinates[begin : begin + CACHE_BLOCK_SIZE]
        mixed, shifted = mixed_buffer[: chunk.size], shifted_buffer[: chunk.size]
        offsets, wrapped = offsets_buffer[: chunk.size], wrapped_buffer[: chunk.size]
        first = blocks[begin]
        # The hash of first + i is that of i with a larger addend. It has 32-bit arithmetic, so it repeats after 2^32.
        shift = (addend + first * multiplier) % (1 << 32)
        mix32(numbers[: chunk.size], multiplier, shift, 32 - OFFSET_HASH_BITS, mixed, shifted)
        np.multiply(mixed, offset_dtype(block_size), out=offsets)
        np.right_shift(offsets, offset_dtype(OFFSET_HASH_BITS), out=offsets)
        np.add(offsets, offset_dtype(round % block_size), out=offsets)
        # Reduce modulo `block_size` without a slow division: for a smaller offset, the unsigned difference wraps around
        # to a huge number, which the minimum discards.
        np.subtract(offsets, offset_dtype(block_size), out=wrapped)
        np.minimum(offsets, wrapped, out=offsets)
        chunk[:] = offsets
        chunk += starts[: chunk.size]
        chunk += first * block_size
    return coordinates
