"""Wire dtypes, and the functions that encode a float32 vector in one of them and decode it again.

Encoding is deterministic, so a worker knows exactly which values the server adds. A value beyond a dtype's range is
clamped, and the sender keeps the difference as unsent progress. NaN and infinity are rejected in both directions,
because one such value would corrupt the aggregate.

A vector may be split at multiples of `QUANTIZATION_BLOCK_SIZE` without changing its decoded values.
"""

from __future__ import annotations

import bisect
from enum import Enum

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import (
    OUTGOING_VALUES_LABEL,
    BFloat16Codec,
    Codec,
    Float16Codec,
    Float32Codec,
    Int2Codec,
    Int4Codec,
    Int8Codec,
)
from loscar_core.compression.codecs import QUANTIZATION_BLOCK_SIZE as QUANTIZATION_BLOCK_SIZE
from loscar_core.compression.codecs import Payload as Payload
from loscar_core.compression.codecs import require_finite as require_finite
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
    INT2 = "int2", Int2Codec()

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

    With int4 and int2, several counts have the same size. The result is `max_count`, the number of values still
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
    _check_vector(out)
    if not out.flags.c_contiguous or not out.flags.writeable:
        raise MalformedMessageError("the output must be contiguous and writable")
    _check_payload(payload, wire_dtype, out.size)
    wire_dtype.codec.decode(payload, out)


def _check_vector(values: NDArray[np.float32]) -> None:
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")


def _check_payload(payload: Payload, dtype: WireDtype, count: int) -> None:
    expected = payload_size(dtype, count)
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    if size != expected:
        raise MalformedMessageError(f"{count} {dtype.value} values take {expected} bytes, not {size}")
