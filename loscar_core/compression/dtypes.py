"""Value types: a float32 vector as little-endian bytes, and back.

`decode(encode(x))` depends on x alone, so a worker knows exactly what the server adds. Finite values stay finite: a
value beyond a type's range becomes its largest value, and the difference stays with the sender. NaN and infinity are
refused in both directions, since one of them would spoil the whole sum.

Values can be cut at multiples of QUANTIZATION_BLOCK_SIZE: the pieces come back as the whole would.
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
    """What a value is on the wire; named as in `--wire-dtype`. A further type is one more line, and its coding."""

    FLOAT32 = "float32", Float32Codec()
    BFLOAT16 = "bfloat16", BFloat16Codec()
    FLOAT16 = "float16", Float16Codec()
    INT8 = "int8", Int8Codec()
    INT4 = "int4", Int4Codec()
    INT2 = "int2", Int2Codec()

    _value_: str
    codec: Codec

    def __new__(cls, name: str, codec: Codec = Float32Codec()) -> WireDtype:  # noqa: B008  (only a look-up leaves it out)
        kind = object.__new__(cls)
        kind._value_, kind.codec = name, codec
        return kind

    @property
    def itemsize(self) -> float:
        """Bytes of one value, without scales; `payload_size` counts those too."""
        return self.codec.itemsize


def payload_size(wire_dtype: WireDtype, count: int) -> int:
    """Bytes of `count` encoded values. Raises MalformedMessageError for a negative count."""
    if count < 0:
        raise MalformedMessageError(f"a count of values cannot be {count}")
    return wire_dtype.codec.size(count)


def value_count(wire_dtype: WireDtype, size: int, max_count: int) -> int:
    """How many values a payload of `size` bytes holds, where `most` are expected at most: several numbers of int4 or
    int2 values take as many bytes, and all but the largest of them are only there at the end.

    Raises MalformedMessageError where no number of values takes that many bytes.
    """
    if max_count >= 0 and payload_size(wire_dtype, max_count) == size:
        return max_count
    full, rest = divmod(size, payload_size(wire_dtype, QUANTIZATION_BLOCK_SIZE))
    count = (
        full * QUANTIZATION_BLOCK_SIZE
        + bisect.bisect_right(range(QUANTIZATION_BLOCK_SIZE), rest, key=wire_dtype.codec.size)
        - 1
    )
    if count < 0 or payload_size(wire_dtype, count) != size:
        raise MalformedMessageError(f"no number of {wire_dtype.value} values takes {size} bytes")
    return count


def encode(values: NDArray[np.float32], wire_dtype: WireDtype) -> bytes:
    """The wire bytes of `values` (1-D float32): `payload_size(kind, len(values))` bytes.

    Raises MalformedMessageError unless `values` is 1-D float32, NonFiniteError for NaN or infinity.
    """
    _check_vector(values)
    return wire_dtype.codec.encode(values)


def encode_view(values: NDArray[np.float32], wire_dtype: WireDtype) -> Payload:
    """As `encode`, but float32 is not copied: `values` must not change while the bytes are needed."""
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
    """The `count` values of a payload as 1-D float32; for float32 a read-only view of the payload.

    Raises MalformedMessageError for a wrong length, for magnitudes above `largest`, and for what `encode` never writes.
    Raises NonFiniteError for NaN or infinity.
    """
    _check_payload(payload, wire_dtype, count)
    if wire_dtype is WireDtype.FLOAT32:
        out = np.frombuffer(payload, dtype="<f4").astype(np.float32, copy=False)
        out.flags.writeable = False
    else:
        out = np.empty(count, dtype=np.float32)
        wire_dtype.codec.decode(payload, out)
    # A value within the bounds is finite, and NaN is never within them.
    within = (
        max_magnitude is not None
        and count > 0
        and bool(out.max() <= max_magnitude)
        and bool(out.min() >= -max_magnitude)
    )
    if not within:
        if wire_dtype is WireDtype.FLOAT32 or max_magnitude is not None:
            require_finite(out, "received values")
        if max_magnitude is not None and count > 0:
            raise DivergedError(f"values beyond ±{max_magnitude:g}")
    return out


def decode_into(payload: Payload, wire_dtype: WireDtype, out: NDArray[np.float32]) -> None:
    """Decode `len(out)` values into `out` (1-D float32, C-contiguous, writable).

    Raises what `decode` raises, and MalformedMessageError for another kind of `out`, whose content is undefined after an
    error.
    """
    _check_vector(out)
    if not out.flags.c_contiguous or not out.flags.writeable:
        raise MalformedMessageError("the output must be contiguous and writable")
    _check_payload(payload, wire_dtype, out.size)
    wire_dtype.codec.decode(payload, out)


def _check_vector(values: NDArray[np.float32]) -> None:
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")


def _check_payload(payload: Payload, kind: WireDtype, count: int) -> None:
    expected = payload_size(kind, count)
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    if size != expected:
        raise MalformedMessageError(f"{count} {kind.value} values take {expected} bytes, not {size}")
