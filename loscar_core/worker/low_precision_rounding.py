"""Rounds the replica's float32 values to the precision of the model's bfloat16 and float16 tensors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from loscar_core.compression.codecs import round_to_half_precision
from loscar_core.protocol.global_model_replica import Floats, selection_offsets_within, slice_indexer
from loscar_core.protocol.model_layout import TensorSpec, tensor_offsets
from loscar_core.selection.selectors import Indexer

ROUNDING_BLOCK_SIZE = 1 << 17
"""Number of values that are rounded at a time, which bounds the temporary memory."""


class _LowPrecisionRange(NamedTuple):
    start: int
    end: int
    dtype: str


class LowPrecisionRounder:
    """Rounds values as the model does when it stores them, so that rounding errors do not count as progress."""

    def __init__(self, specs: Sequence[TensorSpec]) -> None:
        self._ranges: list[_LowPrecisionRange] = []
        for spec, start in zip(specs, tensor_offsets(specs), strict=False):
            if spec.dtype not in ("bfloat16", "float16"):
                continue
            end = start + spec.size
            if self._ranges and self._ranges[-1].end == start and self._ranges[-1].dtype == spec.dtype:
                start = self._ranges.pop().start
            self._ranges.append(_LowPrecisionRange(start, end, spec.dtype))

    @property
    def is_needed(self) -> bool:
        """Whether the model has a bfloat16 or float16 tensor."""
        return bool(self._ranges)

    def round_in_place(self, indexer: Indexer, values: Floats) -> Floats:
        """Round `values`, which are at the ascending coordinates `indexer`, in place and return them."""
        for start, end, dtype in self._ranges:
            selected = values[selection_offsets_within(indexer, start, end)]
            for offset in range(0, selected.size, ROUNDING_BLOCK_SIZE):
                block = selected[offset : offset + ROUNDING_BLOCK_SIZE]
                block[:] = round_to_half_precision(block, dtype)
        return values

    def subtract_rounded(self, indexer: Indexer, replica: Floats, values: Floats) -> None:
        """Subtract `replica` (the global model), rounded to the model's precision, from `values` in place.

        Both are float32 values at the coordinates `indexer`.
        """
        if not self._ranges:
            values -= replica
            return
        for offset in range(0, values.size, ROUNDING_BLOCK_SIZE):
            block = slice(offset, min(offset + ROUNDING_BLOCK_SIZE, values.size))
            values[block] -= self.round_in_place(slice_indexer(indexer, block), replica[block].copy())
