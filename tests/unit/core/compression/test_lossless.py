"""Packed values of a model."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from loscar_core.compression.lossless import pack, unpack
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.messages import SnapshotChunk, SnapshotKind

WEIGHTS = np.random.default_rng(0).normal(0, 0.02, 10_000).astype("<f4")
HALVES = (WEIGHTS.view("<u4") & 0xFFFF0000).view("<f4")


@given(st.binary(min_size=4, max_size=400).map(lambda data: data[: len(data) & ~3]))
def test_every_bit_comes_back(values: bytes) -> None:
    packed, deflated = pack(values)
    assert unpack(packed, deflated, len(values) // 4) == values


@pytest.mark.parametrize(("values", "share"), [(WEIGHTS, 0.84), (HALVES, 0.34), (np.zeros_like(WEIGHTS), 0.04)])
def test_a_model_takes_less(values: np.ndarray, share: float) -> None:
    """Of random weights, of those that came from bfloat16, and of zeros."""
    chunk = SnapshotChunk(SnapshotKind.CATCH_UP, 0, values.size, values.tobytes())
    packed = chunk.compressed()
    assert len(packed.values) < share * values.nbytes
    assert packed.decoded_values.tobytes() == values.tobytes()


PACKED, DEFLATED = pack(WEIGHTS.tobytes())


@pytest.mark.parametrize(
    ("packed", "deflated", "most"),
    [
        pytest.param(PACKED, DEFLATED, WEIGHTS.size - 1, id="more values than there may be"),
        pytest.param(PACKED[:-1], DEFLATED, WEIGHTS.size, id="a value without one of its bytes"),
        pytest.param(PACKED, DEFLATED - 1, WEIGHTS.size, id="another length"),
        pytest.param(PACKED + PACKED[-WEIGHTS.size :], DEFLATED, WEIGHTS.size, id="five bytes a value"),
        pytest.param(b"", 0, WEIGHTS.size, id="nothing"),
        pytest.param(WEIGHTS.tobytes(), DEFLATED, WEIGHTS.size, id="noise"),
    ],
)
def test_what_was_not_packed_so_is_refused(packed: bytes, deflated: int, most: int) -> None:
    with pytest.raises(MalformedMessageError):
        unpack(packed, deflated, most)
