"""Rice coding of the indices in a top-k chunk.

The indices are strictly increasing and lie in [0, span), with span <= 2^32. Their gaps g = index - previous - 1, where
previous = -1 for the first index, are Rice-coded (R. F. Rice, "Some practical universal noiseless coding techniques",
JPL 1979). The bits are arranged in planes, so that encoding and decoding take a few vectorized passes. With the Rice
parameter r and the quotients q = g >> r, a payload consists of:

    1 byte                          r, in [0, 31]
    r // 8 times count bytes        the lowest r - r % 8 bits of every g, as byte planes, lowest byte first
    r % 8 times ceil(count / 8)     the next bits, as bit planes, lowest first; element i is bit i % 8 of byte
                                    i // 8, counted from the least significant bit; padding bits are 0
    the rest                        for every g, q zero bits and a one bit, in the same order of bits; the
                                    last byte holds the last one bit; padding bits are 0

Without indices there are no bytes. For random coordinates the code takes at most 3 % more than log2 C(span, count)
bits, at densities of 1e-4 to 0.1.

A payload's size is validated first, so a malformed one cannot make the decoder allocate more than eight indices per
byte.
"""

from __future__ import annotations

from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError
from loscar_core.units import ceil_div

MAX_SPAN: Final = 1 << 32
_MAX_PARAMETER: Final = 31
# Number of indices per pass, chosen to fit in the CPU cache. It is a multiple of 8, so that each block starts at a byte
# boundary of the bit planes.
_BLOCK_SIZE: Final = 1 << 13
_ARANGE: Final = np.arange(_BLOCK_SIZE + 8, dtype=np.int64)


def encode_indices(indices: NDArray[np.int64], span: int) -> bytes:
    """Encode a 1-D int64 array of indices that are strictly increasing and in [0, span).

    Raises:
        MalformedMessageError: If the indices violate these conditions, or `span` is not in [1, 2^32].
    """
    _check_span(span)
    if indices.ndim != 1 or indices.dtype != np.int64:
        raise MalformedMessageError(f"indices must be 1-D int64, not {indices.ndim}-D {indices.dtype.name}")
    if not indices.size:
        return b""
    if int(indices[0]) < 0 or int(indices[-1]) >= span:
        raise MalformedMessageError(f"an index lies outside [0, {span})")
    # The first and last index are in range, so it remains to check that the indices increase.
    gaps = np.empty(indices.size, dtype=np.uint32)
    gaps[0] = indices[0]
    for start in range(1, indices.size, _BLOCK_SIZE):
        stop = min(start + _BLOCK_SIZE, indices.size)
        differences = indices[start:stop] - indices[start - 1 : stop - 1]
        if int(differences.min()) < 1:
            raise MalformedMessageError("indices are not strictly increasing")
        np.subtract(differences, 1, out=gaps[start:stop], casting="unsafe")
    return _encode_gaps(gaps)


def decode_indices(payload: bytes | memoryview, count: int, span: int) -> NDArray[np.int64]:
    """Decode `count` indices into a 1-D int64 array that is strictly increasing and in [0, span).

    Raises:
        MalformedMessageError: If the payload is not a valid encoding of `count` such indices, or `span` is not in [1,
            2^32].
    """
    _check_span(span)
    raw = np.frombuffer(payload, dtype=np.uint8)
    if not 0 <= count <= span:
        raise MalformedMessageError(f"a count of indices in [0, {span}) cannot be {count}")
    if count == 0:
        if raw.size:
            raise MalformedMessageError(f"{raw.size} bytes of indices where there are none")
        return np.empty(0, dtype=np.int64)
    return _decode_gaps(raw, count, span)


def _encode_gaps(gaps: NDArray[np.uint32]) -> bytes:
    parameter = _best_parameter(gaps)
    fields = [bytes((parameter,))]
    byte_planes = parameter // 8
    octets = gaps.astype("<u4", copy=False).view(np.uint8).reshape(-1, 4)
    fields.extend(octets[:, plane].tobytes() for plane in range(byte_planes))
    if parameter % 8:
        top = np.ascontiguousarray(octets[:, byte_planes])
        # A byte that is not zero is packed as a one bit.
        masks = (np.uint8(1 << bit) for bit in range(parameter % 8))
        fields.extend(np.packbits(top & mask, bitorder="little").tobytes() for mask in masks)
    fields.append(_encode_quotients(gaps, parameter))
    return b"".join(fields)


