"""Tests of the CRC-32 implementation that the checksums use."""

import random
import zlib

from loscar_core.compression.checksum import crc32


def test_crc32_matches_zlib() -> None:
    data = random.Random(0).randbytes(9000)
    for start, stop in ((0, 0), (0, 1), (3, 9000), (1, 4097)):
        chunk = memoryview(data)[start:stop]
        assert crc32(chunk) == zlib.crc32(chunk)
        assert crc32(chunk, 0x12345678) == zlib.crc32(chunk, 0x12345678)
        assert crc32(bytes(chunk)) == zlib.crc32(chunk)
