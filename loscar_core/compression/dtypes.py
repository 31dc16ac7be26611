"""Wire dtypes, and the functions that encode a float32 vector in one of them and decode it again.

Encoding is deterministic, so a worker knows exactly which values the server adds. A value beyond a dtype's range is
clamped, and the sender keeps the difference as unsent progress. NaN and infinity are rejected in both directions,
because one such value would corrupt the aggregate.

A vector may be split at multiples of `QUANTIZATION_BLOCK_SIZE` without changing its decoded values.
"""

from __future__ import annotations

import math
from enum import Enum

import numpy as np

from loscar_core.compression.codecs import QUANTIZATION_BLOCK_SIZE as QUANTIZATION_BLOCK_SIZE
from loscar_core.compression.codecs import BFloat16Codec, Codec, Float32Codec, Floats, Int8Codec
from loscar_core.compression.codecs import Payload as Payload
from loscar_core.compression.codecs import require_finite as require_finite
from loscar_core.compression.packed import Int2Codec, Int4Codec, PackedCodec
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


def widest(*dtypes: WireDtype | None) -> WireDtype:
    """Return the dtype with the most bits. At least one argument must not be None."""
    return max(filter(None, dtypes), key=lambda dtype: dtype.itemsize)


NOISE_FRACTION = {WireDtype.INT4: 0.03, WireDtype.INT2: 0.25}
"""Upper estimate of the mean square of the quantization error, as a fraction of that of the surrounding block."""


def payload_size(wire_dtype: WireDtype, count: int) -> int:
    """Return the size in bytes of `count` encoded values. Raise MalformedMessageError if `count` is negative."""
    if count < 0:
        raise MalformedMessageError(f"a count of values cannot be {count}")
    return wire_dtype.codec.size(count)


def encode(values: Floats, wire_dtype: WireDtype) -> Payload:
    """Encode a 1-D float32 array. A float32 payload is a view of `values`, which must not change while it is in use.

    Raises:
        MalformedMessageError: If `values` is not a 1-D float32 array.
        NonFiniteError: If a value is NaN or infinite.
    """
    if values.ndim != 1 or values.dtype != np.float32:
        raise MalformedMessageError(f"values must be 1-D float32, not {values.ndim}-D {values.dtype.name}")
    return wire_dtype.codec.encode(values)


def validate_payload(payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float = math.inf) -> None:
    """Check that a payload encodes `count` values. For int4 and int2, this usually reads only the scales.

    Raises:
        MalformedMessageError: If the payload has the wrong size or an invalid encoding.
        DivergedError: If a value's magnitude exceeds `max_magnitude`.
        NonFiniteError: If a value is NaN or infinite.
    """
    codec, expected = wire_dtype.codec, payload_size(wire_dtype, count)
    if len(payload) != expected:
        raise MalformedMessageError(f"{count} {wire_dtype.value} values take {expected} bytes, not {len(payload)}")
    may_be_too_large = codec.validate(payload, count) > max_magnitude
    if may_be_too_large and np.abs(codec.values(payload, count)).max() > max_magnitude:
        raise DivergedError(f"values beyond ±{max_magnitude:g}")


def decode(payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float = math.inf) -> Floats:
    """Check a payload with `validate_payload`, and return its values. For float32, they are a read-only view of it."""
    validate_payload(payload, wire_dtype, count, max_magnitude)
    return wire_dtype.codec.values(payload, count)


def payload_norms(payload: Payload, wire_dtype: WireDtype, count: int) -> Floats:
    """Return the `block_norms` of a valid payload of `count` values, without decoding int4 and int2."""
    codec = wire_dtype.codec
    if not isinstance(codec, PackedCodec):
        return block_norms(codec.values(payload, count))
    squares = codec.squared_norms(payload, count)
    norms = np.sqrt(np.add.reduceat(squares, np.arange(0, squares.size, QUANTIZATION_BLOCK_SIZE // codec.group_size)))
    finite_norms: Floats = np.minimum(norms, np.finfo(np.float32).max).astype(np.float32)
    return finite_norms


def validated_norms(payload: Payload, wire_dtype: WireDtype, count: int, max_magnitude: float) -> Floats:
    """Check a payload as `validate_payload` does, and return its `payload_norms`."""
    if wire_dtype.itemsize > 1 and 0 < len(payload) == payload_size(wire_dtype, count):
        norms = _block_norms(wire_dtype.codec.values(payload, count))
        if float(norms.max()) < max_magnitude / 2:  # The norms bound all floats, which saves two passes over them.
            return norms
    validate_payload(payload, wire_dtype, count, max_magnitude)
    return payload_norms(payload, wire_dtype, count)


def block_norms(values: Floats, wire_dtype: WireDtype = WireDtype.FLOAT32) -> Floats:
    """Return the Euclidean norm of each block of 512 values, as ⌈n/512⌉ float32. The last block may be shorter.

    If the values were decoded from a `wire_dtype` with less than a byte per value, the norms are computed in float64.
    They then equal those of `payload_norms`, which does not decode the values.
    """
    if wire_dtype.itemsize >= 1:
        norms = _block_norms(values)
        if not np.isinf(norms).any():  # The squares of values above 1e19 overflow in float32.
            return norms
    return _block_norms(values.astype(np.float64)).astype(np.float32)


def split_into_blocks(values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return views of the complete blocks of 512 values, one per row, and of the remaining values."""
    end = values.size - values.size % QUANTIZATION_BLOCK_SIZE
    return values[:end].reshape(-1, QUANTIZATION_BLOCK_SIZE), values[end:]


def scale_blocks(values: Floats, factors: np.ndarray) -> None:
    """Multiply each block of 512 values of a contiguous vector by its factor, in place."""
    blocks, rest = split_into_blocks(values)
    blocks *= factors[: len(blocks), np.newaxis].astype(np.float32)
    rest *= np.float32(factors[-1])


def block_products(first: np.ndarray, second: np.ndarray) -> Floats:
    """Return the dot product of two vectors of equal size and dtype within each block of 512 values."""
    (blocks, rest), (other_blocks, other_rest) = split_into_blocks(first), split_into_blocks(second)
    products: Floats = np.empty(len(blocks) + bool(rest.size), first.dtype)
    np.einsum("ij,ij->i", blocks, other_blocks, out=products[: len(blocks)])
    if rest.size:  # `dot` would call BLAS, and MKL rounds differently depending on the address of the array.
        products[-1] = np.einsum("i,i", rest, other_rest)
    return products


def _block_norms(values: np.ndarray) -> Floats:
    return np.sqrt(block_products(values, values))
