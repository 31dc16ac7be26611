"""Tests of the Rice coding of indices: round trips, size relative to the entropy, and malformed payloads."""

from __future__ import annotations

import math
import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.compression.rice_coding import MAX_SPAN, decode_indices, encode_indices
from loscar_core.errors import MalformedMessageError


def array(*values: int) -> NDArray[np.int64]:
    return np.array(values, dtype=np.int64)


def entropy_bits(span: int, count: int) -> float:
    """Return log2 of the number of ways to choose `count` indices out of `span`."""
    chosen = math.lgamma(span + 1) - math.lgamma(count + 1) - math.lgamma(span - count + 1)
    return chosen / math.log(2)


@st.composite
def index_sets(draw: st.DrawFn) -> tuple[NDArray[np.int64], int]:
    span = draw(st.one_of(st.integers(1, 300), st.integers(1, MAX_SPAN)))
    members = draw(st.sets(st.integers(0, span - 1), max_size=50))
    return np.array(sorted(members), dtype=np.int64), span


@settings(max_examples=60, deadline=None)
@given(case=index_sets())
def test_round_trip(case: tuple[NDArray[np.int64], int]) -> None:
    indices, span = case
    payload = encode_indices(indices, span)
    for data in (payload, memoryview(bytearray(b"x" + payload))[1:]):
        decoded = decode_indices(data, indices.size, span)
        assert decoded.dtype == np.int64
        assert decoded.tolist() == indices.tolist()


@pytest.mark.parametrize(
    "indices",
    [
        array(),
        array(0),
        array(MAX_SPAN - 1),
        array(0, MAX_SPAN - 1),
        np.arange(1000, dtype=np.int64),
        np.arange(0, 1 << 20, 77, dtype=np.int64) + (1 << 31),
        np.concatenate([np.arange(500), array(MAX_SPAN - 3), np.arange(MAX_SPAN - 2, MAX_SPAN)]),
    ],
    ids=["none", "first", "last", "both-ends", "dense", "even", "clusters"],
)
def test_round_trip_of_extreme_index_sets(indices: NDArray[np.int64]) -> None:
    payload = encode_indices(indices, MAX_SPAN)
    assert np.array_equal(decode_indices(payload, indices.size, MAX_SPAN), indices)


@pytest.mark.parametrize(
    ("indices", "payload"),
    [
        # Gaps 0, 0, 0, 0: parameter 0, four one bits.
        (array(0, 1, 2, 3), bytes([0, 0b1111])),
        # Gaps 1, 2, 0: parameter 0, the bitmap of the indices.
        (array(1, 4, 5), bytes([0, 0b110010])),
        # Gaps 5, 6, 4: parameter 2; low bits 1, 2, 0 in two planes; quotients 1, 1, 1.
        (array(5, 12, 17), bytes([2, 0b001, 0b010, 0b101010])),
        # Gap 1000: parameter 9; one low byte and one bit plane; quotient 1.
        (array(1000), bytes([9, 1000 & 0xFF, (1000 >> 8) & 1, 0b10])),
    ],
)
def test_encoding_matches_hand_computed_payloads(indices: NDArray[np.int64], payload: bytes) -> None:
    assert encode_indices(indices, 2000) == payload
    assert decode_indices(payload, indices.size, 2000).tolist() == indices.tolist()


@pytest.mark.parametrize(
    ("density", "limit"), [(1e-4, 1.05), (1e-3, 1.03), (1e-2, 1.02), (0.05, 1.02), (0.1, 1.02), (0.5, 1.01)]
)
def test_payload_size_is_close_to_the_entropy(density: float, limit: float) -> None:
    span = 1 << 22
    count = int(span * density)
    indices = np.sort(np.random.default_rng(5).choice(span, count, replace=False)).astype(np.int64)
    payload = encode_indices(indices, span)
    assert np.array_equal(decode_indices(payload, count, span), indices)
    assert 8 * len(payload) <= limit * entropy_bits(span, count)


