"""Which coordinates a round carries: a pure function of the seed and the round, the same on every machine.

Each way to select is a class here and a line in `SelectionKind`; all else goes by these. The algorithm is written down
for other languages, with test vectors, in `docs/selection.md`.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Sequence
from enum import Enum
from fractions import Fraction
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import MAX_DOMAIN, SELECTION_ALGORITHM_VERSION, derive_key, permute
from loscar_core.selection.sweep import SWEEP_CODE, sweep_indices
from loscar_core.selection.topk import top_k

Indices = NDArray[np.int64]
Indexer = Indices | slice
"""Coordinates, ascending; a slice if they are a range, so that no large array is made."""

_MAX_UINT64: Final = (1 << 64) - 1
# A dense selection is sorted by a mask of the whole range, if that takes at most so many bytes per index.
_BYTES_PER_INDEX: Final = 32


class Selector:
    """A way to select K = `count` of d = `dimension` coordinates for a round, from 1 on.

    Attributes:
        code: on the wire, in the checksum, and in the keys of its permutations. The order of data uses 4.
        is_top_k: each worker selects for itself, so that indices travel.
        is_cyclic: L = `sweep_length` rounds carry each coordinate exactly once, again and again in the same order.
    """

    code: int
    is_top_k = False
    is_cyclic = False

    def effective_count(self, num_parameters: int, count: int) -> int:
        """How many coordinates a round carries if `count` are asked for: the largest one, if they differ by a few.
        Asked for the result, it is the same again."""
        return -(-num_parameters // sweep_length(num_parameters, count)) if self.is_cyclic else count

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        """The coordinates of a round; with an explicit selection all that workers choose from."""
        return slice(0, num_parameters)

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        """Their number; for those that are costly to make, without making them."""
        return indexer_size(self.indexer(seed, round, num_parameters, count))

    def choose(self, values: NDArray[np.float32], count: int) -> Indices:
        """With an explicit selection: the positions of those of a worker's changes that it sends, ascending."""
        raise NotImplementedError


class RandomSelector(Selector):
    """The paper's: K coordinates, chosen uniformly."""

    code = 1

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        return _permuted(count, num_parameters, seed, self.code, round)

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        return count


