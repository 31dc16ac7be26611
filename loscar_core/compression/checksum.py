"""CRC-32 (zlib's polynomial) of large buffers.

With `isal` (`loscar[fast]`) it is several times faster than with zlib; the results are the same.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable

crc32: Callable[..., int] = zlib.crc32
with contextlib.suppress(ImportError):
    from isal import isal_zlib

    crc32 = isal_zlib.crc32
