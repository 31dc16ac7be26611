"""Value types: a float32 vector as little-endian bytes, and back.

`decode(encode(x))` depends on x alone, so a worker knows exactly what the server adds. Finite values stay finite: a
value beyond a type's range becomes its largest value, and the difference stays with the sender. NaN and infinity are
refused in both directions, since one of them would spoil the whole sum.

Values can be cut at multiples of RUN: the pieces come back as the whole would.
"""

from __future__ import annotations

import bisect
from enum import Enum

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import RUN as RUN
from loscar_core.compression.codecs import TO_SEND, BFloat16, Coding, Float16, Float32, Int2, Int4, Int8
from loscar_core.compression.codecs import Payload as Payload
from loscar_core.compression.codecs import require_finite as require_finite
from loscar_core.errors import DivergedError, MalformedError


class ValueType(Enum):
    """What a value is on the wire; named as in `--wire-dtype`. A further type is one more line, and its coding."""

    FLOAT32 = "float32", Float32()
    BFLOAT16 = "bfloat16", BFloat16()
    FLOAT16 = "float16", Float16()
    INT8 = "int8", Int8()
    INT4 = "int4", Int4()
    INT2 = "int2", Int2()

    _value_: str
    coding: Coding

    def __new__(cls, name: str, coding: Coding = Float32()) -> ValueType:  # noqa: B008  (only a look-up leaves it out)
        kind = object.__new__(cls)
        kind._value_, kind.coding = name, coding
        return kind

    @property
    def itemsize(self) -> float:
        """Bytes of one value, without scales; `payload_size` counts those too."""
        return self.coding.itemsize


def payload_size(kind: ValueType, count: int) -> int:
    """Bytes of `count` encoded values. Raises MalformedError for a negative count."""
    if count < 0:
        raise MalformedError(f"a count of values cannot be {count}")
    return kind.coding.size(count)


def value_count(kind: ValueType, size: int, most: int) -> int:
    """How many values a payload of `size` bytes holds, where `most` are expected at most: several numbers of int4 or
    int2 values take as many bytes, and all but the largest of them are only there at the end.

    Raises MalformedError where no number of values takes that many bytes.
    """
    if most >= 0 and payload_size(kind, most) == size:
        return most
    full, rest = divmod(size, payload_size(kind, RUN))
    count = full * RUN + bisect.bisect_right(range(RUN), rest, key=kind.coding.size) - 1
    if count < 0 or payload_size(kind, count) != size:
        raise MalformedError(f"no number of {kind.value} values takes {size} bytes")
    return count


def encode(values: NDArray[np.float32], kind: ValueType) -> bytes:
    """The wire bytes of `values` (1-D float32): `payload_size(kind, len(values))` bytes.

    Raises MalformedError unless `values` is 1-D float32, NonFiniteError for NaN or infinity.
    """
    _check_vector(values)
    return kind.coding.encode(values)


def encode_view(values: NDArray[np.float32], kind: ValueType) -> Payload:
    """As `encode`, but float32 is not copied: `values` must not change while the bytes are needed."""
    if kind is not ValueType.FLOAT32:
        return encode(values, kind)
    _check_vector(values)
    require_finite(values, TO_SEND)
    if values.size == 0:
        return b""
    return np.ascontiguousarray(values, dtype="<f4").data.cast("B").toreadonly()


def decode(payload: Payload, kind: ValueType, count: int, largest: float | None = None) -> NDArray[np.float32]:
    """The `count` values of a payload as 1-D float32; for float32 a read-only view of the payload.

    Raises MalformedError for a wrong length, for magnitudes above `largest`, and for what `encode` never writes.
    Raises NonFiniteError for NaN or infinity.
    """
    _check_payload(payload, kind, count)
    if kind is ValueType.FLOAT32:
        out = np.frombuffer(payload, dtype="<f4").astype(np.float32, copy=False)
        out.flags.writeable = False
    else:
        out = np.empty(count, dtype=np.float32)
        kind.coding.decode(payload, out)
    # A value within the bounds is finite, and NaN is never within them.
    within = largest is not None and count > 0 and bool(out.max() <= largest) and bool(out.min() >= -largest)
    if not within:
        if kind is ValueType.FLOAT32 or largest is not None:
            require_finite(out, "received values")
        if largest is not None and count > 0:
            raise DivergedError(f"values beyond ±{largest:g}")
    return out


def decode_into(payload: Payload, kind: ValueType, out: NDArray[np.float32]) -> None:
    """Decode `len(out)` values into `out` (1-D float32, C-contiguous, writable).

    Raises what `decode` raises, and MalformedError for another kind of `out`, whose content is undefined after an
    error.
    """
    _check_vector(out)
    if not out.flags.c_contiguous or not out.flags.writeable:
        raise MalformedError("the output must be contiguous and writable")
    _check_payload(payload, kind, out.size)
    kind.coding.decode(payload, out)


def _check_vector(values: NDArray[np.float32]) -> None:
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")


def _check_payload(payload: Payload, kind: ValueType, count: int) -> None:
    expected = payload_size(kind, count)
    size = payload.nbytes if isinstance(payload, memoryview) else len(payload)
    if size != expected:
        raise MalformedError(f"{count} {kind.value} values take {expected} bytes, not {size}")
