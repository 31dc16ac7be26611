"""How the values of each type become little-endian bytes; `loscar_core.compression.dtypes` has the types."""

from __future__ import annotations

from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError, NonFiniteError

Floats = NDArray[np.float32]
Payload = bytes | memoryview
"""Encoded values; a view if no copy is needed."""

QUANTIZATION_BLOCK_SIZE: Final = 512
"""Values can be cut at multiples of it into messages: no scale is for more."""

OUTGOING_VALUES_LABEL: Final = "values to send"
"""What errors call the values that a sender gives."""

_SCALE_SIZE: Final = 4
_BLOCK: Final = 1 << 15
"""Values per pass, so that intermediate results stay in the cache."""
_SHARE: Final = 128
"""Values that share a scale in int4 and int2."""
_PACKED_BLOCK: Final = 1 << 14
"""Bytes of codes per pass there. With more, int4 needs arrays that the system maps anew each time."""
_FLOAT32_MAX: Final = np.finfo(np.float32).max
_SMALLEST_PEAK: Final = np.float32(2.0**-120)
"""Where int4 begins; 7 / max|x| is finite there."""
_LARGE: Final = np.float32(2.0**120)
"""Where a scale of int2 ends; 3.5 times it is finite."""
_FLOAT16_MAX: Final = np.float32(65504.0)
_BFLOAT16_MAX: Final = np.float32(float.fromhex("0x1.fep+127"))
_SMALLEST_NORMAL: Final = np.finfo(np.float32).smallest_normal


