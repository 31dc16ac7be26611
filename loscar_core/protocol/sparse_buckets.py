"""Encodes and decodes the buckets of top-k rounds, whose messages contain indices as well as values.

A top-k bucket is a range of coordinates, of which the sender may send any subset. Its message holds the values in
coordinate order, and their compressed indices relative to the start of the bucket.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TypeVar

import numpy as np

from loscar_core.compression.dtypes import WireDtype, encode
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


def decode_sparse_indices(message: Contribution | AggregateChunk, bucket: Bucket) -> Indices:
    """Return the `message.count` ascending int64 coordinates of a top-k message.

    Raises:
        MalformedMessageError: If the count and the indices do not match each other or the bucket.
    """
    if not 0 <= message.count <= bucket.size or bool(message.count) != bool(message.values):
        raise MalformedMessageError(f"bucket {bucket.index}: {message.count} values of {bucket.size} coordinates")
    if not (message.count or message.indices):
        return np.empty(0, np.int64)
    return decode_indices(message.indices, message.count, bucket.size) + bucket.start
