"""Selects a round's coordinates as a pure function of the seed and the round, so that all machines agree on them.

proto/SPEC.md specifies the algorithms, with test vectors, for implementations in other languages.
"""

from __future__ import annotations

import math
import struct
import zlib
from enum import Enum
from fractions import Fraction
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import (
    CACHE_BLOCK_SIZE,
    MAX_DOMAIN,
    SELECTION_ALGORITHM_VERSION,
    derive_key,
    mix32,
    permute,
)
from loscar_core.units import ceil_div

Indices = NDArray[np.int64]
Indexer = Indices | slice
"""Ascending coordinates, as an int64 array or, to avoid a large array, as a slice if they are contiguous."""

_MAX_UINT64: Final = (1 << 64) - 1
_SWEEP_HASH_BITS: Final = 16


class SelectionKind(Enum):
    """A way to choose the coordinates that a round sends (`--selection`).

    Example:
        >>> from loscar.methods import SelectionKind
        >>> SelectionKind("topk") is SelectionKind.TOPK
        True
    """

    RANDOM = "random"
    """Uniformly random coordinates in each round, as in the LOSCAR-SGD paper."""
    SWEEP = "sweep"
    """One coordinate from each block of L adjacent ones, so that L rounds cover the model.

    `--selection` does not accept it, but `auto` chooses it for small models without an outer step.
    """
    RANGE = "range"
    """Nearly equal contiguous ranges of the model, in turn."""
    TOPK = "topk"
    """Ranges, of which each worker sends only its largest changes. Their plans have `RANGE` and a `top_k`."""
    ALL = "all"
    """All coordinates, regardless of the requested count."""

    @property
    def code(self) -> int:
        """The number that identifies the selection on the wire, in checksums and in permutation keys.

        The key for shuffling data uses 4, which is free because top-k selection needs no key.
        """
        return {"random": 1, "sweep": 2, "topk": 4, "all": 5, "range": 8}[self.value]

    @property
    def is_cyclic(self) -> bool:
        """Whether each cycle of ⌈num_parameters / count⌉ rounds selects each coordinate exactly once."""
        return self in (SelectionKind.SWEEP, SelectionKind.RANGE)

    def max_coordinates_per_round(self, num_parameters: int, count: int) -> int:
        """Return the size of the largest round if `count` coordinates are requested. The function is idempotent."""
        if self is SelectionKind.ALL:
            return num_parameters
        return ceil_div(num_parameters, rounds_to_cover_model(num_parameters, count)) if self.is_cyclic else count


def indexer_size(indexer: Indexer) -> int:
    """Return the number of coordinates in an index array or a slice."""
    return int(indexer.stop - indexer.start) if isinstance(indexer, slice) else indexer.size


def as_indices(indexer: Indexer) -> Indices:
    """Return the coordinates of an index array or a slice as an int64 array."""
    return np.arange(indexer.start, indexer.stop, dtype=np.int64) if isinstance(indexer, slice) else indexer


def num_coordinates_for_density(density: float, num_parameters: int) -> int:
    """Return ceil(density * num_parameters), computed exactly from the density's decimal form, such as 0.07.

    Raises:
        ConfigError: If `density` is not in (0, 1] or `num_parameters` is not in [1, 2^40].
    """
    _check_num_parameters(num_parameters)
    if not 0.0 < density <= 1.0:
        raise ConfigError(f"density {density} is not in (0, 1]")
    return math.ceil(Fraction(str(float(density))) * num_parameters)


def rounds_to_cover_model(num_parameters: int, count: int) -> int:
    """Return the number of rounds of `count` coordinates that cover the model once.

    Raises:
        ConfigError: If `num_parameters` is not in [1, 2^40] or `count` is not in [1, num_parameters].
    """
    _check_num_parameters(num_parameters)
    if not 1 <= count <= num_parameters:
        raise ConfigError(f"count {count} is not in [1, {num_parameters}]")
    return ceil_div(num_parameters, count)