def require_finite(values: NDArray[np.float32], label: str) -> None:
    """Raise NonFiniteError, naming `what` and the first bad position, if `values` holds NaN or infinity.

    `values`: 1-D float32. Usually one pass without temporary arrays: a sum that has met NaN or infinity never becomes
    finite again, so a finite sum proves that all values are finite. If the sum overflows, each value is checked.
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
    """One type's way to bytes and back.

    Attributes:
        itemsize: bytes of one value, without scales.
    """

    itemsize: float

    def size(self, count: int) -> int:
        """Size of the encoded values in bytes; grows with their number."""

    def encode(self, values: Floats) -> bytes:
        """The bytes of 1-D float32 values; zeros come back as zeros. Raises NonFiniteError for NaN or infinity."""

    def decode(self, payload: Payload, out: Floats) -> None:
        """The inverse, for a payload of the right size.

        Raises:
            NonFiniteError: the values are not finite.
            MalformedMessageError: `encode` never writes this.
        """


class _Single:
    """Every value takes the same number of bytes."""

    itemsize: float

    def size(self, count: int) -> int:
        return int(count * self.itemsize)


class Float32Codec(_Single):
    """IEEE 754 binary32: exact."""

    itemsize = 4.0

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        return values.astype("<f4", copy=False).tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        out[:] = np.frombuffer(payload, dtype="<f4")
        require_finite(out, "received values")


class Float16Codec(_Single):
    """IEEE 754 binary16, rounded to nearest, ties to even."""

    itemsize = 2.0

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        return np.clip(values, -_FLOAT16_MAX, _FLOAT16_MAX).astype("<f2").tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        out[:] = np.frombuffer(payload, dtype="<f2")
        require_finite(out, "received values")


class BFloat16Codec(_Single):
    """The upper half of a float32, rounded to nearest, ties to even."""

    itemsize = 2.0

    def encode(self, values: Floats) -> bytes:
        """Add 0x7FFF, plus 1 if the last kept bit is set, then cut."""
        require_finite(values, OUTGOING_VALUES_LABEL)
        bits = np.ascontiguousarray(values).view(np.uint32)
        halves = np.empty(bits.size, np.uint16)
        scratch = np.empty(min(_BLOCK, bits.size), np.uint32)
        for start in range(0, bits.size, _BLOCK):
            block = bits[start : start + _BLOCK]
            rounded = scratch[: block.size]
            np.right_shift(block, np.uint32(16), out=rounded)
            rounded &= np.uint32(1)
            rounded += block
            rounded += np.uint32(0x7FFF)
            np.right_shift(rounded, np.uint32(16), out=halves[start : start + _BLOCK], casting="unsafe")
        # A finite value rounds at most to infinity, which is one step above the largest value: go back by one.
        if bits.size and max(values.max(), -values.min()) >= _BFLOAT16_MAX:
            halves -= (halves & np.uint16(0x7FFF)) == np.uint16(0x7F80)
        return halves.astype("<u2", copy=False).tobytes()

    def decode(self, payload: Payload, out: Floats) -> None:
        bits = out.view(np.uint32)
        bits[:] = np.frombuffer(payload, dtype="<u2")
        np.left_shift(bits, np.uint32(16), out=bits)
        require_finite(out, "received values")


class Int8Codec:
    """Runs of 512 values, of which the last may be short: a float32 scale, then a signed byte q for each value.

    A value is float32(q) * scale. The scale is the run's max|x| / 127, and q is in [-127, 127].
    """

    itemsize = 1.0
    _LIMIT = np.float32(127)
    _SCALE_MAX = np.float32(float.fromhex("0x1.020406p+121"))
    """The largest float32 whose product with the limit is finite."""

    def size(self, count: int) -> int:
        return count + _SCALE_SIZE * -(-count // QUANTIZATION_BLOCK_SIZE)

    def encode(self, values: Floats) -> bytes:
        require_finite(values, OUTGOING_VALUES_LABEL)
        full = values.size // QUANTIZATION_BLOCK_SIZE
        cut = full * QUANTIZATION_BLOCK_SIZE
        payload = self._quantised(values[:cut].reshape(full, QUANTIZATION_BLOCK_SIZE)).tobytes()
        if cut < values.size:
            payload += self._quantised(values[cut:].reshape(1, -1)).tobytes()
        return payload

    def _quantised(self, runs: Floats) -> NDArray[np.uint8]:
        """Runs of shape (m, w) as rows: the scale, then the integers."""
        (count, width), limit = runs.shape, self._LIMIT
        rows = np.empty((count, _SCALE_SIZE + width), dtype=np.uint8)
        step = max(1, _BLOCK // width)
        scratch = np.empty((min(step, count), width), np.float32)
        for start in range(0, count, step):
            block, into = runs[start : start + step], rows[start : start + step]
            quotients = scratch[: len(block)]
            np.abs(block, out=quotients)
            # The cap matters only next to float32's largest value, where limit * scale would overflow.
            scales = np.minimum(quotients.max(axis=1) / limit, self._SCALE_MAX)
            # A run whose largest magnitude underflows in the division is sent as zeros.
            divisors = np.where(scales > 0.0, scales, np.float32(np.inf))
            np.divide(block, divisors[:, np.newaxis], out=quotients)
            np.rint(quotients, out=quotients)
            if scales.min() < _SMALLEST_NORMAL:
                # A subnormal scale has few bits, so the largest quotient may exceed the limit.
                np.clip(quotients, -limit, limit, out=quotients)
            into[:, :_SCALE_SIZE] = scales.astype("<f4", copy=False)[:, np.newaxis].view(np.uint8)
            np.copyto(into[:, _SCALE_SIZE:].view(np.int8), quotients, casting="unsafe")
        return rows

    def decode(self, payload: Payload, out: Floats) -> None:
        raw = np.frombuffer(payload, dtype=np.uint8)
        full, run = out.size // QUANTIZATION_BLOCK_SIZE, _SCALE_SIZE + QUANTIZATION_BLOCK_SIZE
        cut = full * QUANTIZATION_BLOCK_SIZE
        self._dequantise(raw[: full * run].reshape(full, run), out[:cut].reshape(full, QUANTIZATION_BLOCK_SIZE))
        if cut < out.size:
            self._dequantise(raw[full * run :].reshape(1, -1), out[cut:].reshape(1, -1))

    def _dequantise(self, rows: NDArray[np.uint8], out: Floats) -> None:
        """The inverse of `_quantised`, into `out` of shape (m, w)."""
        scales = np.ascontiguousarray(rows[:, :_SCALE_SIZE]).view("<f4").astype(np.float32, copy=False)
        if not np.all(np.isfinite(scales)):
            raise NonFiniteError("received values: a scale is not finite")
        if np.any(np.signbit(scales)):
            raise MalformedMessageError("a scale is negative")
        if scales.size and scales.max() > self._SCALE_MAX:
            raise NonFiniteError("received values: a scale is so large that its values overflow")
        integers = rows[:, _SCALE_SIZE:].view(np.int8)
        if integers.size and int(integers.min()) < -self._LIMIT:
            raise MalformedMessageError(f"an integer is below -{self._LIMIT:g}")
        np.multiply(integers, scales, out=out, dtype=np.float32)


class _Packed:
    """A few bits a value: first a scale for every 128 values, the upper half of a float32, then the values' codes. A
    byte has several codes, the first in its lowest bits.

    A value is LEVELS[code] * scale: one float32 product, so it is the same on every machine.
    """

    LEVELS: tuple[float, ...]

    def __init__(self) -> None:
        bits = len(self.LEVELS).bit_length() - 1
        self.itemsize = bits / 8
        self._per = 8 // bits  # codes in a byte
        self._block = _PACKED_BLOCK * self._per  # values per pass
        codes = np.arange(256)[:, np.newaxis] >> np.arange(0, 8, bits) & len(self.LEVELS) - 1
        # Elements of type void are copied as they are and need no alignment.
        self._table = np.array(self.LEVELS, np.float32)[codes].view(f"V{4 * self._per}").ravel()
        # The product with it brings the codes in the bytes of a word side by side into the highest byte.
        self._gather = np.array(sum(1 << (8 - bits) * (i + 1) for i in range(self._per)), f"<u{self._per}")
        # The upper half of the largest scale with which all values are finite.
        self._largest = int((_FLOAT32_MAX / np.float32(max(self.LEVELS))).view(np.uint32)) >> 16

    def size(self, count: int) -> int:
        return 2 * -(-count // _SHARE) + -(-count // self._per)

    def encode(self, values: Floats) -> bytes:
        scales, packed = [], []
        for start in range(0, values.size, self._block):
            block = values[start : start + self._block]
            last = block.size % _SHARE or _SHARE
            if last < _SHARE:
                block = np.concatenate((block, np.zeros(_SHARE - last, np.float32)))
            found, codes = self._quantised(block.reshape(-1, _SHARE), last)
            scales.append(found.astype("<f4", copy=False).view("<u2")[1::2].tobytes())
            words = codes.reshape(-1).view(self._gather.dtype)
            words *= self._gather
            packed.append(words.view(np.uint8)[self._per - 1 :: self._per].tobytes())
        return b"".join(scales + packed)[: self.size(values.size)]

    def _quantised(self, shares: Floats, last: int) -> tuple[Floats, NDArray[np.uint8]]:
        """The scales and the codes of rows of 128 values. The last row has `last` values, then zeros.

        Raises NonFiniteError for NaN or infinity.
        """
        raise NotImplementedError

    def decode(self, payload: Payload, out: Floats) -> None:
        packed = np.frombuffer(payload, np.uint8)
        cut = 2 * -(-out.size // _SHARE)
        scales = self._scales(packed[:cut].view("<u2"))
        packed = packed[cut:]
        for start in range(0, out.size, self._block):
            target = out[start : start + self._block]
            here = packed[start // self._per : (start + self._block) // self._per]
            whole = target.size % _SHARE == 0
            block = target if whole else np.zeros(-(-target.size // _SHARE) * _SHARE, np.float32)
            # Every byte is in the table; the default mode would copy the output.
            self._table.take(here, out=block[: here.size * self._per].view(self._table.dtype), mode="clip")
            shares = block.reshape(-1, _SHARE)
            shares *= scales[start // _SHARE :][: len(shares)]
            if not whole:
                target[:] = block[: target.size]

    def _scales(self, halves: NDArray[np.uint16]) -> Floats:
        """A payload's scales as a column of float32."""
        scales = np.left_shift(halves, 16, dtype=np.uint32).view(np.float32)
        if halves.size and halves.max() > self._largest:
            if not np.isfinite(scales).all():
                raise NonFiniteError("received values: a scale is not finite")
            if np.signbit(scales).any():
                raise MalformedMessageError("a scale is negative")
            raise NonFiniteError("received values: a scale is so large that its values overflow")
        return scales[:, np.newaxis]


