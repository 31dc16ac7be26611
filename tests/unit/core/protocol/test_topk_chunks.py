"""Tests of the chunks of a top-k bucket: round trips and the rejection of malformed chunks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.index_coding import encode_indices
from loscar_core.errors import DivergedError, LoscarError, MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.messages import AggregateChunk
from loscar_core.protocol.topk_chunks import SparseBucket, SparseChunk, encode_sparse_chunks
from loscar_core.protocol.transfer_sizes import TransferSizes

SPAN = TransferSizes().top_k_bucket_size
BUCKET = Bucket(1, SPAN, 2 * SPAN - 5)


def random_selection(count: int, seed: int = 0, bucket: Bucket = BUCKET) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    indices = np.sort(rng.choice(bucket.size, count, replace=False)).astype(np.int64) + bucket.start
    return indices, rng.normal(size=count).astype(np.float32)


def message(chunk: SparseChunk, bucket: Bucket = BUCKET) -> AggregateChunk:
    return AggregateChunk(1, bucket.index, chunk.offset, chunk.values, b"", chunk.indices, chunk.base, chunk.total)


def reassemble(chunks: list[SparseChunk], dtype: WireDtype, bucket: Bucket = BUCKET) -> tuple[np.ndarray, np.ndarray]:
    receiver = SparseBucket(bucket, dtype, chunks[0].total)
    for chunk in chunks:
        assert not receiver.is_complete
        receiver.add(message(chunk, bucket))
    assert receiver.is_complete
    return receiver.concatenate()


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize(("count", "message_bytes"), [(0, 4096), (1, 4096), (700, 1), (5000, 4096), (5000, 1 << 18)])
def test_bucket_round_trip_preserves_indices_and_values(dtype: WireDtype, count: int, message_bytes: int) -> None:
    indices, values = random_selection(count)
    chunks = list(encode_sparse_chunks(BUCKET, indices, values, dtype, message_bytes))
    assert [chunk.offset for chunk in chunks] == list(np.cumsum([0, *(chunk.count for chunk in chunks)]))[:-1]
    assert sum(chunk.count for chunk in chunks) == count
    assert all(len(chunk.values) + len(chunk.indices) <= message_bytes for chunk in chunks) or message_bytes == 1
    decoded_indices, decoded = reassemble(chunks, dtype)
    np.testing.assert_array_equal(decoded_indices, indices)
    assert decoded_indices.dtype == np.int64
    expected = [
        decode(encode(values[chunk.offset : chunk.offset + chunk.count], dtype), dtype, chunk.count) for chunk in chunks
    ]
    assert decoded.tobytes() == np.concatenate(expected).tobytes()


def test_chunking_adds_little_to_the_size_of_the_indices() -> None:
    """The indices of a chunk are relative to the previous chunk, not to the start of the bucket."""
    indices, values = random_selection(200_000)
    chunks = list(encode_sparse_chunks(BUCKET, indices, values, WireDtype.INT8, 1 << 13))
    unchunked_size = len(encode_indices(indices - BUCKET.start, BUCKET.size))
    assert len(chunks) > 20
    assert sum(len(chunk.indices) for chunk in chunks) < 1.04 * unchunked_size  # Each has its Huffman tables.


def test_fully_selected_bucket_needs_almost_no_bytes_for_its_indices() -> None:
    bucket = Bucket(0, 0, 10_000)
    (chunk,) = encode_sparse_chunks(bucket, np.arange(10_000), np.ones(10_000, np.float32), WireDtype.FLOAT32, 1 << 20)
    assert len(chunk.indices) < 200
    assert reassemble([chunk], WireDtype.FLOAT32, bucket)[0].size == 10_000


def test_encode_rejects_invalid_indices() -> None:
    indices, values = random_selection(20)
    for bad in (indices[::-1].copy(), indices - 2 * SPAN, indices + SPAN, np.repeat(indices, 2)[:20]):
        with pytest.raises(MalformedMessageError):
            list(encode_sparse_chunks(BUCKET, bad, values, WireDtype.FLOAT32, 4096))


INDICES, VALUES = random_selection(1024)
FIRST, SECOND = encode_sparse_chunks(BUCKET, INDICES, VALUES, WireDtype.FLOAT32, 3500)
CORRUPTIONS: dict[str, Callable[[AggregateChunk], AggregateChunk]] = {
    "no indices": lambda m: replace(m, indices=b""),
    "wrong total": lambda m: replace(m, total=m.total + 1),
    "wrong offset": lambda m: replace(m, offset=m.offset + 1),
    "an earlier base": lambda m: replace(m, base=m.base - 1),
    "a later base": lambda m: replace(m, base=m.base + 1),
    "zero base": lambda m: replace(m, base=0),
    "too few values": lambda m: replace(m, values=m.values[:-4]),
    "half a value": lambda m: replace(m, values=m.values[:-1]),
    "no values": lambda m: replace(m, values=b""),
    "empty": lambda m: replace(m, values=b"", indices=b""),
    "too few indices": lambda m: replace(m, indices=m.indices[:-1]),
    "too many values": lambda m: replace(m, values=bytes(4 * 1024)),
    "out of range": lambda m: replace(m, indices=encode_indices(np.arange(512) + BUCKET.size, 2 * BUCKET.size)),
    "indices end too late": lambda m: replace(
        m, indices=encode_indices(np.arange(BUCKET.stop - 512, BUCKET.stop) - m.base, BUCKET.stop - m.base)
    ),
}


@pytest.mark.parametrize(
    ("corruption", "chunk_index"),
    [(corruption, 0) for corruption in CORRUPTIONS]
    + [(corruption, 1) for corruption in CORRUPTIONS if corruption != "indices end too late"],
)
def test_malformed_chunk_is_rejected_without_changing_the_bucket(corruption: str, chunk_index: int) -> None:
    assert FIRST.count == 512
    receiver = SparseBucket(BUCKET, WireDtype.FLOAT32, 1024)
    good = [message(FIRST), message(SECOND)]
    for earlier in good[:chunk_index]:
        receiver.add(earlier)
    with pytest.raises(MalformedMessageError):
        receiver.add(CORRUPTIONS[corruption](good[chunk_index]))
    for later in good[chunk_index:]:
        receiver.add(later)
    np.testing.assert_array_equal(receiver.concatenate()[0], INDICES)
    assert receiver.concatenate()[1].tobytes() == VALUES.tobytes()
    with pytest.raises(MalformedMessageError):
        receiver.add(good[1])


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e31])
def test_non_finite_or_huge_values_are_rejected(bad: float) -> None:
    values = VALUES[:512].copy()
    values[3] = bad
    receiver = SparseBucket(BUCKET, WireDtype.FLOAT32, 1024, 1e30)
    with pytest.raises(DivergedError):
        receiver.add(replace(message(FIRST), values=values.tobytes()))
    assert receiver.filled == 0


def test_empty_bucket_accepts_exactly_one_empty_chunk() -> None:
    (empty,) = encode_sparse_chunks(BUCKET, INDICES[:0], VALUES[:0], WireDtype.INT8, 4096)
    receiver = SparseBucket(BUCKET, WireDtype.INT8, 0)
    assert not receiver.is_complete  # The empty chunk has not arrived yet.
    with pytest.raises(MalformedMessageError):
        receiver.add(replace(message(empty), indices=b"\0\1"))
    with pytest.raises(MalformedMessageError):
        receiver.add(replace(message(empty), values=b"\0\0\0\0\1"))
    receiver.add(message(empty))
    assert receiver.is_complete
    with pytest.raises(MalformedMessageError):
        receiver.add(message(empty))


@pytest.mark.parametrize("total", [-1, BUCKET.size + 1, 1 << 63])
def test_bucket_rejects_a_total_out_of_range(total: int) -> None:
    with pytest.raises(MalformedMessageError):
        SparseBucket(BUCKET, WireDtype.FLOAT32, total)


@settings(max_examples=200, deadline=None)
@given(
    values=st.binary(max_size=64),
    indices=st.binary(max_size=64),
    base=st.sampled_from([0, 1, 7, 40]),
    total=st.integers(0, 41),
    offset=st.integers(0, 3),
)
def test_random_chunk_is_rejected_or_decodes_to_valid_indices(
    values: bytes, indices: bytes, base: int, total: int, offset: int
) -> None:
    bucket = Bucket(0, 0, 40)
    try:
        receiver = SparseBucket(bucket, WireDtype.FLOAT32, total)
        receiver.add(AggregateChunk(1, 0, offset, values, b"", indices, base, total))
    except LoscarError:
        return
    decoded_indices, decoded = receiver.concatenate()
    assert decoded_indices.size == decoded.size == receiver.filled <= total
    assert np.all(np.diff(decoded_indices) > 0)
    assert not decoded_indices.size or 0 <= decoded_indices[0] <= decoded_indices[-1] < bucket.stop
