"""Tests of the compression of indices: round trips, size relative to the entropy, and malformed payloads."""

from __future__ import annotations

import math
import tracemalloc
import zlib

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from loscar_core.compression.index_coding import MAX_SPAN, decode_indices, encode_indices
from loscar_core.errors import MalformedMessageError

SPAN = 1 << 22


def deflate(data: bytes) -> bytes:
    compressor = zlib.compressobj(wbits=-zlib.MAX_WBITS)
    return compressor.compress(data) + compressor.flush()


def entropy_bytes(count: int) -> float:
    """Return the number of bytes needed to tell apart all ways to choose `count` indices out of SPAN."""
    return (math.lgamma(SPAN + 1) - math.lgamma(count + 1) - math.lgamma(SPAN - count + 1)) / math.log(256)


@settings(max_examples=60, deadline=None)
@given(members=st.sets(st.one_of(st.integers(0, 300), st.integers(0, MAX_SPAN - 1)), max_size=50))
@example(members={MAX_SPAN - 1})
@example(members=set(range(1000)))
def test_round_trip_preserves_the_indices(members: set[int]) -> None:
    indices = np.array(sorted(members), np.int64)
    payload = encode_indices(indices, MAX_SPAN)
    for data in (payload, memoryview(b"x" + payload)[1:]):
        decoded = decode_indices(data, indices.size, MAX_SPAN)
        assert decoded.dtype == np.int64
        assert decoded.tolist() == indices.tolist()


@pytest.mark.parametrize(("density", "limit"), [(1e-3, 1.03), (1e-2, 1.06), (0.1, 1.03), (0.5, 1.15)])
def test_uniform_indices_need_little_more_than_their_entropy(density: float, limit: float) -> None:
    indices = np.flatnonzero(np.random.default_rng(5).random(SPAN) < density)
    payload = encode_indices(indices, SPAN)
    assert np.array_equal(decode_indices(payload, indices.size, SPAN), indices)
    assert len(payload) <= limit * entropy_bytes(indices.size)


def test_clustered_indices_need_fewer_bytes_than_uniform_indices() -> None:
    rng = np.random.default_rng(6)
    clustered = np.unique((rng.integers(0, 40, 4000) << 15) + rng.integers(0, 400, 4000))
    assert len(encode_indices(clustered, SPAN)) < 0.5 * entropy_bytes(clustered.size)


@pytest.mark.parametrize(
    ("indices", "span"), [([-1, 2], 10), ([2, 10], 10), ([3, 3], 10), ([0, 7, 6, 9], 10), ([MAX_SPAN], MAX_SPAN + 1)]
)
def test_encode_rejects_unsorted_or_out_of_range_indices(indices: list[int], span: int) -> None:
    with pytest.raises(MalformedMessageError, match="strictly increasing and in"):
        encode_indices(np.array(indices), span)


PLANES = bytes([5, 6, 4]) + bytes(9)


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (b"", "exactly 3"),
        (b"\xff" * 8, "cannot be decompressed"),
        (deflate(PLANES)[:-1], "exactly 3"),
        (deflate(PLANES) + b"\0", "exactly 3"),
        (deflate(PLANES[:-1]), "exactly 3"),
        (deflate(PLANES + b"\0"), "exactly 3"),
        (deflate(bytes([5, 6, 5]) + bytes(9)), "index 18 lies outside"),
        (deflate(b"\xff" * 12), "outside"),
    ],
)
def test_decode_rejects_malformed_payloads(payload: bytes, message: str) -> None:
    assert decode_indices(deflate(PLANES), 3, 18).tolist() == [5, 12, 17]
    with pytest.raises(MalformedMessageError, match=message):
        decode_indices(payload, 3, 18)


def test_decode_allocates_no_more_than_the_announced_indices_need() -> None:
    payload = deflate(bytes(1_000_000))
    tracemalloc.start()
    try:
        with pytest.raises(MalformedMessageError):
            decode_indices(payload, 1000, MAX_SPAN)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 200_000
