"""Encodes and decodes the buckets of top-k rounds, whose messages contain indices as well as values.

A top-k bucket is a range of coordinates, of which the sender may send any subset. Its message holds the values in
coordinate order, and their compressed indices relative to the start of the bucket.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TypeVar

import numpy as np

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.index_coding import decode_indices, encode_indices
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import AggregateChunk, Contribution
from loscar_core.selection.selectors import Indices

M = TypeVar("M", Contribution, AggregateChunk)


def encode_sparse_bucket(empty: M, bucket: Bucket, indices: Indices, values: Floats, wire_dtype: WireDtype) -> M:
    """Return a copy of the message `empty` with the top-k values of one bucket.

    Args:
        indices: Strictly increasing int64 coordinates in [bucket.start, bucket.stop).
        values: Finite float32 value of each coordinate. A float32 payload is a view of this array.

    Raises:
        MalformedMessageError: If the coordinates are out of range or not increasing.
    """
    if not indices.size:
        return empty
    coded = encode_indices(indices - bucket.start, bucket.size)
    return replace(empty, values=encode(values, wire_dtype), indices=coded, count=indices.size)


def decode_sparse_bucket(
    message: Contribution | AggregateChunk, bucket: Bucket, wire_dtype: WireDtype, max_magnitude: float = math.inf
) -> tuple[Indices, Floats]:
    """Return the ascending int64 coordinates of a top-k message and their float32 values, which may be a view of it.

    Raises:
        MalformedMessageError: If the count, the indices and the values do not match each other or the bucket.
        DivergedError: If a value is not finite or exceeds `max_magnitude`.
    """
    if not 0 <= message.count <= bucket.size:
        raise MalformedMessageError(f"bucket {bucket.index}: {message.count} values of {bucket.size} coordinates")
    if not (message.count or message.values or message.indices):
        return np.empty(0, np.int64), np.empty(0, np.float32)
    values = decode(message.values, wire_dtype, message.count, max_magnitude)
    return decode_indices(message.indices, message.count, bucket.size) + bucket.start, values
