"""Lossless compression of float32 values, for snapshots on slow links.

The most significant byte of a weight holds the sign and most of the exponent, and Huffman coding shrinks it to about a
third. That saves a sixth of a model's size. Low bytes that are zero in all values, as in weights converted from
bfloat16, are omitted.
"""

from __future__ import annotations

import zlib

import numpy as np

from loscar_core.compression.dtypes import Payload
from loscar_core.errors import MalformedMessageError

_PLANES = 4


def pack(values: Payload) -> tuple[bytes, int]:
    """Compress little-endian float32 values.

    Returns:
        The compressed bytes, and the size of their deflated prefix. The prefix holds the most significant byte of each
            value. The other three byte planes follow uncompressed, except for trailing planes that are all zero.
    """
    planes = np.frombuffer(values, np.uint8).reshape(-1, _PLANES).T[::-1]
    deflate = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS, zlib.DEF_MEM_LEVEL, zlib.Z_HUFFMAN_ONLY)
    highest = deflate.compress(planes[0].tobytes()) + deflate.flush()
    used_bits = int(np.bitwise_or.reduce(np.frombuffer(values, "<u4"))).to_bytes(_PLANES, "big")
    num_raw_planes = len(used_bits[1:].rstrip(b"\0"))
    return b"".join((highest, *(plane.tobytes() for plane in planes[1 : num_raw_planes + 1]))), len(highest)


def unpack(packed: Payload, deflated_size: int, max_values: int) -> bytes:
    """Decompress the result of `pack` into little-endian float32 bytes.

    Args:
        packed: The compressed bytes.
        deflated_size: Size of their deflated prefix.
        max_values: Maximum accepted number of values.

    Raises:
        MalformedMessageError: If the data is invalid or holds more than `max_values` values.
    """
    inflate = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        highest = inflate.decompress(packed[:deflated_size], max_values + 1)
    except zlib.error as error:
        raise MalformedMessageError(f"packed values: {error}") from None
    count, raw_size = len(highest), len(packed) - deflated_size
    has_whole_planes = 0 < count <= max_values and raw_size % count == 0 and raw_size < _PLANES * count
    if not inflate.eof or inflate.unused_data or not has_whole_planes:
        raise MalformedMessageError(f"{len(packed)} bytes of packed values, of which {deflated_size} make {count}")
    planes = np.zeros((count, _PLANES), np.uint8)
    planes[:, -1] = np.frombuffer(highest, np.uint8)
    for i in range(raw_size // count):
        planes[:, -2 - i] = np.frombuffer(packed, np.uint8, count, deflated_size + i * count)
    return planes.tobytes()
