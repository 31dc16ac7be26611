"""The top-k encoding: the largest values of a vector, as indices and values. See "Top-k" in proto/SPEC.md.

A payload is the number of values as a little-endian uint32, followed by one raw DEFLATE stream (RFC 1951) with:

- The gaps between the indices, index - previous - 1, as three byte planes, lowest first.
- The values. With a wire dtype of at least a byte, they are encoded in that dtype. Otherwise each value is a sign bit
  and a byte that selects its magnitude from a table, which ends the stream.

The largest values of an update have similar magnitudes, so the table has few entries, and a value takes little more
than its sign. A fixed-point dtype would spend its levels on the small values that were left out.
"""

from __future__ import annotations

import math
import zlib
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.codecs import OUTGOING_VALUES_LABEL, Floats, Payload, require_finite
from loscar_core.compression.dtypes import WireDtype, decode, encode, payload_size
from loscar_core.errors import MalformedMessageError
from loscar_core.units import ceil_div

COUNT_BYTES: Final = 4
GAP_BYTES: Final = 3
MAX_LEVELS: Final = 256

MIN_RELATIVE_MAGNITUDE: Final = 2.0**-12
"""Values below this fraction of the largest wait for a later round. They are mostly errors of earlier roundings."""

LEVELS_PER_OCTAVE: Final = {WireDtype.INT2: 1, WireDtype.INT4: 4}
"""Number of table entries for each factor of two in magnitude."""

NUM_THRESHOLD_SAMPLES: Final = 1 << 13


class SparseValues(NamedTuple):
    """Strictly increasing int64 positions in a vector, and the float32 value at each of them."""

    indices: NDArray[np.int64]
    values: Floats

    def within(self, start: int, stop: int) -> SparseValues:
        """Return the entries at the positions [start, stop), with indices relative to `start`."""
        part = slice(*np.searchsorted(self.indices, (start, stop)))
        return SparseValues(self.indices[part] - start, self.values[part])


