"""Packs float32 values without a loss, for a line that is slower than that takes.

The first bytes of a model's weights, with sign and most of the exponent, say little: Huffman's code needs a third of
them. So a model takes a sixth less. The last two bytes of weights that came from bfloat16 are zero, and left out.
"""

from __future__ import annotations

import zlib

import numpy as np

from loscar_core.compression.dtypes import Payload
from loscar_core.errors import MalformedMessageError

_PLANES = 4


def pack(values: Payload) -> tuple[bytes, int]:
    """Pack float32 values, little endian.

    Returns:
        Their bytes by significance: the highest of each, deflated, then all second ones, all third and all fourth; at
        the end without those that are all zero. And the length of the deflated part.
    """
    planes = np.frombuffer(values, np.uint8).reshape(-1, _PLANES).T[::-1]
    deflate = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS, zlib.DEF_MEM_LEVEL, zlib.Z_HUFFMAN_ONLY)
    highest = deflate.compress(planes[0].tobytes()) + deflate.flush()
    used = int(np.bitwise_or.reduce(np.frombuffer(values, "<u4"))).to_bytes(_PLANES, "big")
    kept = len(used[1:].rstrip(b"\0"))
    return b"".join((highest, *(plane.tobytes() for plane in planes[1 : kept + 1]))), len(highest)


def unpack(packed: Payload, deflated_size: int, max_values: int) -> bytes:
    """The values that `pack` had.

    Args:
        deflated_size: length of the deflated part.
        max_values: how many values there may be.

    Raises:
        MalformedMessageError: it was not made by `pack`, or there are more values.
    """
    inflate = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        highest = inflate.decompress(packed[:deflated_size], max_values + 1)
    except zlib.error as error:
        raise MalformedMessageError(f"packed values: {error}") from None
    count, rest = len(highest), len(packed) - deflated_size
    if not inflate.eof or inflate.unused_data or not 0 < count <= max_values or rest % count or rest >= _PLANES * count:
        raise MalformedMessageError(f"{len(packed)} bytes of packed values, of which {deflated_size} make {count}")
    planes = np.zeros((count, _PLANES), np.uint8)
    planes[:, -1] = np.frombuffer(highest, np.uint8)
    for i in range(rest // count):
        planes[:, -2 - i] = np.frombuffer(packed, np.uint8, count, deflated_size + i * count)
    return planes.tobytes()