def select_indexer(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
    """Return the ascending coordinates of a round.

    Time and memory are proportional to the result, not to the model, apart from a sort for random selection.

    Args:
        kind: The selection strategy.
        seed: Seed of the run, in [0, 2^64).
        round: Number of the round, in [1, 2^64).
        num_parameters: Number of parameters of the model, in [1, 2^40].
        count: Number of coordinates to select, in [1, num_parameters].

    Raises:
        ConfigError: If an argument is out of range.
    """
    _check_arguments(seed, round, num_parameters, count)
    length = ceil_div(num_parameters, count)
    match kind:
        case SelectionKind.RANDOM:
            return np.sort(
                permute(np.arange(count, dtype=np.int64), num_parameters, derive_key(seed, kind.code, round))
            )
        case SelectionKind.SWEEP:
            coordinates = sweep_indices(range(ceil_div(num_parameters, length)), length, seed, round)
            return coordinates[:-1] if coordinates[-1] >= num_parameters else coordinates
        case SelectionKind.RANGE | SelectionKind.TOPK:
            index = (round - 1) % length
            return slice(num_parameters * index // length, num_parameters * (index + 1) // length)
        case SelectionKind.ALL:
            return slice(0, num_parameters)


def sweep_indices(blocks: range, block_size: int, seed: int, round: int) -> Indices:
    """Return the one coordinate that a round of a sweep selects in each of the `blocks` of `block_size` coordinates.

    The first offset in a block is a keyed hash of the block's number, and each round advances it by one, so the result
    needs no sorting. If the model's last block is incomplete, its coordinate may lie beyond the end of the model.
    """
    key = derive_key(seed, SelectionKind.SWEEP.code, 0)
    coordinates = np.arange(blocks.start, blocks.stop, dtype=np.int64)
    for start in range(0, len(blocks), CACHE_BLOCK_SIZE):
        numbers = coordinates[start : start + CACHE_BLOCK_SIZE]
        offsets = mix32(numbers.astype(np.uint32), key, 0, _SWEEP_HASH_BITS).astype(np.int64)
        offsets *= block_size
        offsets >>= _SWEEP_HASH_BITS
        offsets += round % block_size
        numbers -= offsets >= block_size  # This wraps the offset around without a slow division.
        numbers *= block_size
        numbers += offsets
    return coordinates


def selection_checksum(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> int:
    """Return a 32-bit checksum of the inputs that determine a round's coordinates, including the algorithm's version.

    It is zlib's CRC-32 of the version and the selection's code as little-endian uint32, followed by `seed`, `round`,
    `num_parameters` and `count` as uint64.

    Raises:
        ConfigError: If an argument is out of range.
    """
    _check_arguments(seed, round, num_parameters, count)
    words = (SELECTION_ALGORITHM_VERSION, kind.code, seed, round, num_parameters, count)
    return zlib.crc32(struct.pack("<IIQQQQ", *words))


def coordinate_span(indexer: Indexer) -> tuple[int, int]:
    """Return the smallest range [start, stop) that contains a non-empty selection."""
    if isinstance(indexer, slice):
        return indexer.start, indexer.stop
    return int(indexer[0]), int(indexer[-1]) + 1


def _check_arguments(seed: int, round: int, num_parameters: int, count: int) -> None:
    rounds_to_cover_model(num_parameters, count)  # Checks both arguments.
    if not 1 <= round <= _MAX_UINT64:
        raise ConfigError(f"round {round} is not in [1, 2^64)")
    if not 0 <= seed <= _MAX_UINT64:
        raise ConfigError(f"seed {seed} is not in [0, 2^64)")


def _check_num_parameters(num_parameters: int) -> None:
    if not 1 <= num_parameters <= MAX_DOMAIN:
        raise ConfigError(f"dimension {num_parameters} is not in [1, 2^40]")
