"""Tests that the keyed permutation is a bijection, matches its specification and is statistically uniform."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.errors import ConfigError
from loscar_core.selection.permutation import (
    MAX_DOMAIN,
    derive_key,
    mix64,
    permute,
)

MASK32 = 0xFFFFFFFF
MASK64 = 0xFFFFFFFFFFFFFFFF
GAMMA = 0x9E3779B97F4A7C15


def scalar_permute(position: int, n: int, seed: int, purpose: int, number: int) -> int:
    """Permute one position with Python integers, following only proto/SPEC.md."""
    state = 2
    for word in (purpose, seed, number):
        state = mix64(((state ^ word) + GAMMA) & MASK64)
    bits = 2
    while (1 << bits) < n:
        bits += 1
    left_bits, right_bits = bits // 2, bits - bits // 2
    if n == 1:
        return 0
    while True:
        left, right = position >> right_bits, position & ((1 << right_bits) - 1)
        for i in range(8 if bits >= 16 else 24):
            key = mix64((state + (i + 1) * GAMMA) & MASK64)
            half, width = (right, left_bits) if i % 2 == 0 else (left, right_bits)
            t = (half * ((key & MASK32) | 1) + (key >> 32)) & MASK32
            t = ((t ^ (t >> 16)) * 0x7FEB352D) & MASK32
            t = ((t ^ (t >> 15)) * 0x846CA68B) & MASK32
            t >>= 32 - width
            if i % 2 == 0:
                left ^= t
            else:
                right ^= t
        position = (left << right_bits) | right
        if position < n:
            return position


def chi_square_score(counts: NDArray[np.float64], expected: float, freedom: int) -> float:
    """Return the number of standard deviations by which the chi-square statistic exceeds its expectation."""
    statistic = float(((counts - expected) ** 2 / expected).sum())
    return (statistic - freedom) / math.sqrt(2 * freedom)


def test_mix64_is_splitmix64() -> None:
    # The first outputs of SplitMix64 seeded with 0 and with 1234567, as published with its reference code.
    assert mix64(GAMMA) == 0xE220A8397B1DCDAF
    assert mix64(2 * GAMMA) == 0x6E789E6AA1B965F4
    assert mix64(1234567 + GAMMA) == 6457827717110365317
    assert mix64(1234567 + 2 * GAMMA) == 3203168211198807973


@settings(max_examples=50, deadline=None)
@given(
    n=st.one_of(st.integers(1, 300), st.integers(1, MAX_DOMAIN)),
    seed=st.integers(0, MASK64),
    purpose=st.integers(1, 8),
    number=st.integers(0, MASK64),
    data=st.data(),
)
def test_permute_matches_the_scalar_reference(
    n: int, seed: int, purpose: int, number: int, data: st.DataObject
) -> None:
    positions = data.draw(st.lists(st.integers(0, n - 1), max_size=8))
    images = permute(np.array(positions, dtype=np.int64), n, derive_key(seed, purpose, number))
    assert images.tolist() == [scalar_permute(p, n, seed, int(purpose), number) for p in positions]


@settings(max_examples=50, deadline=None)
@given(n=st.integers(1, 3000), seed=st.integers(0, MASK64))
def test_permute_is_a_bijection(n: int, seed: int) -> None:
    images = permute(np.arange(n), n, derive_key(seed, 2, 0))
    assert images.dtype == np.int64
    assert np.array_equal(np.sort(images), np.arange(n))


@pytest.mark.parametrize("n", [(1 << 15) + 1, (1 << 16) - 1, 1 << 16, (1 << 17) + 3])
def test_permute_is_a_bijection_across_chunk_sizes_and_feistel_round_counts(n: int) -> None:
    images = permute(np.arange(n), n, derive_key(5, 1, 9))
    assert np.array_equal(np.sort(images), np.arange(n))


def test_permute_does_not_modify_its_input() -> None:
    positions = np.array([3, 1, 2], dtype=np.int64)
    permute(positions, 5, derive_key(0, 1, 1))
    assert positions.tolist() == [3, 1, 2]


@pytest.mark.parametrize("words", [(-1, 1, 1), (1 << 64, 1, 1), (0, -1, 1), (0, 1, -1), (0, 1, 1 << 64)])
def test_key_words_out_of_range(words: tuple[int, int, int]) -> None:
    with pytest.raises(ConfigError, match="not in"):
        derive_key(*words)


@pytest.mark.parametrize("n", [0, -1, MAX_DOMAIN + 1])
def test_size_out_of_range(n: int) -> None:
    with pytest.raises(ConfigError, match="size"):
        permute(np.zeros(1, dtype=np.int64), n, derive_key(0, 1, 1))


@pytest.mark.parametrize("position", [-1, 10])
def test_position_out_of_range(position: int) -> None:
    with pytest.raises(ConfigError, match="outside"):
        permute(np.array([0, position], dtype=np.int64), 10, derive_key(0, 1, 1))


@pytest.mark.parametrize("positions", [np.zeros(2), np.zeros((1, 2), dtype=np.int64)])
def test_permute_rejects_wrong_dtype_or_shape(positions: NDArray[np.int64]) -> None:
    with pytest.raises(ConfigError, match="1-D integer"):
        permute(positions, 10, derive_key(0, 1, 1))


@pytest.mark.extended
@pytest.mark.parametrize(("n", "k", "rounds"), [(5000, 500, 150), (100_000, 4000, 60), (25_000_000, 20_000, 30)])
def test_images_are_uniform_and_independent(n: int, k: int, rounds: int) -> None:
    """The test covers single images, images of adjacent positions, their low bits, and successive rounds."""
    cells = 32
    single, serial, low, across = (np.zeros(shape) for shape in (cells, (cells, cells), (16, 16), (cells, cells)))
    before: NDArray[np.int64] | None = None
    for number in range(1, rounds + 1):
        images = permute(np.arange(k), n, derive_key(3, 1, number))
        cell = images * cells // n
        single += np.bincount(cell, minlength=cells)
        np.add.at(serial, (cell[:-1], cell[1:]), 1)
        np.add.at(low, (images[:-1] % 16, images[1:] % 16), 1)
        if before is not None:
            np.add.at(across, (before, cell), 1)
        before = cell
    for counts in (single, serial, low, across):
        assert abs(chi_square_score(counts, counts.sum() / counts.size, counts.size - 1)) < 4
