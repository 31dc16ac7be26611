"""Tests of the wire dtypes: payload sizes, rounding, saturation and the rejection of invalid input."""

from __future__ import annotations

import itertools
import math
import struct
import warnings

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.compression.codecs import round_to_half_precision
from loscar_core.compression.dtypes import (
    QUANTIZATION_BLOCK_SIZE,
    WireDtype,
    decode,
    encode,
    payload_size,
    require_finite,
)
from loscar_core.errors import MalformedMessageError, NonFiniteError

FLOAT32_MAX = float(np.finfo(np.float32).max)
LOSSY = [dtype for dtype in WireDtype if dtype is not WireDtype.FLOAT32]
PACKED = [WireDtype.INT4, WireDtype.INT2]
finite = st.floats(width=32, allow_nan=False, allow_infinity=False)


def floats(*values: float) -> NDArray[np.float32]:
    return np.array(values, dtype=np.float32)


def round_trip(values: NDArray[np.float32], dtype: WireDtype) -> NDArray[np.float32]:
    return decode(encode(values, dtype), dtype, values.size)


def random_finite_bits(count: int, seed: int) -> NDArray[np.float32]:
    """Return the finite values among `count` random float32 bit patterns, including subnormal and huge values."""
    bits = np.random.default_rng(seed).integers(0, 1 << 32, size=count, dtype=np.uint32)
    values = bits.view(np.float32)
    return values[np.isfinite(values)]


# --- sizes


@pytest.mark.parametrize(
    ("dtype", "itemsize", "sizes"),
    [
        (WireDtype.INT2, 0.25, [0, 3, 132, 135]),
        (WireDtype.INT4, 0.5, [0, 3, 264, 267]),
        (WireDtype.FLOAT32, 4, [0, 4, 2048, 2052]),
        (WireDtype.BFLOAT16, 2, [0, 2, 1024, 1026]),
        (WireDtype.INT8, 1, [0, 5, 516, 521]),
    ],
)
def test_payload_size_matches_the_encoded_length(dtype: WireDtype, itemsize: int, sizes: list[int]) -> None:
    assert dtype.itemsize == itemsize
    for count, size in zip([0, 1, 512, 513], sizes, strict=True):
        assert payload_size(dtype, count) == size
        assert len(encode(np.ones(count, dtype=np.float32), dtype)) == size


def test_payload_size_rejects_a_negative_count() -> None:
    with pytest.raises(MalformedMessageError, match="count"):
        payload_size(WireDtype.INT8, -1)


# --- all dtypes


@settings(max_examples=60, deadline=None)
@given(dtype=st.sampled_from(list(WireDtype)), values=st.lists(finite, max_size=40), repeat=st.integers(1, 40))
def test_round_trip_is_finite_and_identical_for_all_decoders(
    dtype: WireDtype, values: list[float], repeat: int
) -> None:
    array = np.array(values * repeat, dtype=np.float32)
    payload = encode(array, dtype)
    assert len(payload) == payload_size(dtype, array.size)
    decoded = decode(payload, dtype, array.size)
    assert decoded.dtype == np.float32
    assert decoded.shape == array.shape
    assert np.isfinite(decoded).all()
    out = np.full(array.size, np.nan, dtype=np.float32)
    dtype.codec.decode(payload, out)
    assert out.tobytes() == decoded.tobytes()
    view = memoryview(bytearray(b"x" + payload))[1:]
    assert decode(view, dtype, array.size).tobytes() == decoded.tobytes()
    if dtype in (WireDtype.FLOAT32, WireDtype.BFLOAT16):
        assert round_trip(decoded, dtype).tobytes() == decoded.tobytes()


@pytest.mark.parametrize("dtype", list(WireDtype))
def test_chunks_split_at_block_boundaries_decode_like_the_full_array(dtype: WireDtype) -> None:
    values = np.random.default_rng(1).standard_normal(5 * QUANTIZATION_BLOCK_SIZE + 77).astype(np.float32)
    cuts = [0, QUANTIZATION_BLOCK_SIZE, 4 * QUANTIZATION_BLOCK_SIZE, values.size]
    chunks = [round_trip(values[a:b], dtype) for a, b in itertools.pairwise(cuts)]
    assert np.array_equal(np.concatenate(chunks), round_trip(values, dtype))


