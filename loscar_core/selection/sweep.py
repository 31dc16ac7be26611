"""Sweeps: every L rounds take each coordinate exactly once, in the same order again and again.

The coordinates are cut into runs of L neighbours, and a round takes one of each run. The first place in a run follows
from a keyed hash of the run's number; each round goes on by one place. So a selection is sorted from the beginning.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.selection.permutation import CACHE_BLOCK_SIZE, derive_key, mix32

SWEEP_CODE: Final = 2
"""The selection's code."""

OFFSET_HASH_BITS: Final = 16
"""Bits of the hash: for runs of up to 2^16 coordinates 32-bit arithmetic is enough."""


def sweep_key(seed: int) -> tuple[int, int]:
    """The multiplier and the addend of a seed's hash, each in [0, 2^32)."""
    key = derive_key(seed, SWEEP_CODE, 0)
    return key.multipliers[0], key.addends[0]


def sweep_indices(blocks: range, block_size: int, seed: int, round: int) -> NDArray[np.int64]:
    """The coordinates that a round takes from some runs of `length` neighbours: int64, ascending, one of each run.

    In the model's last run, which may be short, the coordinate may lie beyond the end.
    """
    multiplier, addend = sweep_key(seed)
    coordinates = np.empty(len(blocks), np.int64)
    size = min(CACHE_BLOCK_SIZE, len(blocks))
    numbers = np.arange(size, dtype=np.uint32)
    starts = np.arange(size, dtype=np.int64) * block_size
    mixed_buffer, shifted_buffer = np.empty(size, np.uint32), np.empty(size, np.uint32)
    word = np.uint32 if block_size <= 1 << OFFSET_HASH_BITS else np.uint64
    places_buffer, wrapped_buffer = np.empty(size, word), np.empty(size, word)
    for begin in range(0, len(blocks), CACHE_BLOCK_SIZE):
        chunk = coordinates[begin : begin + CACHE_BLOCK_SIZE]
        mixed, shifted = mixed_buffer[: chunk.size], shifted_buffer[: chunk.size]
        places, wrapped = places_buffer[: chunk.size], wrapped_buffer[: chunk.size]
        first = blocks[begin]
        # The hash of first + i is that of i with a larger addend. It has 32-bit arithmetic, so it repeats after 2^32.
        shift = (addend + first * multiplier) % (1 << 32)
        mix32(numbers[: chunk.size], multiplier, shift, 32 - OFFSET_HASH_BITS, mixed, shifted)
        np.multiply(mixed, word(block_size), out=places)
        np.right_shift(places, word(OFFSET_HASH_BITS), out=places)
        np.add(places, word(round % block_size), out=places)
        # Modulo `length`, many times as fast as a division: below it, the difference wraps to a huge number.
        np.subtract(places, word(block_size), out=wrapped)
        np.minimum(places, wrapped, out=places)
        chunk[:] = places
        chunk += starts[: chunk.size]
        chunk += first * block_size
    return coordinates
