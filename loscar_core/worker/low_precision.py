"""Rounds the anchor's values for tensors that are narrower than float32."""

from __future__ import annotations

import numpy as np

from loscar_core.compression.dtypes import ValueType, decode_into, encode
from loscar_core.protocol.layout import Layout, offsets
from loscar_core.protocol.replica import Floats, part_of, positions_within
from loscar_core.selection.selectors import Where

PASS_VALUES = 1 << 17
"""Values that are rounded at a time, so that it needs no memory to speak of."""


class Narrow:
    """Rounds values as the model does when it stores them, so that the difference does not count as progress.

    Args:
        layout: the model's layout.
    """

    def __init__(self, layout: Layout) -> None:
        self._ranges: list[tuple[int, int, ValueType]] = []
        for segment, start in zip(layout.parameters, offsets(layout.parameters), strict=False):
            if segment.dtype not in ("bfloat16", "float16"):
                continue
            kind, end = ValueType(segment.dtype), start + segment.size
            if self._ranges and self._ranges[-1][1:] == (start, kind):
                start = self._ranges.pop()[0]
            self._ranges.append((start, end, kind))

    def held(self, where: Where | None, values: Floats) -> Floats:
        """The anchor's values as the model stores them; the same array if no tensor is narrow.

        Args:
            where: their coordinates, ascending; None for all.
        """
        return self.round(where, values.copy()) if self._ranges else values

    def round(self, where: Where | None, values: Floats) -> Floats:
        """As `held`, in the memory of the values."""
        for start, end, kind in self._ranges:
            own = values[positions_within(slice(0, values.size) if where is None else where, start, end)]
            for at in range(0, own.size, PASS_VALUES):
                piece = own[at : at + PASS_VALUES]
                decode_into(encode(piece, kind), kind, piece)
        return values

    def subtract(self, where: Where, anchor: Floats, values: Floats) -> Floats:
        """The model's values less the anchor's as it stores them, in the memory of the former; K float32 each."""
        if not self._ranges:
            return np.subtract(values, anchor, out=values)
        for at in range(0, values.size, PASS_VALUES):
            here = slice(at, min(at + PASS_VALUES, values.size))
            values[here] -= self.held(part_of(where, here), anchor[here])
        return values
