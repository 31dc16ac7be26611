"""Tests of the top-k encoding: the selection, its precision and size, and damaged payloads."""

from __future__ import annotations

import zlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.encoded_vector import SparseVector
from loscar_core.compression.sparse import decode_sparse, encode_payload, estimate_payload_size, select_largest
from loscar_core.errors import MalformedMessageError, NonFiniteError

SIZE = 100_000
NORMAL = np.random.default_rng(0).standard_normal(SIZE, np.float32)
UPDATES = {
    "normal": NORMAL,
    "heavy tails": NORMAL**5,
    "ties": np.rint(NORMAL),
    "few rows": np.sign(NORMAL) * (np.arange(SIZE) % 9000 < 8),
    "large only where the threshold is sampled": NORMAL + np.float32(9) * (np.arange(SIZE) % 13 == 0),
    "zeros": 0 * NORMAL,
    "subnormal": np.float32(1e-43) * NORMAL,
}


@pytest.mark.parametrize("name", UPDATES)
@pytest.mark.parametrize("count", [0, 1, 3000, 25_000])
def test_selection_equals_a_stable_sort_without_the_zeros(name: str, count: int) -> None:
    values = UPDATES[name]
    largest = np.sort(np.argsort(-np.abs(values), kind="stable")[:count])
    assert select_largest(values, count).indices.tolist() == largest[values[largest] != 0].tolist()


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
def test_selection_rejects_a_value_that_is_not_finite(bad: float) -> None:
    with pytest.raises(NonFiniteError):
        select_largest(np.array([1, bad, 2], np.float32), 1)


@pytest.mark.parametrize("name", sorted(UPDATES.keys() - {"zeros", "subnormal"}))
@pytest.mark.parametrize(("dtype", "tolerance"), [(WireDtype.INT2, 0.7), (WireDtype.INT4, 0.2), (WireDtype.FLOAT32, 0)])
def test_every_sent_value_keeps_its_sign_and_about_its_size(name: str, dtype: WireDtype, tolerance: float) -> None:
    indices, values = decode_sparse(encode_payload(UPDATES[name], dtype, 3000), dtype, SIZE)
    np.testing.assert_allclose(values, UPDATES[name][indices], rtol=tolerance)


@pytest.mark.parametrize("ratio", [4, 8, 32])
def test_size_of_a_payload_is_near_its_estimate(ratio: int) -> None:
    estimate = estimate_payload_size(WireDtype.INT2, SIZE, SIZE // ratio)
    assert len(encode_payload(NORMAL, WireDtype.INT2, SIZE // ratio)) == pytest.approx(estimate, rel=0.1)


def test_any_range_of_a_vector_with_several_buckets_can_be_added() -> None:
    vector = SparseVector(WireDtype.FLOAT32, SIZE)
    values = UPDATES["few rows"]
    for start in 50_000, 0:
        vector.receive(start, 50_000, encode_payload(values[start : start + 50_000], vector.dtype, 1000))
    for start, stop in (0, SIZE), (3, 5), (8, 9000), (45_007, 54_001):
        out = np.ones(stop - start, np.float32)
        vector.add_to(out, -1.0, start)
        assert np.array_equal(out, 1 - values[start:stop])


@settings(max_examples=600, deadline=None)
@given(st.sampled_from(WireDtype), st.booleans(), st.integers(0, 90), st.integers(0, 9), st.binary(max_size=9))
def test_damaged_payload_is_rejected_or_decodes_to_valid_entries(
    dtype: WireDtype, is_inside: bool, position: int, num_removed: int, inserted: bytes
) -> None:
    def damage(data: bytes) -> bytes:
        return data[:position] + inserted + data[position + num_removed :]

    payload = encode_payload(NORMAL[:300], dtype, 12)
    if is_inside:  # Most damage to the compressed bytes would only test zlib.
        deflate = zlib.compressobj(wbits=-zlib.MAX_WBITS)
        payload = (
            payload[:4] + deflate.compress(damage(zlib.decompress(payload[4:], -zlib.MAX_WBITS))) + deflate.flush()
        )
    try:
        indices, values = decode_sparse(payload if is_inside else damage(payload), dtype, 300)
    except (MalformedMessageError, NonFiniteError):
        return
    assert np.all(np.diff(indices, prepend=-1, append=300) > 0)
    assert values.shape == indices.shape
    assert np.isfinite(values).all()
