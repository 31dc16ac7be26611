"""Wire dtypes, and the functions that encode a float32 vector in one of them and decode it again.

Encoding is deterministic, so a worker knows exactly which values the server adds. A value beyond a dtype's range is
clamped, and the sender keeps the difference as unsent progress. NaN and infinity are rejected in both directions,
because one such value would corrupt the aggregate.

A vector may be split at multiples of `QUANTIZATION_BLOCK_SIZE` without changing its decoded values.
"""

from __future__ import annotations

import bisect
import math
from enum import Enum

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import (
    OUTGOING_VALUES_LABEL,
    BFloat16Codec,
    Codec,
    Float16Codec,
    Float32Codec,
    Int8Codec,
)
from loscar_core.compression.codecs import QUANTIZATION_BLOCK_SIZE as QUANTIZATION_BLOCK_SIZE
from loscar_core.compression.codecs import Payload as Payload
from loscar_core.compression.codecs import require_finite as require_finite
from loscar_core.compression.packed import Int4Codec, PackedCodec, RotatingCodec
from loscar_core.errors import DivergedError, MalformedMessageError


class WireDtype(Enum):
    """A data type in which values are sent, as chosen by `--wire-dtype`. Its `codec` encodes and decodes them.

    Example:
        >>> from loscar.methods import WireDtype
        >>> WireDtype("int8") is WireDtype.INT8
        True
    """

    FLOAT32 = "float32", Float32Codec()
    BFLOAT16 = "bfloat16", BFloat16Codec()
    FLOAT16 = "float16", Float16Codec()
    INT8 = "int8", Int8Codec()
    INT4 = "int4", Int4Codec()
    INT2 = "int2", RotatingCodec(bits=2)
    INT1 = "int1", RotatingCodec(bits=1)

    _value_: str
    codec: Codec

    def __new__(cls, name: str, codec: Codec = Float32Codec()) -> WireDtype:  # noqa: B008  (the default is only for lookups by name)
        dtype = object.__new__(cls)
        dtype._value_, dtype.codec = name, codec
        return dtype

    @property
    def itemsize(self) -> float:
        """Bytes per value, excluding the quantization scales that `payload_size` also counts."""
        return self.codec.itemsize


def payload_size(wire_dtype: WireDtype, count: int) -> int:
    """Return the size in bytes of `count` encoded values. Raise MalformedMessageError if `count` is negative."""
    if count < 0:
        raise MalformedMessageError(f"a count of values cannot be {count}")
    return wire_dtype.codec.size(count)


def value_count(wire_dtype: WireDtype, size: int, max_count: int) -> int:
    """Return the number of values in a payload of `size` bytes.

    With int4, int2 and int1, several counts have the same size. The result is `max_count`, the number of values still
    expected, if that fits, and otherwise the largest count that fits.

    Raises:
        MalformedMessageError: If no number of values has this size.
    """
    if max_count >= 0 and payload_size(wire_dtype, max_count) == size:
        return max_count
    full_blocks, rest = divmod(size, payload_size(wire_dtype, QUANTIZATION_BLOCK_SIZE))
    count = (
        full_blocks * QUANTIZATION_BLOCK_SIZE
        + bisect.bisect_right(range(QUANTIZATION_BLOCK_SIZE), rest, key=wire_dtype.codec.size)
        - 1
    )
    if count < 0 or payload_size(wire_dtype, count) != size:
        raise MalformedMessageError(f"no number of {wire_dtype.value} values takes {size} bytes")
    return count


def encode(values: NDArray[np.float32], wire_dtype: WireDtype) -> bytes:
    """Encode a 1-D float32 array in a wire dtype.

    Raises:
        MalformedMessageError: If `values` is not a 1-D float32 array.
        NonFiniteError: If a value is NaN or infinite.
    """
    _check_vector(values)
    return wire_dtype.codec.encode(values)


def encode_view(values: NDArray[np.float32], wire_dtype: WireDtype) -> Payload:
    """Encode a 1-D float32 array in a wire dtype.

    For float32 the result is a view of `values`, which must not change while the view is in use.
    """
    if wire_dtype is not WireDtype.FLOAT32:
        return encode(values, wire_dtype)
    _check_vector(values)
    require_finite(values, OUTGOING_VALUES_LABEL)
    if values.size == 0:
        return b""
    return np.ascontiguousarray(values, dtype="<f4").data.cast("B").toreadonly()


def decode(
    payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float | None = None
) -> NDArray[np.float32]:
    """Decode `count` values into a 1-D float32 array. For float32, the result is a read-only view of the payload.

    Raises:
        MalformedMessageError: If the payload has the wrong size or an invalid encoding.
        DivergedError: If a value's magnitude exceeds `max_magnitude`.
        NonFiniteError: If a value is NaN or infinite.
    """
    _check_payload(payload, wire_dtype, count)
    if wire_dtype is WireDtype.FLOAT32:
        out = np.frombuffer(payload, dtype="<f4").astype(np.float32, copy=False)
        out.flags.writeable = False
    else:
        out = np.empty(count, dtype=np.float32)
        wire_dtype.codec.decode(payload, out)
        if max_magnitude is not None and _scales_prove_bound(payload, wire_dtype, count, max_magnitude):
            return out
    # The bounds check also detects NaN and infinity, which saves a pass over the values.
    if max_magnitude is not None and count > 0:
        if not (out.max() <= max_magnitude and out.min() >= -max_magnitude):
            require_finite(out, "received values")
            raise DivergedError(f"values beyond ±{max_magnitude:g}")
    elif wire_dtype is WireDtype.FLOAT32:
        require_finite(out, "received values")  # The other codecs check this while they decode.
    return out


