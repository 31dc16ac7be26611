"""The codecs that convert float32 values to the little-endian bytes of a wire dtype, and back.

The codecs with less than a byte per value are in `packed.py`.
"""

from __future__ import annotations

from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError, NonFiniteError
from loscar_core.units import ceil_div

Floats = NDArray[np.float32]
Payload = bytes | memoryview
"""Encoded values, as a memoryview where that avoids a copy."""

QUANTIZATION_BLOCK_SIZE: Final = 512
"""Largest number of values that share a scale. Vectors may be split into chunks at multiples of it."""

OUTGOING_VALUES_LABEL: Final = "values to send"
"""Name for the values to be encoded in error messages."""

_SCALE_SIZE: Final = 4
_VALUES_PER_PASS: Final = 1 << 15
"""Number of values processed at a time, so that intermediate results stay in the CPU cache."""
_FLOAT16_MAX: Final = np.float32(65504.0)
_BFLOAT16_MAX: Final = np.float32(float.fromhex("0x1.fep+127"))
_SMALLEST_NORMAL: Final = np.finfo(np.float32).smallest_normal


def require_finite(values: NDArray[np.float32], label: str) -> None:
    """Raise NonFiniteError if the 1-D array `values` contains NaN or infinity. The message starts with `label`.

    A finite sum proves that all values are finite, so the usual case takes one pass without temporary arrays. The
    values are checked individually only if the sum is not finite.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        total = np.add.reduce(values)
    if np.isfinite(total):
        return
    bad = np.flatnonzero(~np.isfinite(values))
    if bad.size:
        first = int(bad[0])
        raise NonFiniteError(
            f"{label}: {bad.size} of {values.size} are not finite, the first is {values[first]} at {first}"
        )


class Codec(Protocol):
    """The encoder and decoder of one wire dtype.

    Attributes:
        itemsize: Bytes per value, excluding scales.
    """

    itemsize: float

    def size(self, count: int) -> int:
        """Return the size in bytes of `count` encoded values. It never decreases as `count` grows."""

    def encode(self, values: Floats) -> bytes:
        """Encode a 1-D float32 array so that every zero decodes to zero. Raise NonFiniteError for NaN or infinity."""

    def decode(self, payload: Payload, out: Floats) -> None:
        """Decode a payload of `size(len(out))` bytes into `out`.

        Raises:
            NonFiniteError: If a value is NaN or infinite.
            MalformedMessageError: If the payload is not a valid encoding.
        """


class _FixedWidthCodec:
    """Base class of the codecs without scales, in which every value takes `itemsize` bytes."""

    itemsize: float

    def size(self, count: int) -> int:
        return int(count * self.itemsize)


class Float32Codec(_FixedWidthCodec):
    """IEEE 754 binary32: exact."""

    itemsize = 4.0

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        return values.astype("<f4", copy=False).tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        out[:] = np.frombuffer(payload, dtype="<f4")
        require_finite(out, "received values")


class Float16Codec(_FixedWidthCodec):
    """IEEE 754 binary16, rounded to nearest, ties to even."""

    itemsize = 2.0

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        return np.clip(values, -_FLOAT16_MAX, _FLOAT16_MAX).astype("<f2").tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        out[:] = np.frombuffer(payload, dtype="<f2")
        require_finite(out, "received values")


class BFloat16Codec(_FixedWidthCodec):
    """The upper half of a float32, rounded to nearest, ties to even."""

    itemsize = 2.0

    def encode(self, values: Floats) -> bytes:
        """Round to nearest even by adding 0x7FFF plus the lowest kept bit, and keep the upper 16 bits."""
        require_finite(values, OUTGOING_VALUES_LABEL)
        bits = np.ascontiguousarray(values).view(np.uint32)
        upper_bits = np.empty(bits.size, np.uint16)
        scratch = np.empty(min(_VALUES_PER_PASS, bits.size), np.uint32)
        for start in range(0, bits.size, _VALUES_PER_PASS):
            block = bits[start : start + _VALUES_PER_PASS]
            rounded = scratch[: block.size]
            np.right_shift(block, np.uint32(16), out=rounded)
            rounded &= np.uint32(1)
            rounded += block
            rounded += np.uint32(0x7FFF)
            np.right_shift(rounded, np.uint32(16), out=upper_bits[start : start + _VALUES_PER_PASS], casting="unsafe")
        # Clamp values that were rounded up to infinity. The largest finite value's bit pattern is one below it.
        if bits.size and max(values.max(), -values.min()) >= _BFLOAT16_MAX:
            upper_bits -= (upper_bits & np.uint16(0x7FFF)) == np.uint16(0x7F80)
        return upper_bits.astype("<u2", copy=False).tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        bits = out.view(np.uint32)
        bits[:] = np.frombuffer(payload, dtype="<u2")
        np.left_shift(bits, np.uint32(16), out=bits)
        require_finite(out, "received values")


class Int8Codec:
    """Quantizes blocks of 512 values to int8. The last block may be shorter.

    Each block is a float32 scale, max|x| / 127, followed by an integer q in [-127, 127] per value. A value decodes to
    float32(q) * scale.
    """

    itemsize = 1.0
    _LIMIT = np.float32(127)
    SCALE_MAX = np.float32(float.fromhex("0x1.020406p+121"))
    """The largest float32 whose product with the limit is finite."""

    def size(self, count: int) -> int:
        return count + _SCALE_SIZE * ceil_div(count, QUANTIZATION_BLOCK_SIZE)

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        full_blocks = values.size // QUANTIZATION_BLOCK_SIZE
        split = full_blocks * QUANTIZATION_BLOCK_SIZE
        payload = self._quantize(values[:split].reshape(full_blocks, QUANTIZATION_BLOCK_SIZE)).tobytes()
        if split < values.size:
            payload += self._quantize(values[split:].reshape(1, -1)).tobytes()
        return payload

    def _quantize(self, blocks: Floats) -> NDArray[np.uint8]:
        """Quantize each row of `blocks` into a row of bytes: the scale, followed by the integers."""
        count, width = blocks.shape
        limit = self._LIMIT
        rows = np.empty((count, _SCALE_SIZE + width), dtype=np.uint8)
        step = max(1, _VALUES_PER_PASS // width)
        scratch = np.empty((min(step, count), width), np.float32)
        for start in range(0, count, step):
            block, out_rows = blocks[start : start + step], rows[start : start + step]
            quotients = scratch[: len(block)]
            np.abs(block, out=quotients)
            # The cap matters only next to float32's largest value, where limit * scale would overflow.
            scales = np.minimum(quotients.max(axis=1) / limit, self.SCALE_MAX)
            # A block whose scale underflows to zero is sent as zeros.
            divisors = np.where(scales > 0.0, scales, np.float32(np.inf))
            np.divide(block, divisors[:, np.newaxis], out=quotients)
            np.rint(quotients, out=quotients)
            if scales.min() < _SMALLEST_NORMAL:
                # A subnormal scale has few bits, so the largest quotient may exceed the limit.
                np.clip(quotients, -limit, limit, out=quotients)
            out_rows[:, :_SCALE_SIZE] = scales.astype("<f4", copy=False)[:, np.newaxis].view(np.uint8)
            np.copyto(out_rows[:, _SCALE_SIZE:].view(np.int8), quotients, casting="unsafe")
        return rows

    def decode(self, payload: Payload, out: Floats) -> None:
        raw = np.frombuffer(payload, dtype=np.uint8)
        full_blocks = out.size // QUANTIZATION_BLOCK_SIZE
        row_bytes = _SCALE_SIZE + QUANTIZATION_BLOCK_SIZE
        split = full_blocks * QUANTIZATION_BLOCK_SIZE
        self._dequantize(
            raw[: full_blocks * row_bytes].reshape(full_blocks, row_bytes),
            out[:split].reshape(full_blocks, QUANTIZATION_BLOCK_SIZE),
        )
        if split < out.size:
            self._dequantize(raw[full_blocks * row_bytes :].reshape(1, -1), out[split:].reshape(1, -1))

    def _dequantize(self, rows: NDArray[np.uint8], out: Floats) -> None:
        """Decode rows of bytes from `_quantize` into `out`, which has one row per block."""
        scales = np.ascontiguousarray(rows[:, :_SCALE_SIZE]).view("<f4").astype(np.float32, copy=False)
        if not np.all(np.isfinite(scales)):
            raise NonFiniteError("received values: a scale is not finite")
        if np.any(np.signbit(scales)):
            raise MalformedMessageError("a scale is negative")
        if scales.size and scales.max() > self.SCALE_MAX:
            raise NonFiniteError("received values: a scale is so large that its values overflow")
        integers = rows[:, _SCALE_SIZE:].view(np.int8)
        if integers.size and int(integers.min()) < -self._LIMIT:
            raise MalformedMessageError(f"an integer is below -{self._LIMIT:g}")
        np.multiply(integers, scales, out=out, dtype=np.float32)
