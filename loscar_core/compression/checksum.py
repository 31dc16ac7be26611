"""CRC-32 (zlib's polynomial) of large buffers.

With `isal` (`loscar[fast]`) it is several times faster than with zlib; the results are the same.
"""

from __future__ import annotations

import zlib
from typing import Protocol


class Crc32(Protocol):
    def __call__(self, data: bytes | memoryview, value: int = ..., /) -> int: ...


def load_crc32() -> Crc32:
    """Return the CRC-32 function of `isal` if that package is installed, and otherwise zlib's."""
    try:
        from isal import isal_zlib
    except ImportError:
        return zlib.crc32
    isal_crc32: Crc32 = isal_zlib.crc32
    return isal_crc32


crc32 = load_crc32()