@pytest.mark.parametrize("dtype", list(WireDtype))
def test_encode_accepts_strided_and_empty_arrays(dtype: WireDtype) -> None:
    values = np.arange(40, dtype=np.float32)
    assert encode(values[::2], dtype) == encode(values[::2].copy(), dtype)
    assert encode(values[:0], dtype) == b""
    assert decode(b"", dtype, 0).size == 0


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_encode_rejects_non_finite_values(dtype: WireDtype, bad: float) -> None:
    with pytest.raises(NonFiniteError, match=r"the first is -?(nan|inf) at 1"):
        encode(floats(1.0, bad, 2.0), dtype)


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("values", [np.zeros(3), np.zeros((1, 3), dtype=np.float32)])
def test_encode_rejects_wrong_dtype_or_shape(dtype: WireDtype, values: NDArray[np.float32]) -> None:
    with pytest.raises(MalformedMessageError, match="1-D float32"):
        encode(values, dtype)


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("change", [-1, 1])
def test_decode_rejects_wrong_payload_length(dtype: WireDtype, change: int) -> None:
    payload = bytes(encode(np.ones(600, dtype=np.float32), dtype))
    wrong = payload[:-1] if change < 0 else payload + b"\0"
    for data in (wrong, memoryview(wrong)):
        with pytest.raises(MalformedMessageError, match="bytes"):
            decode(data, dtype, 600)


@pytest.mark.parametrize(
    ("dtype", "payload"),
    [
        (WireDtype.FLOAT32, struct.pack("<2f", 1.0, math.nan)),
        (WireDtype.FLOAT32, struct.pack("<2f", math.inf, -math.inf)),
        (WireDtype.BFLOAT16, struct.pack("<2H", 0x3F80, 0x7F80)),
        (WireDtype.BFLOAT16, struct.pack("<2H", 0x3F80, 0xFFC1)),
        (WireDtype.INT4, struct.pack("<HB", 0x7FC0, 0x21)),
        (WireDtype.INT4, struct.pack("<HB", 0x7F80, 0x88)),
        (WireDtype.INT4, struct.pack("<HB", 0x7E13, 0x88)),  # 7 times this scale overflows
        (WireDtype.INT2, struct.pack("<HB", 0xFFC0, 0x00)),
        (WireDtype.INT2, struct.pack("<HB", 0x7C82, 0x00)),  # above the largest scale
        (WireDtype.INT2, struct.pack("<HB", 0xFC82, 0x00)),
        (WireDtype.INT2, struct.pack("<HB", 0x7F80, 0x00)),
        (WireDtype.INT8, struct.pack("<f2b", math.nan, 1, 2)),
        (WireDtype.INT8, struct.pack("<f2b", math.inf, 0, 0)),
        (WireDtype.INT8, struct.pack("<f2b", FLOAT32_MAX, 1, 1)),
    ],
)
def test_decode_rejects_non_finite_values(dtype: WireDtype, payload: bytes) -> None:
    with pytest.raises(NonFiniteError):
        decode(payload, dtype, 2)


# --- float32


def test_float32_is_little_endian_and_exact() -> None:
    assert encode(floats(1.0, -2.5), WireDtype.FLOAT32) == struct.pack("<2f", 1.0, -2.5)
    values = random_finite_bits(2000, 1)
    assert round_trip(values, WireDtype.FLOAT32).tobytes() == values.tobytes()


def test_float32_decodes_to_a_read_only_view() -> None:
    for payload in (encode(floats(1, 2), WireDtype.FLOAT32), bytearray(8)):
        view = decode(memoryview(payload), WireDtype.FLOAT32, 2)
        assert not view.flags.owndata
        assert not view.flags.writeable


# --- bfloat16 and float16


def test_bfloat16_rounds_as_torch_does() -> None:
    values = random_finite_bits(100_000, 2)
    ties = (np.arange(1 << 16, dtype=np.uint32) << 16 | np.uint32(0x8000)).view(np.float32)
    values = np.concatenate([values, ties[np.isfinite(ties)], floats(-0.0, 1e-45, FLOAT32_MAX, -FLOAT32_MAX)])
    expected = torch.from_numpy(values).to(torch.bfloat16).to(torch.float32).numpy()
    decoded = round_trip(values, WireDtype.BFLOAT16)
    in_range = np.isfinite(expected)
    assert not in_range.all()
    assert decoded[in_range].tobytes() == expected[in_range].tobytes()
    largest = np.array([0x7F7F0000], dtype=np.uint32).view(np.float32)[0]
    assert np.array_equal(decoded[~in_range], np.copysign(largest, values[~in_range]))


def test_float16_rounds_to_even_and_saturates() -> None:
    values = floats(1.0, 1 + 2**-11, 1 + 3 * 2**-11, 65504.0, 65519.0, 65520.0, -1e30, FLOAT32_MAX, 2**-25, 2**-24)
    expected = floats(1.0, 1.0, 1 + 2**-9, 65504, 65504, 65504, -65504, 65504, 0, 2**-24)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        decoded = round_to_half_precision(values, "float16")
    assert decoded.tobytes() == expected.tobytes()


# --- int8


