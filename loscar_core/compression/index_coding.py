"""Compresses the indices of a top-k bucket.

The gaps between the indices, g = index - previous - 1, are written as little-endian uint32 values in four byte planes,
lowest first, and compressed as one raw DEFLATE stream (RFC 1951). See "Topk" in proto/SPEC.md.
"""

from __future__ import annotations

import zlib
from typing import Final

import numpy as np
from numpy.typing import NDArray

from loscar_core.errors import MalformedMessageError

MAX_SPAN: Final = 1 << 32
_GAP_DTYPE: Final = np.dtype("<u4")


def encode_indices(indices: NDArray[np.int64], span: int) -> bytes:
    """Encode a 1-D array of indices.

    Raises:
        MalformedMessageError: If the indices are not strictly increasing and in [0, span), or `span` exceeds 2^32.
    """
    gaps = np.diff(indices, prepend=-1) - 1
    if span > MAX_SPAN or np.any(gaps < 0) or np.any(indices >= span):
        raise MalformedMessageError(f"indices must be strictly increasing and in [0, {min(span, MAX_SPAN)})")
    planes = gaps.astype(_GAP_DTYPE).view(np.uint8).reshape(-1, _GAP_DTYPE.itemsize).T
    # Gaps have no repeated sequences other than runs of zeros, so a search for longer matches would only cost time.
    deflate = zlib.compressobj(wbits=-zlib.MAX_WBITS, strategy=zlib.Z_RLE)
    # The planes have very different distributions. Ending a block after each plane gives it its own Huffman code.
    blocks = [deflate.compress(plane.tobytes()) + deflate.flush(zlib.Z_BLOCK) for plane in planes]
    return b"".join(blocks) + deflate.flush()


def decode_indices(payload: bytes | memoryview, count: int, span: int) -> NDArray[np.int64]:
    """Decode `count` indices into a strictly increasing int64 array. The memory used is proportional to `count`.

    Raises:
        MalformedMessageError: If the payload does not encode exactly `count` indices in [0, span).
    """
    size = count * _GAP_DTYPE.itemsize
    inflate = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        planes = inflate.decompress(payload, size + 1)  # One byte more reveals a payload that is too long.
    except zlib.error as error:
        raise MalformedMessageError(f"the indices cannot be decompressed: {error}") from None
    if len(planes) != size or not inflate.eof or inflate.unused_data:
        raise MalformedMessageError(f"{len(payload)} bytes of indices do not encode exactly {count} indices")
    gaps = np.frombuffer(planes, np.uint8).reshape(_GAP_DTYPE.itemsize, count).T.copy().view(_GAP_DTYPE)
    indices = np.cumsum(gaps, dtype=np.int64) + np.arange(count)
    if count and indices[-1] >= span:
        raise MalformedMessageError(f"index {indices[-1]} lies outside [0, {span})")
    return indices
