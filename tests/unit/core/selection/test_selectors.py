"""Tests of the selection kinds, their checksums, and the test vectors in proto/SPEC.md."""

from __future__ import annotations

import math
import re
import tracemalloc
import zlib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.permutation import derive_key, permute
from loscar_core.selection.selectors import (
    SelectionKind,
    as_indices,
    num_coordinates_for_density,
    rounds_to_cover_model,
    select_indexer,
    selection_checksum,
    sweep_indices,
)
from tests.harness.protocol.selections import select

DOCUMENT = Path(__file__).resolve().parents[4] / "proto" / "SPEC.md"
SHARED_KINDS = [SelectionKind.RANDOM, SelectionKind.SWEEP, SelectionKind.RANGE, SelectionKind.ALL]
MAX64 = (1 << 64) - 1


@st.composite
def shapes(draw: st.DrawFn, limit: int = 5000) -> tuple[int, int]:
    dimension = draw(st.integers(1, limit))
    return dimension, draw(st.integers(1, dimension))


# --- counts


@pytest.mark.parametrize(
    ("density", "dimension", "count"),
    [(1.0, 7, 7), (0.5, 5, 3), (0.07, 100, 7), (0.01, 25_000_000, 250_000), (1e-9, 10, 1), (0.05, 4810, 241)],
)
def test_count_for_density_returns_the_expected_count(density: float, dimension: int, count: int) -> None:
    assert num_coordinates_for_density(density, dimension) == count


@pytest.mark.parametrize("density", [0.0, -0.1, 1.0000001, math.nan, math.inf])
def test_density_out_of_range(density: float) -> None:
    with pytest.raises(ConfigError, match="density"):
        num_coordinates_for_density(density, 10)


@pytest.mark.parametrize("dimension", [0, -3, (1 << 40) + 1])
def test_dimension_out_of_range(dimension: int) -> None:
    with pytest.raises(ConfigError, match="dimension"):
        num_coordinates_for_density(0.5, dimension)


@given(kind=st.sampled_from(SHARED_KINDS), density=st.floats(1e-6, 1), dimension=st.integers(1, 10_000))
def test_effective_count_matches_the_selection_size(kind: SelectionKind, density: float, dimension: int) -> None:
    requested = num_coordinates_for_density(density, dimension)
    count = kind.max_coordinates_per_round(dimension, requested)
    assert count == kind.max_coordinates_per_round(dimension, count)
    sizes = {select(kind, 1, round_, dimension, count).size for round_ in range(1, 5)}
    assert count - 1 <= min(sizes) <= max(sizes) <= count
    if kind in (SelectionKind.SWEEP, SelectionKind.RANGE):
        assert count <= requested


@pytest.mark.parametrize("density", [0.5, 0.25, 0.2, 0.1, 0.05, 0.01])
def test_sweep_achieves_common_densities_for_any_model_size(density: float) -> None:
    for dimension in range(1000, 1100):
        count = SelectionKind.SWEEP.max_coordinates_per_round(
            dimension, num_coordinates_for_density(density, dimension)
        )
        assert abs(count - density * dimension) < 1


# --- all kinds


@settings(max_examples=60, deadline=None)
@given(kind=st.sampled_from(SHARED_KINDS), seed=st.integers(0, MAX64), round=st.integers(1, MAX64), shape=shapes())
def test_selection_is_sorted_and_in_range(kind: SelectionKind, seed: int, round: int, shape: tuple[int, int]) -> None:
    dimension, count = shape
    selected = select(kind, seed, round, dimension, count)
    assert selected.dtype == np.int64
    assert selected.ndim == 1
    assert selected.size > 0
    assert selected[0] >= 0
    assert selected[-1] < dimension
    assert np.all(np.diff(selected) > 0)
    assert np.array_equal(selected, select(kind, seed, round, dimension, count))
    if kind is SelectionKind.RANDOM:
        assert selected.size == count
    elif kind is SelectionKind.SWEEP:
        shortest = dimension // rounds_to_cover_model(dimension, count)
        assert selected.size in (shortest, shortest + 1)
        assert selected.size <= count


