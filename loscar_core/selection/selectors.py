"""Selects a round's coordinates as a pure function of the seed and the round, so that all machines agree on them.

To add a selection, write a `Selector` subclass and list it in `SelectionKind`. proto/SPEC.md specifies the
algorithms, with test vectors, for implementations in other languages.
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
from loscar_core.selection.permutation import MAX_DOMAIN, SELECTION_ALGORITHM_VERSION, derive_key, permute
from loscar_core.selection.sweep import SWEEP_CODE, sweep_indices
from loscar_core.units import ceil_div

Indices = NDArray[np.int64]
Indexer = Indices | slice
"""Ascending coordinates, as an int64 array or, to avoid a large array, as a slice if they are contiguous."""

_MAX_UINT64: Final = (1 << 64) - 1
# A selection is sorted with a boolean mask if the mask takes at most this many bytes per selected index.
_MAX_MASK_BYTES_PER_INDEX: Final = 32


class Selector:
    """Base class of the strategies that select `count` of `num_parameters` coordinates for a round.

    Attributes:
        code: Number that identifies the strategy on the wire, in checksums and in permutation keys. The key for
            shuffling data uses 4, which is free because top-k selection needs no key.
        is_top_k: Whether each worker selects its own coordinates, so that indices must be sent.
        is_cyclic: Whether each cycle of ⌈num_parameters / count⌉ rounds selects each coordinate exactly once.
    """

    code: int
    is_top_k = False
    is_cyclic = False

    def max_coordinates_per_round(self, num_parameters: int, count: int) -> int:
        """Return the size of the largest round if `count` coordinates are requested. The function is idempotent."""
        return ceil_div(num_parameters, rounds_to_cover_model(num_parameters, count)) if self.is_cyclic else count

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        """Return the coordinates of a round. For top-k selection, return all coordinates that workers choose from."""
        return slice(0, num_parameters)

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        """Return the number of coordinates of a round. Subclasses override this to avoid computing the selection."""
        return indexer_size(self.indexer(seed, round, num_parameters, count))


class RandomSelector(Selector):
    """Selects coordinates uniformly at random in each round, as in the LOSCAR-SGD paper."""

    code = 1

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        return _sorted_sample(count, num_parameters, seed, self.code, round)

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        return count


class SweepSelector(Selector):
    """Selects one coordinate from each block of L adjacent ones, so that L rounds cover the model."""

    code = SWEEP_CODE
    is_cyclic = True

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        length = rounds_to_cover_model(num_parameters, count)
        coordinates = sweep_indices(range(ceil_div(num_parameters, length)), length, seed, round)
        return coordinates[:-1] if coordinates[-1] >= num_parameters else coordinates

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        length = rounds_to_cover_model(num_parameters, count)
        full_blocks, rest = divmod(num_parameters, length)
        if not rest:
            return full_blocks
        last_coordinate = int(sweep_indices(range(full_blocks, full_blocks + 1), length, seed, round)[0])
        return full_blocks + (last_coordinate < num_parameters)


class RangeSelector(Selector):
    """Divides the model into nearly equal contiguous ranges, and selects them in turn."""

    code = 8
    is_cyclic = True

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        length = rounds_to_cover_model(num_parameters, count)
        range_index = (round - 1) % length
        return slice(num_parameters * range_index // length, num_parameters * (range_index + 1) // length)


class TopKSelector(Selector):
    """Lets each worker select the coordinates at which its update has the largest magnitudes."""

    code = 4
    is_top_k = True

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        return count


class AllSelector(Selector):
    """Selects all coordinates, regardless of the requested count."""

    code = 5

    def max_coordinates_per_round(self, num_parameters: int, count: int) -> int:
        return num_parameters


class SelectionKind(Enum):
    """A way to choose the coordinates that a round sends (`--selection`). Its `selector` implements it.

    Example:
        >>> from loscar.methods import SelectionKind
        >>> SelectionKind("topk") is SelectionKind.TOPK
        True
    """

    RANDOM = "random", RandomSelector()
    SWEEP = "sweep", SweepSelector()
    RANGE = "range", RangeSelector()
    TOPK = "topk", TopKSelector()
    ALL = "all", AllSelector()

    _value_: str
    selector: Selector

    def __new__(cls, name: str, selector: Selector = AllSelector()) -> SelectionKind:  # noqa: B008  (as in `WireDtype`)
        kind = object.__new__(cls)
        kind._value_, kind.selector = name, selector
        return kind


TOP_K_SELECTIONS: Final = tuple(kind for kind in SelectionKind if kind.selector.is_top_k)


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
    _check_count(count, num_parameters)
    return ceil_div(num_parameters, count)


def select_indexer(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
    """Return the ascending coordinates of a round, or all coordinates for top-k selection.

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
    return kind.selector.indexer(seed, round, num_parameters, count)