def test_int8_layout() -> None:
    values = np.zeros(QUANTIZATION_BLOCK_SIZE + 3, dtype=np.float32)
    values[0], values[1], values[2] = 127.0, -127.0, 0.4
    values[QUANTIZATION_BLOCK_SIZE:] = [254.0, 1.0, -3.0]
    payload = encode(values, WireDtype.INT8)
    first = struct.pack("<f", 1.0) + bytes([127, 129]) + bytes(QUANTIZATION_BLOCK_SIZE - 2)
    assert payload == first + struct.pack("<f3b", 2.0, 127, 0, -2)  # .5 and -1.5 are ties: to 0 and -2
    assert decode(payload, WireDtype.INT8, values.size)[QUANTIZATION_BLOCK_SIZE:].tolist() == [254.0, 0.0, -4.0]


@settings(max_examples=50, deadline=None)
@given(values=st.lists(st.floats(-(2.0**99), 2.0**99, width=32), min_size=1, max_size=30))
def test_int8_is_within_half_a_step(values: list[float]) -> None:
    array = np.array(values, dtype=np.float32)
    step = float(np.abs(array).max()) / 127
    error = np.abs(round_trip(array, WireDtype.INT8).astype(np.float64) - array)
    # The tolerance allows for the float32 rounding of the scale, also where the scale is subnormal.
    assert error.max() <= 0.5 * step * (1 + 1e-4) + 127 * 1.5e-45


def test_int8_handles_zeros_subnormals_and_the_largest_values() -> None:
    assert encode(np.zeros(3, dtype=np.float32), WireDtype.INT8) == bytes(7)
    tiny = floats(1e-45, -3e-44, 1e-40)
    assert np.isfinite(round_trip(tiny, WireDtype.INT8)).all()
    assert encode(floats(1e-45, -1e-45), WireDtype.INT8) == bytes(6)
    # The scale rounds to the smallest subnormal. The quotient 190 does not fit in int8 and is clipped to 127.
    smallest = 2.0**-149
    assert round_trip(floats(190 * smallest, -190 * smallest), WireDtype.INT8).tolist() == [
        127 * smallest,
        -127 * smallest,
    ]
    large = floats(FLOAT32_MAX, -FLOAT32_MAX, FLOAT32_MAX / 2)
    decoded = round_trip(large, WireDtype.INT8)
    assert np.isfinite(decoded).all()
    assert np.allclose(decoded[:2], large[:2], rtol=1e-6)