@pytest.mark.parametrize("kind", SHARED_KINDS)
@pytest.mark.parametrize(
    ("seed", "round", "dimension", "count", "word"),
    [
        (-1, 1, 10, 2, "seed"),
        (1 << 64, 1, 10, 2, "seed"),
        (0, 0, 10, 2, "round"),
        (0, 1 << 64, 10, 2, "round"),
        (0, 1, 0, 1, "dimension"),
        (0, 1, (1 << 40) + 1, 1, "dimension"),
        (0, 1, 10, 0, "count"),
        (0, 1, 10, 11, "count"),
    ],
)
def test_arguments_out_of_range(
    kind: SelectionKind, seed: int, round: int, dimension: int, count: int, word: str
) -> None:
    for function in (select_indexer, selection_checksum):
        with pytest.raises(ConfigError, match=word):
            function(kind, seed, round, dimension, count)


@pytest.mark.parametrize("kind", [SelectionKind.RANDOM, SelectionKind.SWEEP])
def test_selection_memory_does_not_grow_with_the_dimension(kind: SelectionKind) -> None:
    tracemalloc.start()
    try:
        selected = select(kind, 7, 3, 10**9, 1000)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert selected.size == 1000
    assert peak < 300_000
    assert selected[-1] > 10**8


# --- random


@pytest.mark.extended
def test_random_takes_each_coordinate_and_each_pair_equally_often() -> None:
    dimension, count, rounds = 20, 6, 1500
    picked = np.zeros((rounds, dimension))
    for round in range(1, rounds + 1):
        picked[round - 1, select(SelectionKind.RANDOM, 1, round, dimension, count)] = 1
    probability = count / dimension
    pair_probability = probability * (count - 1) / (dimension - 1)
    together = picked.T @ picked / rounds
    deviation = math.sqrt(probability * (1 - probability) / rounds)
    assert np.all(np.abs(np.diag(together) - probability) < 4.5 * deviation)
    pairs = together[np.triu_indices(dimension, 1)]
    assert np.all(
        np.abs(pairs - pair_probability) < 4.5 * math.sqrt(pair_probability * (1 - pair_probability) / rounds)
    )


# --- sweep


@settings(max_examples=50, deadline=None)
@given(shape=shapes(400), seed=st.integers(0, MAX64), first=st.integers(1, 10**6))
def test_consecutive_rounds_cover_each_coordinate_exactly_once(shape: tuple[int, int], seed: int, first: int) -> None:
    dimension, count = shape
    length = rounds_to_cover_model(dimension, count)
    assert length == math.ceil(dimension / count)
    chosen = [select(SelectionKind.SWEEP, seed, first + i, dimension, count) for i in range(length + 1)]
    assert np.array_equal(np.sort(np.concatenate(chosen[:-1])), np.arange(dimension))
    assert np.array_equal(chosen[-1], chosen[0])
    sizes = {selection.size for selection in chosen}
    assert max(sizes) <= count
    assert max(sizes) - min(sizes) <= 1


def scalar_offset(group: int, length: int, seed: int, round: int) -> int:
    """Return the selected offset within a group of `length` coordinates, following proto/SPEC.md."""
    key = derive_key(seed, 2, 0)
    t = (group * key.multipliers[0] + key.addends[0]) % (1 << 32)
    t = (t ^ (t >> 16)) * 0x7FEB352D % (1 << 32)
    t = (t ^ (t >> 15)) * 0x846CA68B % (1 << 32)
    return (((t >> 16) * length >> 16) + round) % length


@settings(max_examples=50, deadline=None)
@given(
    length=st.one_of(st.integers(1, 300), st.integers(1, 1 << 40)),
    seed=st.integers(0, MAX64),
    round=st.integers(1, MAX64),
    data=st.data(),
)
def test_sweep_matches_the_scalar_reference(length: int, seed: int, round: int, data: st.DataObject) -> None:
    last = (1 << 40) // length
    first = data.draw(st.integers(0, last))
    groups = range(first, min(first + 5, last + 1))
    expected = [group * length + scalar_offset(group, length, seed, round) for group in groups]
    assert sweep_indices(groups, length, seed, round).tolist() == expected


def test_sweep_is_independent_of_chunking() -> None:
    unchunked = sweep_indices(range(40_000), 7, 3, 5)
    chunked = np.concatenate([sweep_indices(range(i, i + 1000), 7, 3, 5) for i in range(0, 40_000, 1000)])
    assert np.array_equal(unchunked, chunked)


