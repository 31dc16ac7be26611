"""Encodes sets of slots or buckets as the bitmaps of messages."""

from __future__ import annotations

from collections.abc import Iterable


def decode_bitmap(bitmap: bytes) -> list[int]:
    """Return the positions of the set bits, ascending. Bit 0 is the least significant bit of the first byte."""
    digits = f"{int.from_bytes(bitmap, 'little'):b}"
    return [position for position, digit in enumerate(reversed(digits)) if digit == "1"]


def encode_bitmap(positions: Iterable[int], size: int) -> bytes:
    """Return a bitmap of ⌈size/8⌉ bytes in which the given bits are set. This is the inverse of `decode_bitmap`."""
    number = 0
    for position in positions:
        number |= 1 << position
    return number.to_bytes((size + 7) // 8, "little")


def has_bit(bitmap: bytes, position: int) -> bool:
    """Return whether the bit at `position` is set. Bits beyond the end of the bitmap are not."""
    byte, bit = divmod(position, 8)
    return byte < len(bitmap) and bool(bitmap[byte] >> bit & 1)
