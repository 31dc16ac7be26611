"""Tests of the lossless compression of model snapshots."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.messages import SnapshotChunk, SnapshotKind, pack_lossless, unpack_lossless

WEIGHTS = np.random.default_rng(0).normal(0, 0.02, 10_000).astype("<f4")
BFLOAT16_WEIGHTS = (WEIGHTS.view("<u4") & 0xFFFF0000).view("<f4")


@given(st.binary(min_size=4, max_size=400).map(lambda data: data[: len(data) & ~3]))
def test_pack_round_trip_is_bit_exact(values: bytes) -> None:
    packed, deflated = pack_lossless(values)
    assert unpack_lossless(packed, deflated, len(values) // 4) == values


@pytest.mark.parametrize(
    ("values", "max_ratio"), [(WEIGHTS, 0.84), (BFLOAT16_WEIGHTS, 0.34), (np.zeros_like(WEIGHTS), 0.04)]
)
def test_compression_shrinks_float32_weights_bfloat16_weights_and_zeros(values: np.ndarray, max_ratio: float) -> None:
    chunk = SnapshotChunk(SnapshotKind.CATCH_UP, 0, values.size, values.tobytes())
    packed = chunk.compressed()
    assert len(packed.values) < max_ratio * values.nbytes
    assert packed.decoded_values.tobytes() == values.tobytes()


PACKED, DEFLATED = pack_lossless(WEIGHTS.tobytes())


@pytest.mark.parametrize(
    ("packed", "deflated", "max_count"),
    [
        pytest.param(PACKED, DEFLATED, WEIGHTS.size - 1, id="too many values"),
        pytest.param(PACKED[:-1], DEFLATED, WEIGHTS.size, id="truncated"),
        pytest.param(PACKED, DEFLATED - 1, WEIGHTS.size, id="wrong deflated length"),
        pytest.param(PACKED + PACKED[-WEIGHTS.size :], DEFLATED, WEIGHTS.size, id="five bytes per value"),
        pytest.param(b"", 0, WEIGHTS.size, id="empty"),
        pytest.param(WEIGHTS.tobytes(), DEFLATED, WEIGHTS.size, id="noise"),
    ],
)
def test_unpack_rejects_malformed_payloads(packed: bytes, deflated: int, max_count: int) -> None:
    with pytest.raises(MalformedMessageError):
        unpack_lossless(packed, deflated, max_count)