def select(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> Indices:
    """Return the coordinates of a round as an ascending int64 array.

    Raises:
        ConfigError: If an argument is out of range, or for top-k selection, which depends on a worker's values.
    """
    if kind.selector.is_top_k:
        raise ConfigError(f"selection {kind.value} depends on a worker's values: no seed yields it")
    return as_indices(select_indexer(kind, seed, round, num_parameters, count))


def selection_size(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> int:
    """Return the number of coordinates that each worker sends in a round, without computing the selection.

    Raises:
        ConfigError: If an argument is out of range.
    """
    _check_arguments(seed, round, num_parameters, count)
    return kind.selector.size(seed, round, num_parameters, count)


def selection_checksum(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> int:
    """Return a 32-bit checksum of the inputs that determine a round's coordinates, including the algorithm's version.

    It is zlib's CRC-32 of the version and the selector's code as little-endian uint32, followed by `seed`, `round`,
    `num_parameters` and `count` as uint64.

    Raises:
        ConfigError: If an argument is out of range.
    """
    _check_arguments(seed, round, num_parameters, count)
    words = (SELECTION_ALGORITHM_VERSION, kind.selector.code, seed, round, num_parameters, count)
    return zlib.crc32(struct.pack("<IIQQQQ", *words))


def coordinate_span(indexer: Indexer) -> tuple[int, int]:
    """Return the smallest range [start, stop) that contains a non-empty selection."""
    if isinstance(indexer, slice):
        return indexer.start, indexer.stop
    return int(indexer[0]), int(indexer[-1]) + 1


def _sorted_sample(count: int, n: int, seed: int, purpose: int, number: int) -> NDArray[np.int64]:
    """Return `count` distinct pseudo-random integers in [0, n), sorted: the start of a keyed permutation."""
    if count == n:
        return np.arange(n, dtype=np.int64)
    images = permute(np.arange(count, dtype=np.int64), n, derive_key(seed, purpose, number))
    if images.size >= n // _MAX_MASK_BYTES_PER_INDEX:
        # Two to six times as fast as sorting, and still O(K) memory.
        mask = np.zeros(n, dtype=np.bool_)
        mask[images] = True
        return np.flatnonzero(mask).astype(np.int64, copy=False)
    if n <= 1 << 32:
        # Sorting half as many bytes takes little more than half the time.
        images32 = images.astype(np.uint32)
        images32.sort()
        return images32.astype(np.int64)
    images.sort()
    return images


def _check_arguments(seed: int, round: int, num_parameters: int, count: int) -> None:
    _check_num_parameters(num_parameters)
    _check_count(count, num_parameters)
    if not 1 <= round <= _MAX_UINT64:
        raise ConfigError(f"round {round} is not in [1, 2^64)")
    if not 0 <= seed <= _MAX_UINT64:
        raise ConfigError(f"seed {seed} is not in [0, 2^64)")


def _check_num_parameters(num_parameters: int) -> None:
    if not 1 <= num_parameters <= MAX_DOMAIN:
        raise ConfigError(f"dimension {num_parameters} is not in [1, 2^40]")


def _check_count(count: int, num_parameters: int) -> None:
    if not 1 <= count <= num_parameters:
        raise ConfigError(f"count {count} is not in [1, {num_parameters}]")
