"""A keyed pseudo-random permutation of [0, n), specified to the last bit.

Server and workers derive each round's selection from a seed, on machines with different NumPy versions. So the
algorithm does not use a library's generator. It is an alternating (unbalanced) Feistel network over
2^b points, b = max(2, ceil(log2 n)), brought down to [0, n) by cycle walking: a result outside is permuted
again until it falls inside, which keeps the map a bijection (Black and Rogaway, "Ciphers with Arbitrary
Finite Domains", CT-RSA 2002). As 2^b < 2n for n > 2, an element is walked less than twice on average. No
half has more than 20 bits, so that all of the round function's arithmetic is modulo 2^32.

It is not a cipher: some outputs may reveal the others. It is statistically sound and fast, which is all that a
selection needs. `proto/SPEC.md` specifies it for other languages, with test vectors. Any change of a result needs
a new SELECTION_ALGORITHM_VERSION.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import ConfigError

SELECTION_ALGORITHM_VERSION: Final = 2
MAX_DOMAIN: Final = 1 << 40
# Numbers of Feistel rounds for domains of at least SMALL_DOMAIN_BITS bits and for smaller ones. Small domains mix
# slowly: the 120 orders of five elements were measurably non-uniform with 12 rounds, but not with 24.
FEISTEL_ROUNDS: Final = 8
FEISTEL_ROUNDS_SMALL: Final = 24
SMALL_DOMAIN_BITS: Final = 16

_MASK32: Final = (1 << 32) - 1
_MASK64: Final = (1 << 64) - 1
# SplitMix64's increment (2^64 divided by the golden ratio) and finalizer, Stafford's "Mix13".
_GAMMA: Final = 0x9E3779B97F4A7C15
_MIX64_FIRST: Final = 0xBF58476D1CE4E5B9
_MIX64_SECOND: Final = 0x94D049BB133111EB
# The multipliers of Wellons' 32-bit finalizer "lowbias32".
_MIX32_FIRST: Final = np.uint32(0x7FEB352D)
_MIX32_SECOND: Final = np.uint32(0x846CA68B)
# Number of elements per pass, chosen so that the temporary arrays fit in a core's L2 cache.
CACHE_BLOCK_SIZE: Final = 1 << 14


@dataclass(frozen=True, slots=True)
class PermutationKey:
    """The keys of the Feistel rounds: an odd multiplier and an addend in [0, 2^32) for each round.

    A key has `FEISTEL_ROUNDS_SMALL` entries. Domains of at least `SMALL_DOMAIN_BITS` use only the first
    `FEISTEL_ROUNDS`.
    """

    multipliers: tuple[int, ...]
    addends: tuple[int, ...]


def mix64(value: int) -> int:
    """Return SplitMix64's finalizer of `value` modulo 2^64. The function is a bijection of [0, 2^64).

    Source: Steele, Lea and Flood, "Fast splittable pseudorandom number generators", OOPSLA 2014, with the constants of
    Stafford's variant 13.
    """
    value &= _MASK64
    value = ((value ^ (value >> 30)) * _MIX64_FIRST) & _MASK64
    value = ((value ^ (value >> 27)) * _MIX64_SECOND) & _MASK64
    return value ^ (value >> 31)


def derive_key(seed: int, purpose: int, number: int) -> PermutationKey:
    """Derive the key of one permutation from a seed.

    The state starts as the algorithm's version and absorbs `purpose`, `seed` and `number` in that order, each by `state
    = mix64((state ^ word) + GAMMA)`. Round key i, counted from 1, is `mix64(state + i * GAMMA)`. Its low 32 bits with
    bit 0 set are the multiplier, and its high 32 bits are the addend.

    Args:
        seed: Seed of the run.
        purpose: A selector's code, or the code for shuffling data. Different purposes get unrelated keys.
        number: Distinguishes the permutations of one purpose, such as the round number; 0 if there is only one.

    Raises:
        ConfigError: If an argument is not in [0, 2^64).
    """
    state = SELECTION_ALGORITHM_VERSION
    for name, word in (("purpose", int(purpose)), ("seed", int(seed)), ("number", int(number))):
        if not 0 <= word <= _MASK64:
            raise ConfigError(f"{name} {word} is not in [0, 2^64)")
        state = mix64((state ^ word) + _GAMMA)
    words = [mix64(state + i * _GAMMA) for i in range(1, FEISTEL_ROUNDS_SMALL + 1)]
    return PermutationKey(
        multipliers=tuple((word & _MASK32) | 1 for word in words),
        addends=tuple(word >> 32 for word in words),
    )


def permute(positions: NDArray[np.int64] | NDArray[np.uint64], n: int, key: PermutationKey) -> NDArray[np.int64]:
    """Map `positions` through the keyed permutation of [0, n), and return the results as a new int64 array.

    Time and memory are proportional to the number of positions, not to n.

    Raises:
        ConfigError: If n is not in [1, 2^40], or `positions` is not a 1-D integer array with values in [0, n).
    """
    if not 1 <= n <= MAX_DOMAIN:
        raise ConfigError(f"a permutation's size must be in [1, 2^40], not {n}")
    bits = max(2, (n - 1).bit_length())
    if positions.ndim != 1 or positions.dtype.kind not in "iu":
        raise ConfigError(f"positions must be a 1-D integer array, not {positions.ndim}-D {positions.dtype.name}")
    if positions.size and (int(positions.min()) < 0 or int(positions.max()) >= n):
        raise ConfigError(f"a position lies outside [0, {n})")
    images = _permute_domain(positions.astype(np.int64, copy=False), bits, key)
    # Permute the results outside [0, n) again. This terminates, because each cycle of the permutation returns to its
    # starting point, which is inside.
    outside = np.flatnonzero(images >= n)
    while outside.size:
        walked = _permute_domain(images[outside], bits, key)
        images[outside] = walked
        outside = outside[walked >= n]
    return images


def _permute_domain(points: NDArray[np.int64], bits: int, key: PermutationKey) -> NDArray[np.int64]:
    """Apply the Feistel network once to `points` in [0, 2^bits), and return a new int64 array."""
    rounds = FEISTEL_ROUNDS if bits >= SMALL_DOMAIN_BITS else FEISTEL_ROUNDS_SMALL
    left_bits = bits // 2
    right_bits = bits - left_bits
    images = np.empty(points.size, dtype=np.int64)
    for start in range(0, points.size, CACHE_BLOCK_SIZE):
        block = points[start : start + CACHE_BLOCK_SIZE]
        left = (block >> right_bits).astype(np.uint32)
        right = (block & (1 << right_bits) - 1).astype(np.uint32)
        for index in range(0, rounds, 2):
            left ^= mix32(right, key, index, left_bits)
            right ^= mix32(left, key, index + 1, right_bits)
        images[start : start + CACHE_BLOCK_SIZE] = left.astype(np.int64) << right_bits | right
    return images


def mix32(values: NDArray[np.uint32], key: PermutationKey, index: int, bits: int) -> NDArray[np.uint32]:
    """Return the function of Feistel round `index`: the top `bits` bits of a keyed 32-bit hash of each value.

    The uint32 arithmetic wraps modulo 2^32 by design. The top bits of the last product depend on all lower bits, so no
    further mixing is needed.
    """
    mixed: NDArray[np.uint32] = values * np.uint32(key.multipliers[index])
    mixed += np.uint32(key.addends[index])
    mixed ^= mixed >> np.uint32(16)
    mixed *= _MIX32_FIRST
    mixed ^= mixed >> np.uint32(15)
    mixed *= _MIX32_SECOND
    mixed >>= np.uint32(32 - bits)
    return mixed
