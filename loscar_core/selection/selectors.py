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
from loscar_core.selection.sweep import SWEEP, one_of_each
from loscar_core.selection.topk import top_k

Indices = NDArray[np.int64]
Where = Indices | slice
"""Coordinates, ascending; a slice if they are a range, so that no large array is made."""

_MAX_UINT64: Final = (1 << 64) - 1
# A dense selection is sorted by a mask of the whole range, if that takes at most so many bytes per index.
_BYTES_PER_INDEX: Final = 32


class Selector:
    """A way to select K = `count` of d = `dimension` coordinates for a round, from 1 on.

    Attributes:
        code: on the wire, in the checksum, and in the keys of its permutations. The order of data uses 4.
        explicit: each worker selects for itself, so that indices travel.
        takes_turns: L = `sweep_length` rounds carry each coordinate exactly once, again and again in the same order.
    """

    code: int
    explicit = False
    takes_turns = False

    def carried(self, dimension: int, count: int) -> int:
        """How many coordinates a round carries if `count` are asked for: the largest one, if they differ by a few.
        Asked for the result, it is the same again."""
        return -(-dimension // sweep_length(dimension, count)) if self.takes_turns else count

    def where(self, seed: int, round: int, dimension: int, count: int) -> Where:
        """The coordinates of a round; with an explicit selection all that workers choose from."""
        return slice(0, dimension)

    def size(self, seed: int, round: int, dimension: int, count: int) -> int:
        """Their number; for those that are costly to make, without making them."""
        return size_of(self.where(seed, round, dimension, count))

    def choose(self, values: NDArray[np.float32], count: int) -> Indices:
        """With an explicit selection: the positions of those of a worker's changes that it sends, ascending."""
        raise NotImplementedError


class Random(Selector):
    """The paper's: K coordinates, chosen uniformly."""

    code = 1

    def where(self, seed: int, round: int, dimension: int, count: int) -> Where:
        return _permuted(count, dimension, seed, self.code, round)

    def size(self, seed: int, round: int, dimension: int, count: int) -> int:
        return count


class Sweep(Selector):
    """One coordinate of each run of L neighbours, another one in each of L rounds."""

    code = SWEEP
    takes_turns = True

    def where(self, seed: int, round: int, dimension: int, count: int) -> Where:
        length = sweep_length(dimension, count)
        coordinates = one_of_each(range(-(-dimension // length)), length, seed, round)
        return coordinates[:-1] if coordinates[-1] >= dimension else coordinates

    def size(self, seed: int, round: int, dimension: int, count: int) -> int:
        length = sweep_length(dimension, count)
        whole, rest = divmod(dimension, length)
        return whole + (rest > 0 and int(one_of_each(range(whole, whole + 1), length, seed, round)[0]) < dimension)


class Range(Selector):
    """One of L nearly equal ranges, the next one in each round."""

    code = 8
    takes_turns = True

    def where(self, seed: int, round: int, dimension: int, count: int) -> Where:
        length = sweep_length(dimension, count)
        turn = (round - 1) % length
        return slice(dimension * turn // length, dimension * (turn + 1) // length)


class TopK(Selector):
    """Each worker's K largest changes."""

    code = 4
    explicit = True

    def size(self, seed: int, round: int, dimension: int, count: int) -> int:
        return count

    def choose(self, values: NDArray[np.float32], count: int) -> Indices:
        return top_k(values, count)


class All(Selector):
    """Everything, whatever K is."""

    code = 5

    def carried(self, dimension: int, count: int) -> int:
        return dimension


class SelectionKind(Enum):
    """How a round's coordinates are chosen; named as in `--selection`."""

    RANDOM = "random", Random()
    SWEEP = "sweep", Sweep()
    RANGE = "range", Range()
    TOPK = "topk", TopK()
    ALL = "all", All()

    _value_: str
    selector: Selector

    def __new__(cls, name: str, selector: Selector = All()) -> SelectionKind:  # noqa: B008  (as in `ValueType`)
        kind = object.__new__(cls)
        kind._value_, kind.selector = name, selector
        return kind


EXPLICIT: Final = tuple(kind for kind in SelectionKind if kind.selector.explicit)


def size_of(where: Where) -> int:
    """The number of coordinates."""
    return int(where.stop - where.start) if isinstance(where, slice) else where.size


def as_indices(where: Where) -> Indices:
    """Coordinates as an array, K int64."""
    return np.arange(where.start, where.stop, dtype=np.int64) if isinstance(where, slice) else where


def count_for(density: float, dimension: int) -> int:
    """The coordinates of a round: ceil(density * dimension), with the density as it is written, such as 0.07.

    Raises ConfigError for a density outside (0, 1] (NaN included) or a dimension outside [1, 2^40].
    """
    _check_dimension(dimension)
    if not 0.0 < density <= 1.0:
        raise ConfigError(f"density {density} is not in (0, 1]")
    return math.ceil(Fraction(str(float(density))) * dimension)


def sweep_length(dimension: int, count: int) -> int:
    """L = ceil(dimension / count): any so many consecutive rounds of a sweep carry each coordinate exactly once.

    Raises ConfigError like `where_of`.
    """
    _check_dimension(dimension)
    _check_count(count, dimension)
    return -(-dimension // count)


def where_of(kind: SelectionKind, seed: int, round: int, dimension: int, count: int) -> Where:
    """The coordinates of `round` (from 1), all in [0, dimension); with an explicit selection all.

    `count` is K as from `count_for`. Memory and time are O(result), plus a sort for `random`, whatever the
    dimension.

    Raises ConfigError for a dimension outside [1, 2^40], a count outside [1, dimension], a round outside [1, 2^64) or a
    seed outside [0, 2^64).
    """
    _check(seed, round, dimension, count)
    return kind.selector.where(seed, round, dimension, count)


def select(kind: SelectionKind, seed: int, round: int, dimension: int, count: int) -> Indices:
    """As `where_of`, as an array. Raises ConfigError also for an explicit selection: each worker chooses its own."""
    if kind.selector.explicit:
        raise ConfigError(f"selection {kind.value} depends on a worker's values: no seed yields it")
    return as_indices(where_of(kind, seed, round, dimension, count))


def selection_size(kind: SelectionKind, seed: int, round: int, dimension: int, count: int) -> int:
    """`select(...).size` without making the selection; with an explicit one `count`: what each worker contributes.

    Raises ConfigError like `where_of`.
    """
    _check(seed, round, dimension, count)
    return kind.selector.size(seed, round, dimension, count)


def selection_checksum(kind: SelectionKind, seed: int, round: int, dimension: int, count: int) -> int:
    """32-bit checksum of what determines a selection, the algorithm's version included; constant time.

    The CRC-32 (zlib's) of the little-endian bytes of uint32 version, uint32 code, uint64 seed, round,
    dimension, count. Raises ConfigError like `where_of`.
    """
    _check(seed, round, dimension, count)
    words = (SELECTION_ALGORITHM_VERSION, kind.selector.code, seed, round, dimension, count)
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