class Int4Codec(_Packed):
    """Integers from -7 to 7, plus 8; the scale is max|x| / 7. The code 0, which no sender writes, is 0 too."""

    LEVELS = (0, *range(-7, 8))

    def _quantised(self, shares: Floats, last: int) -> tuple[Floats, NDArray[np.uint8]]:
        scratch = np.abs(shares)
        # Magnitudes have the order of their bits, whose maximum is found in half the time.
        peaks = np.maximum.reduce(scratch.view(np.int32), axis=1).view(np.float32)
        if not np.maximum.reduce(peaks) < np.inf:
            require_finite(shares.reshape(-1), OUTGOING_VALUES_LABEL)
        np.maximum(peaks, _SMALLEST_PEAK, out=peaks)
        np.multiply(shares, (np.float32(7) / peaks)[:, np.newaxis], out=scratch)
        scratch += np.float32(8.5)  # cut to integers from 1 to 15
        return peaks / np.float32(7), scratch.astype(np.uint8)


class Int2Codec(_Packed):
    """A sign and two magnitudes. The scale and the border between the magnitudes are next to the best ones for
    bell-shaped values (Lloyd and Max), and whatever the values are, what is left out is smaller than they were.
    """

    LEVELS = (1.0, -1.0, 3.5, -3.5)

    def _quantised(self, shares: Floats, last: int) -> tuple[Floats, NDArray[np.uint8]]:
        magnitudes = np.abs(shares)
        scales = np.einsum("ij->i", magnitudes)
        scales *= np.float32(0.5625 / _SHARE)  # of the mean
        scales[-1] *= _SHARE / last
        if not np.maximum.reduce(scales) < _LARGE:
            require_finite(shares.reshape(-1), OUTGOING_VALUES_LABEL)
            np.minimum(scales, _LARGE, out=scales)
        large = np.greater(magnitudes, (scales * np.float32(2.25))[:, np.newaxis]).view(np.uint8)
        codes = np.less(shares, 0).view(np.uint8)
        codes += large
        codes += large
        return scales, codes