def _encode_quotients(gaps: NDArray[np.uint32], parameter: int) -> bytes:
    """Encode each Rice quotient q = gap >> `parameter` in unary, as q zero bits followed by a one bit."""
    packed: list[bytes] = []
    partial_byte, bits = 0, 0  # The previous block's incomplete last byte, and its number of used bits.
    for start in range(0, gaps.size, _BLOCK_SIZE):
        ends = np.cumsum(gaps[start : start + _BLOCK_SIZE] >> np.uint32(parameter), dtype=np.int64)
        ends += _ARANGE[bits : bits + ends.size]
        unary = np.zeros(int(ends[-1]) + 1, dtype=np.uint8)
        unary[ends] = 1
        octets = np.packbits(unary, bitorder="little")
        octets[0] |= partial_byte
        bits = unary.size % 8
        partial_byte = int(octets[-1]) if bits else 0
        packed.append(octets[: unary.size // 8].tobytes())
    if bits:
        packed.append(bytes((partial_byte,)))
    return b"".join(packed)


def _best_parameter(gaps: NDArray[np.uint32]) -> int:
    """Return the Rice parameter r that minimizes the encoded size, n * (r + 1) + sum(g >> r) bits.

    For geometric gaps with mean m, the optimum is about log2(m * ln 2). Clustered indices need a smaller parameter, so
    the search moves down from log2(m). Ties go to the smaller parameter.
    """
    mean = int(gaps.sum(dtype=np.int64)) // gaps.size
    middle = max(0, mean.bit_length() - 1)

    def bits(parameter: int) -> int:
        quotients = sum(
            int((gaps[start : start + _BLOCK_SIZE] >> np.uint32(parameter)).sum(dtype=np.int64))
            for start in range(0, gaps.size, _BLOCK_SIZE)
        )
        return gaps.size * (parameter + 1) + quotients

    best, best_bits = middle, bits(middle)
    # Exact, as the size is convex in r: going from r to r + 1 saves sum(ceil(q / 2)) - n bits, and q only
    # shrinks. At middle + 1 the quotients sum to less than n, so no larger parameter can be better.
    if middle < _MAX_PARAMETER and bits(middle + 1) < best_bits:
        return middle + 1
    for parameter in range(middle - 1, -1, -1):
        if (size := bits(parameter)) > best_bits:
            break
        best, best_bits = parameter, size
    return best


def _decode_gaps(raw: NDArray[np.uint8], count: int, span: int) -> NDArray[np.int64]:
    parameter = int(raw[0]) if raw.size else -1
    if not 0 <= parameter <= _MAX_PARAMETER:
        raise MalformedMessageError("coded indices lack a valid parameter")
    byte_planes, bit_planes = divmod(parameter, 8)
    plane_size = ceil_div(count, 8)
    unary_start = 1 + byte_planes * count + bit_planes * plane_size
    # The unary field has a one bit per index, and a zero bit for each 2^r by which the indices advance.
    max_unary_bytes = ceil_div(count + ((span - 1) >> parameter), 8)
    min_unary_bytes = plane_size
    if not unary_start + min_unary_bytes <= raw.size <= unary_start + max_unary_bytes:
        raise MalformedMessageError(f"{raw.size} bytes cannot hold {count} indices in [0, {span})")
    if raw[-1] == 0:
        raise MalformedMessageError("coded indices end in an empty byte")
    indices = _decode_ends(raw[unary_start:], count)
    _check_padding(raw, count, 1 + byte_planes * count, bit_planes)
    # Index i is the running sum of the gaps plus i. Since ends[i] = q_0 + ... + q_i + i, the quotients contribute
    # (ends[i] - i) << r to that sum, and only the remainders still have to be summed.
    total = 0
    for start in range(0, count, _BLOCK_SIZE):
        block = indices[start : start + _BLOCK_SIZE]
        arange = _ARANGE[: block.size]
        block -= start
        block -= arange
        block <<= parameter
        block += arange
        if parameter:
            sums = np.cumsum(_remainders(raw, count, start, block.size, parameter), dtype=np.int64)
            block += sums
            block += start + total
            total += int(sums[-1])
        else:
            block += start
    if int(indices[-1]) >= span:
        raise MalformedMessageError(f"index {int(indices[-1])} lies outside [0, {span})")
    return indices


def _check_padding(raw: NDArray[np.uint8], count: int, start: int, bit_planes: int) -> None:
    """Raise MalformedMessageError if a padding bit is set in one of the bit planes that begin at byte `start`."""
    size = ceil_div(count, 8)
    for plane in range(1, bit_planes + 1):
        if int(raw[start + plane * size - 1]) >> (8 - (8 * size - count)):
            raise MalformedMessageError("padding bits of coded indices are set")


def _decode_ends(field: NDArray[np.uint8], count: int) -> NDArray[np.int64]:
    """Return the positions of the one bits that end the unary-coded Rice quotients in `field`.

    Raise MalformedMessageError unless there are `count` of them.
    """
    ends = np.empty(count, dtype=np.int64)
    num_found = 0
    for start in range(0, field.size, _BLOCK_SIZE // 4):
        unary = np.unpackbits(field[start : start + _BLOCK_SIZE // 4], bitorder="little").view(np.bool_)
        positions = np.flatnonzero(unary)
        if num_found + positions.size <= count:
            np.add(positions, 8 * start, out=ends[num_found : num_found + positions.size])
        num_found += positions.size
    if num_found != count:
        raise MalformedMessageError(f"coded indices hold {num_found} of {count} indices")
    return ends


def _remainders(raw: NDArray[np.uint8], count: int, start: int, size: int, parameter: int) -> NDArray[np.uint32]:
    """Decode the Rice remainders (the lowest `parameter` >= 1 bits) of `size` of the `count` index gaps in `raw`.

    The first one is gap number `start`, a multiple of 8.
    """
    byte_planes, bit_planes = divmod(parameter, 8)
    remainders: NDArray[np.uint32] | None = None
    for plane in range(byte_planes):
        offset = 1 + plane * count + start
        octets = raw[offset : offset + size].astype(np.uint32)
        octets <<= np.uint32(8 * plane)
        remainders = octets if remainders is None else np.bitwise_or(remainders, octets, out=remainders)
    if bit_planes:
        top: NDArray[np.uint8] | None = None
        for plane in range(bit_planes):
            offset = 1 + byte_planes * count + plane * ceil_div(count, 8) + start // 8
            bits = np.unpackbits(raw[offset : offset + ceil_div(size, 8)], count=size, bitorder="little")
            bits <<= np.uint8(plane)
            top = bits if top is None else np.bitwise_or(top, bits, out=top)
        assert top is not None
        shifted = top.astype(np.uint32)
        shifted <<= np.uint32(8 * byte_planes)
        remainders = shifted if remainders is None else np.bitwise_or(remainders, shifted, out=remainders)
    assert remainders is not None
    return remainders


def _check_span(span: int) -> None:
    if not 1 <= span <= MAX_SPAN:
        raise MalformedMessageError(f"a span of indices must be in [1, 2^32], not {span}")