class SweepSelector(Selector):
    """One coordinate of each run of L neighbours, another one in each of L rounds."""

    code = SWEEP_CODE
    is_cyclic = True

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        length = sweep_length(num_parameters, count)
        coordinates = sweep_indices(range(-(-num_parameters // length)), length, seed, round)
        return coordinates[:-1] if coordinates[-1] >= num_parameters else coordinates

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        length = sweep_length(num_parameters, count)
        whole, rest = divmod(num_parameters, length)
        return whole + (
            rest > 0 and int(sweep_indices(range(whole, whole + 1), length, seed, round)[0]) < num_parameters
        )


class RangeSelector(Selector):
    """One of L nearly equal ranges, the next one in each round."""

    code = 8
    is_cyclic = True

    def indexer(self, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
        length = sweep_length(num_parameters, count)
        turn = (round - 1) % length
        return slice(num_parameters * turn // length, num_parameters * (turn + 1) // length)


class TopKSelector(Selector):
    """Each worker's K largest changes."""

    code = 4
    is_top_k = True

    def size(self, seed: int, round: int, num_parameters: int, count: int) -> int:
        return count

    def choose(self, values: NDArray[np.float32], count: int) -> Indices:
        return top_k(values, count)


class AllSelector(Selector):
    """Everything, whatever K is."""

    code = 5

    def effective_count(self, num_parameters: int, count: int) -> int:
        return num_parameters


class SelectionKind(Enum):
    """How a round's coordinates are chosen; named as in `--selection`."""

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
    """The number of coordinates."""
    return int(indexer.stop - indexer.start) if isinstance(indexer, slice) else indexer.size


def as_indices(indexer: Indexer) -> Indices:
    """Coordinates as an array, K int64."""
    return np.arange(indexer.start, indexer.stop, dtype=np.int64) if isinstance(indexer, slice) else indexer


def count_for_density(density: float, num_parameters: int) -> int:
    """The coordinates of a round: ceil(density * dimension), with the density as it is written, such as 0.07.

    Raises ConfigError for a density outside (0, 1] (NaN included) or a dimension outside [1, 2^40].
    """
    _check_dimension(num_parameters)
    if not 0.0 < density <= 1.0:
        raise ConfigError(f"density {density} is not in (0, 1]")
    return math.ceil(Fraction(str(float(density))) * num_parameters)


def sweep_length(num_parameters: int, count: int) -> int:
    """L = ceil(dimension / count): any so many consecutive rounds of a sweep carry each coordinate exactly once.

    Raises ConfigError like `where_of`.
    """
    _check_dimension(num_parameters)
    _check_count(count, num_parameters)
    return -(-num_parameters // count)


def select_indexer(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> Indexer:
    """The coordinates of `round` (from 1), all in [0, dimension); with an explicit selection all.

    `count` is K as from `count_for_density`. Memory and time are O(result), plus a sort for `random`, whatever the
    dimension.

    Raises ConfigError for a dimension outside [1, 2^40], a count outside [1, dimension], a round outside [1, 2^64) or a
    seed outside [0, 2^64).
    """
    _check(seed, round, num_parameters, count)
    return kind.selector.indexer(seed, round, num_parameters, count)


def select(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> Indices:
    """As `where_of`, as an array. Raises ConfigError also for an explicit selection: each worker chooses its own."""
    if kind.selector.is_top_k:
        raise ConfigError(f"selection {kind.value} depends on a worker's values: no seed yields it")
    return as_indices(select_indexer(kind, seed, round, num_parameters, count))


def selection_size(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> int:
    """`select(...).size` without making the selection; with an explicit one `count`: what each worker contributes.

    Raises ConfigError like `where_of`.
    """
    _check(seed, round, num_parameters, count)
    return kind.selector.size(seed, round, num_parameters, count)


def selection_checksum(kind: SelectionKind, seed: int, round: int, num_parameters: int, count: int) -> int:
    """32-bit checksum of what determines a selection, the algorithm's version included; constant time.

    The CRC-32 (zlib's) of the little-endian bytes of uint32 version, uint32 code, uint64 seed, round,
    dimension, count. Raises ConfigError like `where_of`.
    """
    _check(seed, round, num_parameters, count)
    words = (SELECTION_ALGORITHM_VERSION, kind.selector.code, seed, round, num_parameters, count)
    return zlib.crc32(struct.pack("<IIQQQQ", *words))


def union(selections: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    """All indices that are in any of the `selections` (each 1-D int64, sorted), sorted, without repeats.

    An empty sequence gives an empty array. A new array, unless there is a single selection.
    """
    filled = [selection for selection in selections if selection.size]
    if not filled:
        return np.empty(0, dtype=np.int64)
    if len(filled) == 1:
        return filled[0]
    merged = np.concatenate(filled)
    # NumPy's stable sort of int64 merges runs that are sorted already.
    merged.sort(kind="stable")
    fresh = np.empty(merged.size, dtype=np.bool_)
    fresh[0] = True
    np.not_equal(merged[1:], merged[:-1], out=fresh[1:])
    return merged[fresh]


def _permuted(count: int, n: int, seed: int, purpose: int, number: int) -> NDArray[np.int64]:
    """The sorted images of the positions [0, count) under one of the seed's permutations of [0, n)."""
    if count == n:
        return np.arange(n, dtype=np.int64)
    images = permute(np.arange(count, dtype=np.int64), n, derive_key(seed, purpose, number))
    if images.size >= n // _BYTES_PER_INDEX:
        # Two to six times as fast as sorting, and still O(K) memory.
        mask = np.zeros(n, dtype=np.bool_)
        mask[images] = True
        return np.flatnonzero(mask).astype(np.int64, copy=False)
    if n <= 1 << 32:
        # Sorting half as many bytes takes little more than half the time.
        narrow = images.astype(np.uint32)
        narrow.sort()
        return narrow.astype(np.int64)
    images.sort()
    return images


def _check(seed: int, round: int, dimension: int, count: int) -> None:
    _check_dimension(dimension)
    _check_count(count, dimension)
    if not 1 <= round <= _MAX_UINT64:
        raise ConfigError(f"round {round} is not in [1, 2^64)")
    if not 0 <= seed <= _MAX_UINT64:
        raise ConfigError(f"seed {seed} is not in [0, 2^64)")


def _check_dimension(dimension: int) -> None:
    if not 1 <= dimension <= MAX_DOMAIN:
        raise ConfigError(f"dimension {dimension} is not in [1, 2^40]")


def _check_count(count: int, dimension: int) -> None:
    if not 1 <= count <= dimension:
        raise ConfigError(f"count {count} is not in [1, {dimension}]")