def decode_into(payload: Payload, wire_dtype: WireDtype, out: NDArray[np.float32]) -> None:
    """Decode a payload into `out`, a contiguous and writable 1-D float32 array. After an error, `out` is undefined.

    Raises:
        MalformedMessageError: If `out` is unsuitable, or the payload has the wrong size or an invalid encoding.
        NonFiniteError: If a value is NaN or infinite.
    """
    _check_output(out)
    _check_payload(payload, wire_dtype, out.size)
    wire_dtype.codec.decode(payload, out)


def decode_add(payload: Payload, wire_dtype: WireDtype, out: NDArray[np.float32], factor: float = 1.0) -> None:
    """Compute `out += float32(factor) * decode(payload)`, in one pass for int4, int2 and int1.

    `out` is a contiguous and writable 1-D float32 array. It is not changed if an error is raised.

    Raises:
        MalformedMessageError: If `out` is unsuitable, or the payload has the wrong size or an invalid encoding.
        NonFiniteError: If a decoded value is NaN or infinite.
    """
    _check_output(out)
    _check_payload(payload, wire_dtype, out.size)
    if isinstance(wire_dtype.codec, PackedCodec):
        wire_dtype.codec.decode_add(payload, out, factor)
    else:
        values = decode(payload, wire_dtype, out.size)
        out += values if factor == 1 else np.float32(factor) * values


def encode_and_subtract(values: NDArray[np.float32], wire_dtype: WireDtype) -> bytes:
    """Encode a contiguous and writable 1-D float32 array, and replace its values by their quantization errors.

    Raises:
        MalformedMessageError: If `values` is unsuitable.
        NonFiniteError: If a value is NaN or infinite. `values` is not changed then.
    """
    payload = encode(values, wire_dtype)
    decode_add(payload, wire_dtype, values, -1.0)
    return payload


def validate_payload(payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float | None = None) -> None:
    """Raise the error that `decode` would raise. For int4, int2 and int1, this usually reads only the scales."""
    _check_payload(payload, wire_dtype, count)
    if not _scales_prove_bound(payload, wire_dtype, count, math.inf if max_magnitude is None else max_magnitude):
        decode(payload, wire_dtype, count, max_magnitude)


def slice_payload(payload: Payload, wire_dtype: WireDtype, count: int, start: int, stop: int) -> Payload:
    """Return the payload that encodes the values [start, stop) of a payload of `count` values.

    Both bounds must be multiples of `QUANTIZATION_BLOCK_SIZE` or equal to `count`.
    """
    codec = wire_dtype.codec
    if stop - start == count:
        return payload
    if isinstance(codec, PackedCodec):
        return codec.cut(payload, count, start, stop)
    return memoryview(payload)[codec.size(start) : codec.size(stop)]


def payload_norms(payload: Payload, wire_dtype: WireDtype, count: int) -> NDArray[np.float32]:
    """Return the Euclidean norm of each block of 512 encoded values, as ⌈count/512⌉ float32.

    int4, int2 and int1 are not decoded for this, so the result may differ from the decoded values' norms by rounding.

    Raises:
        MalformedMessageError: If the payload has the wrong size or an invalid encoding.
        NonFiniteError: If a value is NaN or infinite.
    """
    _check_payload(payload, wire_dtype, count)
    codec = wire_dtype.codec
    if isinstance(codec, PackedCodec):
        squares = codec.squared_norms(payload, count)
        per_block = QUANTIZATION_BLOCK_SIZE // codec.group_size
    else:
        squares = np.square(decode(payload, wire_dtype, count), dtype=np.float64)
        per_block = QUANTIZATION_BLOCK_SIZE
    norms = np.sqrt(np.add.reduceat(squares, np.arange(0, squares.size, per_block)))
    finite_norms: NDArray[np.float32] = np.minimum(norms, np.finfo(np.float32).max).astype(np.float32)
    return finite_norms


def _scales_prove_bound(payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float) -> bool:
    """Return whether the payload's scales alone show that no value's magnitude exceeds `max_magnitude`."""
    codec = wire_dtype.codec
    return isinstance(codec, PackedCodec) and codec.magnitude_bound(payload, count) <= max_magnitude


def _check_output(out: NDArray[np.float32]) -> None:
    _check_vector(out)
    if not out.flags.c_contiguous or not out.flags.writeable:
        raise MalformedMessageError("the output must be contiguous and writable")


def _check_vector(values: NDArray[np.float32]) -> None:
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")


def _check_payload(payload: Payload, dtype: WireDtype, count: int) -> None:
    expected = payload_size(dtype, count)
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    if size != expected:
        raise MalformedMessageError(f"{count} {dtype.value} values take {expected} bytes, not {size}")
