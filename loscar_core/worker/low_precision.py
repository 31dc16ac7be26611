"""Rounds the anchor's values for tensors that are narrower than float32."""

from __future__ import annotations

import numpy as np

from loscar_core.compression.dtypes import WireDtype, decode_into, encode
from loscar_core.protocol.layout import Layout, tensor_offsets
from loscar_core.protocol.replica import Floats, positions_within, slice_indexer
from loscar_core.selection.selectors import Indexer

ROUNDING_BLOCK_SIZE = 1 << 17
"""Values that are rounded at a time, so that it needs no memory to speak of."""


class LowPrecisionRounder:
    """Rounds values as the model does when it stores them, so that the difference does not count as progress.

    Args:
        layout: the model's layout.
    """

    def __init__(self, layout: Layout) -> None:
        self._ranges: list[tuple[int, int, WireDtype]] = []
        for segment, start in zip(layout.parameters, tensor_offsets(layout.parameters), strict=False):
            if segment.dtype not in ("bfloat16", "float16"):
                continue
            kind, end = WireDtype(segment.dtype), start + segment.size
            if self._ranges and self._ranges[-1][1:] == (start, kind):
                start = self._ranges.pop()[0]
            self._ranges.append((start, end, kind))

    def rounded(self, indexer: Indexer | None, values: Floats) -> Floats:
        """The anchor's values as the model stores them; the same array if no tensor is narrow.

        Args:
            indexer: their coordinates, ascending; None for all.
        """
        return self.round_in_place(indexer, values.copy()) if self._ranges else values

    def round_in_place(self, indexer: Indexer | None, values: Floats) -> Floats:
        """As `held`, in the memory of the values."""
        for start, end, kind in self._ranges:
            own = values[positions_within(slice(0, values.size) if indexer is None else indexer, start, end)]
            for at in range(0, own.size, ROUNDING_BLOCK_SIZE):
                piece = own[at : at + ROUNDING_BLOCK_SIZE]
                decode_into(encode(piece, kind), kind, piece)
        return values

    def subtract_rounded(self, indexer: Indexer, anchor: Floats, values: Floats) -> Floats:
        """The model's values less the anchor's as it stores them, in the memory of the former; K float32 each."""
        if not self._ranges:
            return np.subtract(values, anchor, out=values)
        for at in range(0, values.size, ROUNDING_BLOCK_SIZE):
            here = slice(at, min(at + ROUNDING_BLOCK_SIZE, values.size))
            values[here] -= self.rounded(slice_indexer(indexer, here), anchor[here])
        return values
