"""Messages of a part whose sender has chosen the coordinates: they come back as they were sent, and nothing else is
taken for one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.rice_coding import encode_indices
from loscar_core.errors import DivergedError, LoscarError, MalformedMessageError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.messages import AggregateChunk
from loscar_core.protocol.sizes import Sizes
from loscar_core.protocol.topk_chunks import SparseBucket, SparseChunk, encode_sparse_chunks

SPAN = Sizes().top_k_bucket_size
PART = Bucket(1, SPAN, 2 * SPAN - 5)


def chosen(count: int, seed: int = 0, part: Bucket = PART) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    indices = np.sort(rng.choice(part.size, count, replace=False)).astype(np.int64) + part.start
    return indices, rng.normal(size=count).astype(np.float32)


def message(piece: SparseChunk, part: Bucket = PART) -> AggregateChunk:
    return AggregateChunk(1, part.index, piece.offset, piece.values, b"", piece.indices, piece.base, piece.total)


def received(pieces: list[SparseChunk], kind: WireDtype, part: Bucket = PART) -> tuple[np.ndarray, np.ndarray]:
    found = SparseBucket(part, kind, pieces[0].total)
    for piece in pieces:
        assert not found.is_complete
        found.add(message(piece, part))
    assert found.is_complete
    return found.concatenate()


@pytest.mark.parametrize("kind", list(WireDtype))
@pytest.mark.parametrize(("count", "message_bytes"), [(0, 4096), (1, 4096), (700, 1), (5000, 4096), (5000, 1 << 18)])
def test_a_part_comes_back_as_it_was_sent(kind: WireDtype, count: int, message_bytes: int) -> None:
    indices, values = chosen(count)
    pieces = list(encode_sparse_chunks(PART, indices, values, kind, message_bytes))
    assert [p.offset for p in pieces] == list(np.cumsum([0, *(p.count for p in pieces)]))[:-1]
    assert sum(p.count for p in pieces) == count
    assert all(len(p.values) + len(p.indices) <= message_bytes for p in pieces) or message_bytes == 1
    found, decoded = received(pieces, kind)
    np.testing.assert_array_equal(found, indices)
    assert found.dtype == np.int64
    wanted = [decode(encode(values[p.offset : p.offset + p.count], kind), kind, p.count) for p in pieces]
    assert decoded.tobytes() == np.concatenate(wanted).tobytes()


def test_the_distance_to_the_part_s_beginning_costs_nothing() -> None:
    """Each message counts from the one before it."""
    indices, values = chosen(200_000)
    pieces = list(encode_sparse_chunks(PART, indices, values, WireDtype.INT8, 1 << 13))
    whole = len(encode_indices(indices - PART.start, PART.size))
    assert len(pieces) > 20
    assert sum(len(p.indices) for p in pieces) < 1.01 * whole


def test_a_part_of_everything_takes_a_bit_a_coordinate() -> None:
    part = Bucket(0, 0, 10_000)
    (piece,) = encode_sparse_chunks(part, np.arange(10_000), np.ones(10_000, np.float32), WireDtype.FLOAT32, 1 << 20)
    assert len(piece.indices) == 1 + 10_000 // 8
    assert received([piece], WireDtype.FLOAT32, part)[0].size == 10_000


def test_what_is_no_selection_is_not_sent() -> None:
    indices, values = chosen(20)
    for bad in (indices[::-1].copy(), indices - 2 * SPAN, indices + SPAN, np.repeat(indices, 2)[:20]):
        with pytest.raises(MalformedMessageError):
            list(encode_sparse_chunks(PART, bad, values, WireDtype.FLOAT32, 4096))


INDICES, VALUES = chosen(1024)
FIRST, SECOND = encode_sparse_chunks(PART, INDICES, VALUES, WireDtype.FLOAT32, 3500)
BENT: dict[str, Callable[[AggregateChunk], AggregateChunk]] = {
    "without coordinates": lambda m: replace(m, indices=b""),
    "another total": lambda m: replace(m, total=m.total + 1),
    "another offset": lambda m: replace(m, offset=m.offset + 1),
    "an earlier base": lambda m: replace(m, base=m.base - 1),
    "a later base": lambda m: replace(m, base=m.base + 1),
    "the part's base": lambda m: replace(m, base=0),
    "too few values": lambda m: replace(m, values=m.values[:-4]),
    "half a value": lambda m: replace(m, values=m.values[:-1]),
    "no values": lambda m: replace(m, values=b""),
    "nothing": lambda m: replace(m, values=b"", indices=b""),
    "too few indices": lambda m: replace(m, indices=m.indices[:-1]),
    "too many values": lambda m: replace(m, values=bytes(4 * 1024)),
    "out of range": lambda m: replace(m, indices=encode_indices(np.arange(512) + PART.size, 2 * PART.size)),
    "no room for the rest": lambda m: replace(
        m, indices=encode_indices(np.arange(PART.stop - 512, PART.stop) - m.base, PART.stop - m.base)
    ),
}


@pytest.mark.parametrize(
    ("what", "which"), [(what, 0) for what in BENT] + [(what, 1) for what in BENT if what != "no room for the rest"]
)
def test_a_bad_message_is_refused_and_changes_nothing(what: str, which: int) -> None:
    assert FIRST.count == 512
    found = SparseBucket(PART, WireDtype.FLOAT32, 1024)
    good = [message(FIRST), message(SECOND)]
    for earlier in good[:which]:
        found.add(earlier)
    with pytest.raises(MalformedMessageError):
        found.add(BENT[what](good[which]))
    for later in good[which:]:
        found.add(later)
    np.testing.assert_array_equal(found.concatenate()[0], INDICES)
    assert found.concatenate()[1].tobytes() == VALUES.tobytes()
    with pytest.raises(MalformedMessageError):
        found.add(good[1])


@pytest.mark.parametrize("bad", [np.nan, np.inf, 1e31])
def test_values_beyond_all_bounds_are_refused(bad: float) -> None:
    values = VALUES[:512].copy()
    values[3] = bad
    found = SparseBucket(PART, WireDtype.FLOAT32, 1024, 1e30)
    with pytest.raises(DivergedError):
        found.add(replace(message(FIRST), values=values.tobytes()))
    assert found.filled == 0


def test_indices_without_values_and_a_second_nothing() -> None:
    (nothing,) = encode_sparse_chunks(PART, INDICES[:0], VALUES[:0], WireDtype.INT8, 4096)
    found = SparseBucket(PART, WireDtype.INT8, 0)
    assert not found.is_complete  # it has not been said yet
    with pytest.raises(MalformedMessageError):
        found.add(replace(message(nothing), indices=b"\0\1"))
    with pytest.raises(MalformedMessageError):
        found.add(replace(message(nothing), values=b"\0\0\0\0\1"))
    found.add(message(nothing))
    assert found.is_complete
    with pytest.raises(MalformedMessageError):
        found.add(message(nothing))


@pytest.mark.parametrize("total", [-1, PART.size + 1, 1 << 63])
def test_more_than_there_are_coordinates_is_not_awaited(total: int) -> None:
    with pytest.raises(MalformedMessageError):
        SparseBucket(PART, WireDtype.FLOAT32, total)


@settings(max_examples=200, deadline=None)
@given(
    values=st.binary(max_size=64),
    indices=st.binary(max_size=64),
    base=st.sampled_from([0, 1, 7, 40]),
    total=st.integers(0, 41),
    offset=st.integers(0, 3),
)
def test_garbage_is_refused_or_valid(values: bytes, indices: bytes, base: int, total: int, offset: int) -> None:
    part = Bucket(0, 0, 40)
    try:
        found = SparseBucket(part, WireDtype.FLOAT32, total)
        found.add(AggregateChunk(1, 0, offset, values, b"", indices, base, total))
    except LoscarError:
        return
    where, decoded = found.concatenate()
    assert where.size == decoded.size == found.filled <= total
    assert np.all(np.diff(where) > 0)
    assert not where.size or 0 <= where[0] <= where[-1] < part.stop