def select_largest(values: Floats, count: int) -> SparseValues:
    """Return at most `count` entries of a 1-D float32 array: those with the largest magnitudes, and no zeros.

    Raises:
        NonFiniteError: If a value is NaN or infinite.

    Example:
        >>> select_largest(np.float32([0, -3, 1, 2]), 2).indices.tolist()
        [1, 3]
    """
    magnitudes = np.abs(values)
    peak = magnitudes.max(initial=0)
    if not np.isfinite(peak):
        require_finite(values, OUTGOING_VALUES_LABEL)
    floor = peak * np.float32(MIN_RELATIVE_MAGNITUDE)

    # Partitioning all values is slow. A sample gives a threshold that leaves few more than `count` candidates.
    sample = np.sort(magnitudes[:: values.size // NUM_THRESHOLD_SAMPLES | 1])
    rank = min(sample.size, int(1.25 * count * sample.size / values.size) + 16)
    indices = np.flatnonzero(magnitudes > max(floor, sample[-rank]))
    if indices.size < count:
        indices = np.flatnonzero(magnitudes > floor)

    if (excess := indices.size - count) > 0:
        candidates = magnitudes[indices]
        threshold = np.partition(candidates, excess - 1)[excess - 1]
        is_kept = candidates > threshold
        is_kept[np.flatnonzero(candidates == threshold)[: count - np.count_nonzero(is_kept)]] = True
        indices = indices[is_kept]
    return SparseValues(indices, values[indices])


def encode_sparse(entries: SparseValues, wire_dtype: WireDtype) -> bytes:
    """Encode entries from `select_largest` whose indices are below 2^24. Without entries, the payload is empty."""
    indices, values = entries
    if not indices.size:
        return b""
    gaps = (np.diff(indices, prepend=-1) - 1).astype("<u4").view(np.uint8).reshape(-1, 4)
    sections: list[Payload] = [plane.tobytes() for plane in gaps.T[:GAP_BYTES]]
    if wire_dtype in LEVELS_PER_OCTAVE:
        codes, levels = _quantize(np.abs(values), LEVELS_PER_OCTAVE[wire_dtype])
        sections += [codes.tobytes(), np.packbits(values < 0, bitorder="little").tobytes() + levels.tobytes()]
    else:
        sections.append(encode(values, wire_dtype))

    # The sections have no repeated sequences other than runs, so a search for longer matches would only cost time.
    deflate = zlib.compressobj(wbits=-zlib.MAX_WBITS, strategy=zlib.Z_RLE)
    # Their distributions differ. Ending a block after each section gives it its own Huffman code.
    blocks = [deflate.compress(section) + deflate.flush(zlib.Z_BLOCK) for section in sections]
    return b"".join([indices.size.to_bytes(COUNT_BYTES, "little"), *blocks, deflate.flush()])


def decode_sparse(payload: Payload, wire_dtype: WireDtype, size: int) -> SparseValues:
    """Check and decode a non-empty payload for `size` positions. The memory used is at most proportional to `size`.

    Raises:
        MalformedMessageError: If the payload is not a valid encoding, or an index is not below `size`.
        NonFiniteError: If a value is NaN or infinite.
    """
    count = int.from_bytes(payload[:COUNT_BYTES], "little")
    if not 1 <= count <= size:
        raise MalformedMessageError(f"the number of top-k indices must be from 1 to {size}, got {count}")
    inflate = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        data = memoryview(inflate.decompress(payload[COUNT_BYTES:], (GAP_BYTES + 4) * count + 4 * MAX_LEVELS))
    except zlib.error as error:
        raise MalformedMessageError(f"the top-k indices and values cannot be decompressed: {error}") from None
    if len(data) < GAP_BYTES * count or not inflate.eof or inflate.unused_data:
        raise MalformedMessageError(f"a top-k payload of {len(payload)} bytes does not hold exactly {count} indices")

    gaps = np.zeros((count, 4), np.uint8)
    for byte in range(GAP_BYTES):
        gaps[:, byte] = np.frombuffer(data, np.uint8, count, offset=byte * count)
    indices = np.cumsum(gaps.view("<u4") + 1, dtype=np.int64) - 1
    if indices[-1] >= size:
        raise MalformedMessageError(f"top-k indices must be below the bucket's size of {size}, got {indices[-1]}")
    data = data[GAP_BYTES * count :]
    values = _look_up(data, count) if wire_dtype in LEVELS_PER_OCTAVE else decode(data, wire_dtype, count)
    return SparseValues(indices, values)


def encode_payload(values: Floats, wire_dtype: WireDtype, top_k: int | None) -> bytes:
    """Encode the `top_k` largest entries of a 1-D float32 array, or the whole array if `top_k` is None."""
    if top_k is None:
        return bytes(encode(values, wire_dtype))
    return encode_sparse(select_largest(values, top_k), wire_dtype)


def estimate_payload_size(wire_dtype: WireDtype, size: int, top_k: int) -> int:
    """Return about how many bytes the `top_k` largest of `size` values take, or all of them if `top_k` is 0."""
    if not top_k:
        return payload_size(wire_dtype, size)
    # Gaps with the mean m have an entropy of about log2(m) + 1.44 bits, and the table saves half a bit per value.
    return round(top_k * (math.log2(size / top_k) + 1) / 8) + payload_size(wire_dtype, top_k)


def _quantize(magnitudes: Floats, levels_per_octave: int) -> tuple[NDArray[np.uint8], Floats]:
    """Sort magnitudes into logarithmic bins. Return the code of each, and the mean magnitude of each code."""
    # The bit pattern of a float is a piecewise linear logarithm, and unlike `log2`, it is the same on every machine.
    patterns = magnitudes.view(np.int32)
    bins = ((patterns - patterns.min()) // ((1 << 23) // levels_per_octave)).astype(np.intp)
    counts = np.bincount(bins)
    is_used = counts > 0
    levels = np.bincount(bins, weights=magnitudes)[is_used] / counts[is_used]
    return (np.cumsum(is_used) - 1).astype(np.uint8)[bins], levels.astype("<f4")


def _look_up(data: memoryview, count: int) -> Floats:
    """Return the `count` values that codes, sign bits and a table of magnitudes describe."""
    table_start = count + ceil_div(count, 8)
    num_levels, num_extra_bytes = divmod(len(data) - table_start, 4)
    codes = np.frombuffer(data[:count], np.uint8)
    if num_extra_bytes or num_levels <= int(codes.max(initial=0)):
        raise MalformedMessageError(f"a top-k payload with {count} indices lacks a magnitude for some of its values")
    values: Floats = decode(data[table_start:], WireDtype.FLOAT32, num_levels).take(codes)
    signs = np.unpackbits(np.frombuffer(data[count:table_start], np.uint8), count=count, bitorder="little")
    values *= 1 - 2 * signs.view(np.int8)
    return values