def reference_encoding(gaps: list[int], parameter: int) -> bytes:
    """Encode `gaps` bit by bit, following the docstring of the `rice_coding` module."""
    num_bytes = parameter // 8
    fields = [bytes([parameter]), *(bytes(gap >> 8 * plane & 0xFF for gap in gaps) for plane in range(num_bytes))]
    planes = [[gap >> bit & 1 for gap in gaps] for bit in range(8 * num_bytes, parameter)]
    for bits in (*planes, [bit for gap in gaps for bit in (*([0] * (gap >> parameter)), 1)]):
        number = sum(bit << shift for shift, bit in enumerate(bits))
        fields.append(number.to_bytes(-(-len(bits) // 8), "little"))
    return b"".join(fields)


@pytest.mark.parametrize("mean", [0.3, 3, 90, 9000])
@pytest.mark.parametrize("count", [8191, 8192, 8193, 16390])
def test_blockwise_encoding_matches_the_reference(count: int, mean: float) -> None:
    gaps = np.random.default_rng(count).geometric(1 / (1 + mean), count) - 1
    gaps[count // 2] = 100_000
    indices = np.cumsum(gaps + 1) - 1
    payload = encode_indices(indices, MAX_SPAN)
    assert payload == reference_encoding(gaps.tolist(), payload[0])
    assert np.array_equal(decode_indices(payload, count, MAX_SPAN), indices)
    for wrong in (payload[: -len(payload) // 4], payload + b"\1"):
        with pytest.raises(MalformedMessageError):
            decode_indices(wrong, count, MAX_SPAN)


def test_clustered_indices_need_fewer_bits_than_uniform_indices() -> None:
    rng = np.random.default_rng(6)
    clustered = np.unique((rng.integers(0, 40, 4000) << 15) + rng.integers(0, 400, 4000)).astype(np.int64)
    payload = encode_indices(clustered, 1 << 22)
    assert np.array_equal(decode_indices(payload, clustered.size, 1 << 22), clustered)
    assert 8 * len(payload) < 0.95 * entropy_bits(1 << 22, clustered.size)


@settings(max_examples=50, deadline=None)
@given(gaps=st.lists(st.one_of(st.integers(0, 40), st.integers(0, 1 << 24)), min_size=1, max_size=60))
def test_rice_parameter_minimizes_the_size(gaps: list[int]) -> None:
    indices = np.cumsum(np.array(gaps, dtype=np.int64) + 1) - 1
    parameter = encode_indices(indices, MAX_SPAN)[0]
    sizes = [len(gaps) * (r + 1) + sum(gap >> r for gap in gaps) for r in range(32)]
    assert parameter == sizes.index(min(sizes))


# --- invalid input


@pytest.mark.parametrize(
    "indices", [array(-1, 2), array(2, 10), array(3, 3), array(4, 2), array(0, 7, 6, 9), array(1, -2, 3)]
)
def test_encode_rejects_unsorted_or_out_of_range_indices(indices: NDArray[np.int64]) -> None:
    with pytest.raises(MalformedMessageError, match=r"outside|increasing"):
        encode_indices(indices, 10)


@pytest.mark.parametrize("indices", [np.zeros((1, 1), dtype=np.int64), np.zeros(1, dtype=np.int32), np.zeros(1)])
def test_encode_rejects_wrong_dtype_or_shape(indices: NDArray[np.int64]) -> None:
    with pytest.raises(MalformedMessageError, match="1-D int64"):
        encode_indices(indices, 10)


@pytest.mark.parametrize("span", [0, -1, MAX_SPAN + 1])
def test_span_out_of_range(span: int) -> None:
    with pytest.raises(MalformedMessageError, match="span"):
        encode_indices(array(0), span)
    with pytest.raises(MalformedMessageError, match="span"):
        decode_indices(b"\0\1", 1, span)


def test_decode_rejects_impossible_counts() -> None:
    with pytest.raises(MalformedMessageError, match="count"):
        decode_indices(b"", -1, 10)
    with pytest.raises(MalformedMessageError, match="count"):
        decode_indices(bytes(44), 11, 10)
    with pytest.raises(MalformedMessageError, match="bytes of indices"):
        decode_indices(b"\0", 0, 10)
    payload = encode_indices(array(1, 5, 8), 10)
    for count in (2, 4):
        with pytest.raises(MalformedMessageError):
            decode_indices(payload, count, 10)


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"", "parameter"),
        (bytes([32, 1, 1, 1, 1, 0b111]), "parameter"),
        (bytes([255, 0b111]), "parameter"),
        (bytes([2, 0b001, 0b010]), "cannot hold"),
        (bytes([2, 0b001, 0b010, 0b101010, 0, 1]), "cannot hold"),
        (bytes([2, 0b001, 0b010, 0b101000]), "2 of 3"),
        (bytes([2, 0b001, 0b010, 0b111010]), "4 of 3"),
        (bytes([2, 0b001, 0b1010, 0b101010]), "padding"),
        (bytes([2, 0b10000001, 0b010, 0b101010]), "padding"),
        (bytes([2, 0b111, 0b111, 0b1101000]), "outside"),
    ],
)
def test_decode_rejects_malformed_payloads(payload: bytes, message: str) -> None:
    assert decode_indices(bytes([2, 0b001, 0b010, 0b101010]), 3, 18).tolist() == [5, 12, 17]
    with pytest.raises(MalformedMessageError, match=message):
        decode_indices(payload, 3, 18)


def test_decode_rejects_a_trailing_zero_byte() -> None:
    # Otherwise, one selection would have two valid payloads.
    with pytest.raises(MalformedMessageError, match="empty byte"):
        decode_indices(bytes([2, 0b001, 0b010, 0b101010, 0]), 3, 2000)


@settings(max_examples=100, deadline=None)
@given(
    payload=st.one_of(
        st.binary(max_size=40),
        st.builds(lambda r, rest: bytes([r]) + rest, st.integers(0, 31), st.binary(max_size=40)),
    ),
    count=st.integers(0, 60),
    span=st.one_of(st.integers(1, 500), st.integers(1, MAX_SPAN)),
)
def test_random_payload_is_rejected_or_decodes_to_valid_indices(payload: bytes, count: int, span: int) -> None:
    try:
        indices = decode_indices(payload, count, span)
    except MalformedMessageError:
        return
    assert indices.size == count
    assert np.all(np.diff(indices) > 0)
    assert not count or (indices[0] >= 0 and indices[-1] < span)


@settings(max_examples=50, deadline=None)
@given(case=index_sets(), data=st.data())
def test_flipped_bit_never_yields_invalid_indices(case: tuple[NDArray[np.int64], int], data: st.DataObject) -> None:
    indices, span = case
    payload = bytearray(encode_indices(indices, span))
    if not payload:
        return
    bit = data.draw(st.integers(0, 8 * len(payload) - 1))
    payload[bit // 8] ^= 1 << (bit % 8)
    try:
        decoded = decode_indices(bytes(payload), indices.size, span)
    except MalformedMessageError:
        return
    assert decoded.tolist() != indices.tolist()
    assert np.all(np.diff(decoded) > 0)
    assert decoded[0] >= 0
    assert decoded[-1] < span


@pytest.mark.parametrize("parameter", [0, 7, 31])
def test_malformed_payload_allocates_little_memory(parameter: int) -> None:
    tracemalloc.start()
    try:
        for count in (1, 1000, MAX_SPAN):
            for fill in (b"\xff", b"\0", b"\1"):
                with pytest.raises(MalformedMessageError):
                    decode_indices(bytes([parameter]) + fill * 10_000, count, MAX_SPAN)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2_000_000
