"""The codecs that convert float32 values to the little-endian bytes of a wire dtype, and back.

The codecs with less than a byte per value are in `packed.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType
from typing import Any, ClassVar, Final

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


def as_bytes(values: NDArray[Any]) -> memoryview:
    """Return the bytes of an array. They are copied only if the array is not contiguous."""
    # An empty memoryview cannot be cast.
    return np.ascontiguousarray(values).data.cast("B") if values.size else memoryview(b"")


def round_to_half_precision(values: Floats, dtype: str) -> Floats:
    """Return finite float32 values rounded to "bfloat16" or "float16" and clamped to its range, in float32."""
    if dtype == "float16":
        return np.clip(values, -_FLOAT16_MAX, _FLOAT16_MAX).astype(np.float16).astype(np.float32)
    codec = BFloat16Codec()
    return codec.values(codec.encode(values), values.size)


def load_kernels() -> None:
    """Make the integer codecs several times faster in this process, without changing any result.

    The call blocks for about a second, and for ten times as long if Numba has not cached the machine code yet. Other
    threads may encode and decode meanwhile. Numba's errors pass through, and the codecs then keep using NumPy.
    """
    from loscar_core.compression import kernels

    Codec.kernels = kernels


class Codec:
    """Base class of the encoders and decoders of the wire dtypes.

    Only `validate` checks a payload. The other methods need a valid one, so that it is checked once, when it arrives.

    Attributes:
        itemsize: Bytes per value, excluding scales.
        kernels: The module with the compiled loops, or None before `load_kernels`.
    """

    itemsize: float
    kernels: ClassVar[ModuleType | None] = None

    def size(self, count: int) -> int:
        """Return the size in bytes of `count` encoded values. It never decreases as `count` grows."""
        return int(count * self.itemsize)

    def encode(self, values: Floats) -> Payload:
        """Encode a 1-D float32 array so that every zero decodes to zero. Raise NonFiniteError for NaN or infinity."""
        raise NotImplementedError

    def validate(self, payload: Payload, count: int) -> float:
        """Check a payload of `size(count)` bytes, and return an upper bound of the magnitudes of its values.

        Raises:
            NonFiniteError: If a value is NaN or infinite.
            MalformedMessageError: If the payload is not a valid encoding.
        """
        values = self.values(payload, count)
        largest = float(max(values.max(initial=0), -values.min(initial=0)))
        if not largest < np.inf:
            require_finite(values, "received values")
        return largest

    def decode(self, payload: Payload, out: Floats) -> None:
        """Store the values of a payload in `out`, a contiguous float32 vector."""
        raise NotImplementedError

    def values(self, payload: Payload, count: int) -> Floats:
        """Return the `count` values of a payload in float32. The array may be a read-only view of the payload."""
        out = np.empty(count, np.float32)
        self.decode(payload, out)
        return out

    def decode_add(self, payload: Payload, out: Floats, factor: float) -> None:
        """Add `float32(factor)` times the values of a payload to `out`, a contiguous float32 vector."""
        values = self.values(payload, out.size)
        if factor == -1:
            out -= values
        else:
            out += values if factor == 1 else np.float32(factor) * values

    def cut(self, payload: Payload, count: int, start: int, stop: int) -> Payload:
        """Return the payload of the values [start, stop) of a payload of `count` values.

        Both bounds must be multiples of `QUANTIZATION_BLOCK_SIZE` or equal to `count`.
        """
        return memoryview(payload)[self.size(start) : self.size(stop)]


class Float32Codec(Codec):
    """IEEE 754 binary32: exact. A payload is a view of its values, which must not change while it is in use."""

    itemsize = 4.0

    def encode(self, values: Floats) -> Payload:
        require_finite(values, OUTGOING_VALUES_LABEL)
        return as_bytes(values.astype("<f4", copy=False)).toreadonly()

    def decode(self, payload: Payload, out: Floats) -> None:
        out[:] = self.values(payload, out.size)

    def values(self, payload: Payload, count: int) -> Floats:
        return np.frombuffer(memoryview(payload).toreadonly(), "<f4").astype(np.float32, copy=False)


class BFloat16Codec(Codec):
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
        np.left_shift(np.frombuffer(payload, "<u2"), np.uint32(16), out=out.view(np.uint32), dtype=np.uint32)


class Int8Codec(Codec):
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
        if Codec.kernels is not None:
            values, encoded = np.ascontiguousarray(values), np.empty(self.size(values.size), np.int8)
            if Codec.kernels.encode_int8(values, values.view(np.int32), self.SCALE_MAX, encoded):
                return encoded.tobytes()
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

    def validate(self, payload: Payload, count: int) -> float:
        largest = 0.0
        for scales, integers in self._blocks(payload, count):
            if not np.all(np.isfinite(scales)):
                raise NonFiniteError("received values: a scale is not finite")
            if np.any(np.signbit(scales)):
                raise MalformedMessageError("a scale is negative")
            largest = max(largest, float(scales.max()))
            if largest > self.SCALE_MAX:
                raise NonFiniteError("received values: a scale is so large that its values overflow")
            if int(integers.min()) < -self._LIMIT:
                raise MalformedMessageError(f"an integer is below -{self._LIMIT:g}")
        return largest * 128

    def decode(self, payload: Payload, out: Floats) -> None:
        if Codec.kernels is not None:
            Codec.kernels.decode_int8(self._as_integers(payload, out.size), out, False, np.float32(0))
            return
        for scales, integers in self._blocks(payload, out.size):
            np.multiply(integers, scales, out=out[: integers.size].reshape(integers.shape), dtype=np.float32)
            out = out[integers.size :]

    def decode_add(self, payload: Payload, out: Floats, factor: float) -> None:
        if Codec.kernels is None:
            super().decode_add(payload, out, factor)
        else:
            Codec.kernels.decode_int8(self._as_integers(payload, out.size), out, True, np.float32(factor))

    def _as_integers(self, payload: Payload, count: int) -> NDArray[np.int8]:
        """Return the bytes of a payload. Raise ValueError if it is too short, because the kernels check no bounds."""
        return np.frombuffer(payload, np.int8, self.size(count))

    def _blocks(self, payload: Payload, count: int) -> Iterator[tuple[Floats, NDArray[np.int8]]]:
        """Yield the scales and the integers of the complete blocks, one row per block, and then of a shorter one."""
        raw = np.frombuffer(payload, dtype=np.uint8)
        split = self.size(count - count % QUANTIZATION_BLOCK_SIZE)
        for rows in (raw[:split].reshape(-1, self.size(QUANTIZATION_BLOCK_SIZE)), raw[np.newaxis, split:]):
            if rows.size:
                yield np.ascontiguousarray(rows[:, :_SCALE_SIZE]).view("<f4"), rows[:, _SCALE_SIZE:].view(np.int8)