@pytest.mark.extended
@pytest.mark.parametrize("length", [2, 10, 100, 1000])
def test_sweep_offsets_are_uniform_and_independent(length: int) -> None:
    """The test covers single offsets, offsets of nearby groups, and offsets under successive seeds."""
    groups, seeds, cells = 20_000, 40, min(length, 20)
    single, close, across = np.zeros(cells), np.zeros((3, cells, cells)), np.zeros((cells, cells))
    before: NDArray[np.int64] | None = None
    for seed in range(seeds):
        cell = (sweep_indices(range(groups), length, seed, 1) % length) * cells // length
        single += np.bincount(cell, minlength=cells)
        for i, distance in enumerate((1, 2, 64)):
            np.add.at(close[i], (cell[:-distance], cell[distance:]), 1)
        if before is not None:
            np.add.at(across, (before, cell), 1)
        before = cell
    for counts in (single, *close, across):
        expected, freedom = counts.sum() / counts.size, counts.size - 1
        chi_square = float(((counts - expected) ** 2).sum()) / expected
        assert abs(chi_square - freedom) < 4.5 * math.sqrt(2 * freedom)


# --- test vectors in proto/SPEC.md


def table(heading: str) -> list[list[str]]:
    """Return the body rows of the table under `heading` in proto/SPEC.md."""
    section = DOCUMENT.read_text(encoding="utf-8").split(f"### {heading}\n", 1)[1].split("\n#", 1)[0]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip().strip("`") for cell in row.strip("|").split("|")] for row in rows[2:]]


def numbers(cell: str) -> list[int]:
    return [int(word, 0) for word in re.findall(r"0x[0-9a-fA-F]+|\d+", cell)]


def test_documented_keys() -> None:
    rows = table("Keys")
    assert len(rows) >= 3
    for purpose, seed, number, multipliers, addends in rows:
        key = derive_key(int(seed, 0), int(purpose), int(number, 0))
        assert list(key.multipliers[:3]) == numbers(multipliers)
        assert list(key.addends[:3]) == numbers(addends)


def test_documented_permutations() -> None:
    rows = table("Permutations")
    assert len(rows) >= 8
    for n, purpose, seed, number, positions, images in rows:
        key = derive_key(int(seed, 0), int(purpose), int(number, 0))
        assert permute(np.array(numbers(positions)), int(n), key).tolist() == numbers(images)


def test_documented_selections() -> None:
    rows = table("Selections")
    assert len(rows) >= 10
    assert {row[0] for row in rows} == {kind.value for kind in SelectionKind if kind is not SelectionKind.TOPK}
    for kind, seed, round, dimension, count, first, size, crc in rows:
        selected = select(SelectionKind(kind), int(seed, 0), int(round), int(dimension), int(count))
        assert selected[: len(numbers(first))].tolist() == numbers(first)
        assert selected.size == int(size)
        assert zlib.crc32(selected.astype("<i8")) == int(crc, 16)


def test_documented_checksums() -> None:
    rows = table("Checksums")
    assert {row[0] for row in rows} == {kind.value for kind in SelectionKind if kind is not SelectionKind.TOPK}
    for kind, seed, round, dimension, count, checksum in rows:
        arguments = (int(seed, 0), int(round), int(dimension), int(count))
        assert selection_checksum(SelectionKind(kind), *arguments) == int(checksum, 16)


def test_plans_with_the_same_selection_share_cached_indices() -> None:
    """A process that simulates many workers computes each selection only once."""
    plan = RoundPlan(3, RoundKind.TRAIN, SelectionKind.RANDOM, 50, WireDtype.FLOAT32)
    again = RoundPlan(3, RoundKind.TRAIN, SelectionKind.RANDOM, 50, WireDtype.BFLOAT16)
    first = plan.indexer(7, 1000)
    assert isinstance(first, np.ndarray)
    assert again.indexer(7, 1000) is first
    np.testing.assert_array_equal(first, select(SelectionKind.RANDOM, 7, 3, 1000, 50))
    assert not np.array_equal(as_indices(plan.indexer(8, 1000)), first)
    assert not np.array_equal(as_indices(replace(plan, round=4).indexer(7, 1000)), first)
