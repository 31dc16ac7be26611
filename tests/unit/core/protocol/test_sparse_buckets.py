"""Tests of the message of a top-k bucket: round trips and the rejection of malformed messages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from loscar_core.compression.index_coding import encode_indices
from loscar_core.protocol.sparse_buckets import decode_sparse_indices, encode_sparse_bucket

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.errors import DivergedError, LoscarError, MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_proto.rpc.stream import MAX_ASSEMBLED_BYTES

SPAN = TransferSizes().top_k_bucket_size
BUCKET = Bucket(1, SPAN, 2 * SPAN - 5)


def decode_sparse_bucket(
    message: Contribution | AggregateChunk, bucket: Bucket, wire_dtype: WireDtype, max_magnitude: float = np.inf
) -> tuple[np.ndarray, np.ndarray]:
    indices = decode_sparse_indices(message, bucket)
    return indices, decode(message.values, wire_dtype, indices.size, max_magnitude)


def random_selection(count: int, seed: int = 0, bucket: Bucket = BUCKET) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    indices = np.sort(rng.choice(bucket.size, count, replace=False)).astype(np.int64) + bucket.start
    return indices, rng.normal(size=count).astype(np.float32)


EMPTY = AggregateChunk(1, BUCKET.index, b"")


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("count", [0, 1, 700, 5000])
def test_bucket_round_trip_preserves_indices_and_values(dtype: WireDtype, count: int) -> None:
    indices, values = random_selection(count)
    message = encode_sparse_bucket(EMPTY, BUCKET, indices, values, dtype)
    decoded_indices, decoded = decode_sparse_bucket(message, BUCKET, dtype)
    np.testing.assert_array_equal(decoded_indices, indices)
    assert decoded_indices.dtype == np.int64
    assert decoded.tobytes() == decode(encode(values, dtype), dtype, count).tobytes()


def test_largest_bucket_fits_into_a_message_of_the_transport() -> None:
    bucket = Bucket(0, 0, SPAN)
    message = encode_sparse_bucket(EMPTY, bucket, np.arange(SPAN), np.ones(SPAN, np.float32), WireDtype.FLOAT32)
    assert len(message.values) < MAX_ASSEMBLED_BYTES


CORRUPTIONS: dict[str, Callable[[AggregateChunk], AggregateChunk]] = {
    "higher count": lambda m: replace(m, count=m.count + 1),
    "negative count": lambda m: replace(m, count=-1),
    "huge count": lambda m: replace(m, count=1 << 63),
    "indices without values": lambda m: replace(m, count=0, values=b""),
    "values without indices": lambda m: replace(m, count=0),
    "truncated indices": lambda m: replace(m, indices=m.indices[:-1]),
    "indices beyond the bucket": lambda m: replace(m, indices=encode_indices(np.arange(SPAN - m.count, SPAN), SPAN)),
}


@pytest.mark.parametrize("case", CORRUPTIONS)
def test_inconsistent_message_is_rejected(case: str) -> None:
    message = encode_sparse_bucket(EMPTY, BUCKET, *random_selection(700), WireDtype.FLOAT32)
    with pytest.raises(MalformedMessageError):
        decode_sparse_bucket(CORRUPTIONS[case](message), BUCKET, WireDtype.FLOAT32)


@pytest.mark.parametrize("value", [np.nan, np.inf, 11.0])
def test_value_beyond_the_limit_is_rejected(value: float) -> None:
    message = encode_sparse_bucket(EMPTY, BUCKET, *random_selection(1), WireDtype.FLOAT32)
    with pytest.raises(DivergedError):
        decode_sparse_bucket(replace(message, values=np.float32(value).tobytes()), BUCKET, WireDtype.FLOAT32, 10.0)


@settings(max_examples=200, deadline=None)
@given(values=st.binary(max_size=64), indices=st.binary(max_size=64), count=st.integers(0, 41))
def test_random_message_is_rejected_or_decodes_to_valid_indices(values: bytes, indices: bytes, count: int) -> None:
    try:
        message = AggregateChunk(1, 0, values, b"", indices, count)
        decoded_indices, decoded = decode_sparse_bucket(message, Bucket(0, 0, 40), WireDtype.FLOAT32)
    except LoscarError:
        return
    assert decoded_indices.size == decoded.size == count
    assert set(decoded_indices) <= set(range(40))