@pytest.mark.parametrize(
    "payload",
    [struct.pack("<f2b", -1.0, 1, 2), struct.pack("<f2b", -0.0, 1, 2), struct.pack("<f2b", 1.0, 5, -128)],
)
def test_int8_rejects_a_negative_scale_and_minus_128(payload: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        decode(payload, WireDtype.INT8, 2)


# --- int4 and int2


def test_int4_layout() -> None:
    """The payload holds one scale per 128 values, followed by two codes per byte, low nibble first."""
    values = np.zeros(131, dtype=np.float32)
    values[:3] = 7.0, -7.0, 0.4
    values[128:] = 14.0, 1.4, -3.0
    payload = encode(values, WireDtype.INT4)
    assert payload == struct.pack("<2H", 0x3F80, 0x4000) + bytes([0x1F, *[0x88] * 63, 0x9F, 0x87])
    decoded = decode(payload, WireDtype.INT4, values.size)
    assert decoded[:3].tolist() == [7.0, -7.0, 0.0]
    assert decoded[128:].tolist() == [14.0, 2.0, -2.0]
    assert not decoded[3:128].any()


def test_int2_layout() -> None:
    """The magnitudes are the scale and three times it; the scale minimizes the squared error."""
    values = floats(2, -2, -6, 2, 6)
    payload = encode(values, WireDtype.INT2)
    assert payload == struct.pack("<H", 0x4000) + bytes([0b00_11_01_00, 0b10])
    assert decode(payload, WireDtype.INT2, 5).tolist() == values.tolist()


@pytest.mark.parametrize(("dtype", "max_error"), [(WireDtype.INT4, 0.0145), (WireDtype.INT2, 0.12)])
def test_quantization_error_of_normal_values_is_bounded(dtype: WireDtype, max_error: float) -> None:
    """For comparison, the optimal four-level Lloyd-Max quantizer has a relative squared error of 0.1175."""
    values = np.random.default_rng(5).standard_normal(1 << 17).astype(np.float32)
    assert np.square(values - round_trip(values, dtype)).sum() < max_error * np.square(values).sum()


@settings(max_examples=200, deadline=None)
@given(
    dtype=st.sampled_from(PACKED),
    values=st.lists(st.floats(-(2.0**60), 2.0**60, width=32), min_size=1, max_size=300),
)
def test_quantization_error_is_smaller_than_the_input(dtype: WireDtype, values: list[float]) -> None:
    """The codec is a contraction for any input, so the error-feedback residual stays bounded."""
    array = np.array([v if abs(v) > 2.0**-60 else 0 for v in values], np.float32)
    error = array.astype(np.float64) - round_trip(array, dtype)
    assert np.square(error).sum() <= (1 - 0.3 / 128) * np.square(array, dtype=np.float64).sum()


@pytest.mark.parametrize("dtype", PACKED)
def test_packed_dtypes_handle_zeros_subnormals_and_the_largest_values(dtype: WireDtype) -> None:
    assert not round_trip(np.zeros(300, np.float32), dtype).any()
    assert np.abs(round_trip(floats(1e-45, -3e-44, 1e-40), dtype)).max() <= 2e-40
    large = round_trip(floats(FLOAT32_MAX, -FLOAT32_MAX), dtype)
    assert np.isfinite(large).all()
    assert large[0] > 1e36
    assert large[1] == -large[0]


def test_int4_rejects_a_negative_scale() -> None:
    for scale in (0x8000, 0xBF80):
        with pytest.raises(MalformedMessageError, match="negative"):
            decode(struct.pack("<HB", scale, 0), WireDtype.INT4, 1)


@pytest.mark.parametrize("dtype", PACKED)
@pytest.mark.parametrize("size", [65535, 65536, 65537, 131072 + 777])
def test_packed_dtypes_encode_large_arrays_like_single_blocks(dtype: WireDtype, size: int) -> None:
    values = np.random.default_rng(size).standard_normal(size).astype(np.float32)
    blocks = [round_trip(values[start : start + 256], dtype) for start in range(0, size, 256)]
    assert np.array_equal(np.concatenate(blocks), round_trip(values, dtype))


# --- the finiteness check


def test_require_finite_accepts_values_whose_sum_overflows() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        require_finite(np.full(1000, FLOAT32_MAX, dtype=np.float32), "x")
        require_finite(np.empty(0, dtype=np.float32), "x")


@pytest.mark.parametrize("position", [0, 8191, 99_999])
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_require_finite_reports_a_single_non_finite_value(position: int, bad: float) -> None:
    values = np.ones(100_000, dtype=np.float32)
    values[position] = bad
    with pytest.raises(NonFiniteError, match=f"gradient of layer 3: 1 of 100000 .* at {position}"):
        require_finite(values, "gradient of layer 3")


def test_opposite_infinities_do_not_cancel() -> None:
    with pytest.raises(NonFiniteError, match="2 of 2"):
        require_finite(floats(math.inf, -math.inf), "x")


@pytest.mark.parametrize("dtype", LOSSY)
def test_no_warnings_on_extreme_values(dtype: WireDtype) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        round_trip(random_finite_bits(3000, 4), dtype)


def _reference_bfloat16(values: np.ndarray) -> np.ndarray:
    """Round `values` to bfloat16 without splitting the array into blocks."""
    bits = values.view(np.uint32)
    upper_bits = ((bits + ((bits >> 16) & 1) + np.uint32(0x7FFF)) >> 16).astype(np.uint16)
    return np.where((upper_bits & 0x7FFF) == 0x7F80, upper_bits - 1, upper_bits).astype("<u2")


def _reference_int8(values: np.ndarray) -> bytes:
    """Encode `values` as int8, one quantization block at a time."""
    out = []
    for start in range(0, values.size, QUANTIZATION_BLOCK_SIZE):
        block = values[start : start + QUANTIZATION_BLOCK_SIZE]
        scale = np.minimum(np.abs(block).max() / np.float32(127), np.float32(float.fromhex("0x1.020406p+121")))
        quotients = np.clip(np.rint(block / (scale if scale > 0 else np.float32(np.inf))), -127, 127)
        out.append(np.float32(scale).tobytes() + quotients.astype(np.int8).tobytes())
    return b"".join(out)


@pytest.mark.parametrize("size", [32767, 32768, 32769, 65536 + 777])
@pytest.mark.parametrize("index", [0, 32768, 65536])
@pytest.mark.parametrize("extreme", [3.4e38, -3.4028235e38, 1e-42, 1.2e-38, 0.0])
def test_extreme_value_in_one_block_does_not_affect_other_blocks(size: int, index: int, extreme: float) -> None:
    values = np.random.default_rng(size).standard_normal(size).astype(np.float32)
    values[index : index + 600] *= np.float32(1e-43) if abs(extreme) < 1 else np.float32(1)
    if index < size:
        values[index] = extreme
    assert encode(values, WireDtype.BFLOAT16) == _reference_bfloat16(values).tobytes()
    assert encode(values, WireDtype.INT8) == _reference_int8(values)
