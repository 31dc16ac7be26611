"""Tests of int4 and int2 on hard distributions, of the fused functions, and of the compiled kernels."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest

from loscar_core.compression.codecs import Codec, Floats, load_kernels
from loscar_core.compression.dtypes import (
    WireDtype,
    decode,
    encode,
    payload_norms,
    payload_size,
    validate_payload,
)
from loscar_core.errors import DivergedError, MalformedMessageError, NonFiniteError

PACKED = [WireDtype.INT4, WireDtype.INT2]
MAX_ERROR = {WireDtype.INT4: 0.06, WireDtype.INT2: 0.13}
"""Squared error over squared norm. For normal values, two bits give 0.12, and signs 0.36."""
MAX_SPARSE_ERROR = {**MAX_ERROR, WireDtype.INT2: 0.2}
"""The same among zeros, which take one of the levels. Three levels give 0.19 for normal values, and two give 0.6."""
SIZE = 1 << 14


def make_updates() -> dict[str, Floats]:
    rng = np.random.default_rng(0)
    normal = rng.standard_normal(SIZE)
    updates = {
        "normal": normal,
        "heavy tails": normal * np.exp(1.5 * rng.standard_normal(SIZE)),
        "sparse rows": normal * np.repeat(rng.random(SIZE // 64) < 0.05, 64),
        "sparse values": normal * (rng.random(SIZE) < 0.01),
        "every other value": np.arange(SIZE) % 2,
        "constant rows": np.repeat(rng.random(SIZE // 16) < 0.25, 16),
        "equal magnitudes": np.sign(normal),
    }
    return {name: values.astype(np.float32) for name, values in updates.items()}


UPDATES = make_updates()


def round_trip(values: Floats, dtype: WireDtype) -> Floats:
    return decode(encode(values, dtype), dtype, values.size)


def relative_error(values: Floats, dtype: WireDtype) -> float:
    exact = values.astype(np.float64)
    return float(np.square(exact - round_trip(values, dtype)).sum() / np.square(exact).sum())


@pytest.mark.parametrize("dtype", PACKED)
@pytest.mark.parametrize("name", UPDATES)
def test_error_is_small_for_every_distribution_and_scale(dtype: WireDtype, name: str) -> None:
    errors = [relative_error(UPDATES[name] * np.float32(scale), dtype) for scale in (1e-25, 1e-6, 1, 1e25)]
    assert max(errors) < (MAX_ERROR if UPDATES[name].all() else MAX_SPARSE_ERROR)[dtype]
    assert max(errors) - min(errors) < 0.01


@pytest.mark.parametrize("dtype", PACKED)
@pytest.mark.parametrize("size", [1, 255, 256, 257, 1000])
def test_nearly_equal_magnitudes_keep_their_size(dtype: WireDtype, size: int) -> None:
    values = (UPDATES["equal magnitudes"][:size] * (1e-3 + 1e-7 * UPDATES["normal"][-size:])).astype(np.float32)
    assert np.allclose(round_trip(values, dtype), values, rtol=0.01, atol=0)


@pytest.mark.parametrize("name", UPDATES)
def test_int2_scale_minimizes_the_squared_error(name: str) -> None:
    values = UPDATES[name]
    decoded = round_trip(values, WireDtype.INT2)
    assert (decoded * values).sum() / np.square(decoded).sum() == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("name", ["sparse rows", "heavy tails"])
def test_error_feedback_delivers_an_update_without_ever_changing_its_zeros(dtype: WireDtype, name: str) -> None:
    update = UPDATES[name][:-100] * (UPDATES["normal"][100:] > 0)
    residual, received = update.copy(), np.zeros_like(update)
    for _ in range(100):
        dtype.codec.decode_add(encode_and_subtract(residual, dtype), received, 1.0)
        assert not received[update == 0].any()
    assert np.abs(received - update).max() < 1e-3


@pytest.mark.parametrize("dtype", PACKED)
@pytest.mark.parametrize("name", UPDATES)
def test_residual_of_a_repeated_update_stays_bounded(dtype: WireDtype, name: str) -> None:
    update = UPDATES[name][:2048]
    residual = np.zeros_like(update)
    for _ in range(60):
        residual += update
        encode_and_subtract(residual, dtype)
    # A codec that loses the fraction e of the norm leaves at most e / (1 - e) updates.
    # The residual is harder to encode than the update, because it collects what the codec represents badly.
    assert np.square(residual).sum() <= 10 * np.square(update).sum()


@pytest.mark.parametrize("dtype", list(WireDtype))
@pytest.mark.parametrize("size", [0, 1, 255, 512, 1301])
def test_fused_functions_agree_with_decode(dtype: WireDtype, size: int) -> None:
    values = UPDATES["heavy tails"][:size]
    payload, decoded = encode(values, dtype), round_trip(values, dtype)
    errors = values.copy()
    assert encode_and_subtract(errors, dtype) == payload
    assert errors.tobytes() == (values - decoded).tobytes()
    total = values.copy()
    dtype.codec.decode_add(payload, total, 0.3)
    assert total.tobytes() == (values + np.float32(0.3) * decoded).tobytes()
    norms = [np.linalg.norm(decoded[start : start + 512]) for start in range(0, size, 512)]
    assert payload_norms(payload, dtype, size).tolist() == pytest.approx(norms, rel=1e-5)


@pytest.mark.parametrize("dtype", list(WireDtype))
def test_magnitude_limit_is_exact(dtype: WireDtype) -> None:
    payload = encode(UPDATES["heavy tails"], dtype)
    largest = float(np.abs(decode(payload, dtype, SIZE)).max())
    for check in (decode, validate_payload):
        check(payload, dtype, SIZE, largest)
        with pytest.raises(DivergedError):
            check(payload, dtype, SIZE, 0.99 * largest)


@pytest.mark.parametrize("dtype", PACKED)
def test_invalid_payload_is_rejected(dtype: WireDtype) -> None:
    valid = bytes(encode(UPDATES["normal"][:1024], dtype))
    for payload, error in ((valid[:6] + b"\xc0\x7f" + valid[8:], NonFiniteError), (valid[1:], MalformedMessageError)):
        with pytest.raises(error):
            validate_payload(payload, dtype, 1024)


@pytest.mark.parametrize("dtype", [WireDtype.INT2])
def test_largest_rotated_value_is_finite(dtype: WireDtype) -> None:
    payload = b"\x80\xfc" + b"\xff" * (payload_size(dtype, 256) - 2)
    assert np.isfinite(decode(payload, dtype, 256)).all()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [*PACKED, WireDtype.INT8])
def test_kernels_give_the_same_bits_as_numpy(dtype: WireDtype, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(1)
    patterns = rng.integers(0, 1 << 32, SIZE, np.uint32).view(np.float32)
    inputs = [np.zeros(SIZE, np.float32), patterns[np.isfinite(patterns)], np.full(SIZE, 3.4e38, np.float32)]
    inputs += [values * np.float32(scale) for values in UPDATES.values() for scale in (1e-42, 1e-36, 1e-3, 1e30)]
    inputs += [UPDATES["heavy tails"][1:size] for size in (1, 2, 256, 257, 258, 1000)]
    # Other encoders may send any codes, with any valid headers.
    foreign = rng.integers(0, 256, payload_size(dtype, 1000), np.uint8)
    foreign[1:16:2] &= 0x3F if dtype is WireDtype.INT4 else 0xBF
    if dtype is WireDtype.INT8:
        foreign &= 0x3F

    @np.errstate(over="ignore")  # The norms of the largest inputs exceed float32.
    def results() -> list[bytes]:
        outputs = []
        for payload, size in [(foreign.tobytes(), 1000), *((encode(values, dtype), values.size) for values in inputs)]:
            unaligned = memoryview(b"x" + payload)[1:]
            total = UPDATES["normal"][:size].copy()
            dtype.codec.decode_add(unaligned, total, -0.3)
            arrays = (decode(unaligned, dtype, size), total, payload_norms(unaligned, dtype, size))
            outputs += [bytes(payload), *(array.tobytes() for array in arrays)]
        return outputs

    monkeypatch.setattr(Codec, "kernels", None)
    expected = results()
    load_kernels()
    assert Codec.kernels is not None
    assert results() == expected
    for bad in (np.nan, -np.inf):
        with pytest.raises(NonFiniteError, match="at 300"):
            encode(np.insert(UPDATES["normal"], 300, bad), dtype)


@pytest.mark.slow
def test_server_and_worker_do_not_import_numba_before_they_need_it() -> None:
    script = "import sys, loscar.session, loscar_core.server.state_machine; sys.exit('numba' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True, timeout=100)


def encode_and_subtract(values: np.ndarray, wire_dtype: WireDtype) -> bytes:
    """Encode a contiguous 1-D float32 array like `encode`, and replace its values by their quantization errors."""
    payload = bytes(encode(values, wire_dtype))
    wire_dtype.codec.decode_add(payload, values, -1.0)
    return payload
