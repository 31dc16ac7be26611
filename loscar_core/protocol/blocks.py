"""Transfers a model in blocks, so that an interrupted transfer can continue with the blocks that the receiver lacks.

A model is one float32 vector: the parameters, followed by the buffers. A block is a range of that vector. It is stale
if the receiver has not received it yet, or if a round has changed it since. The sender sends the stale blocks in
ascending order, in chunks of any size. Catch-ups, uploads to the server and `loscar fetch` all work this way.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import require_finite
from loscar_core.errors import MalformedMessageError
from loscar_core.split_work.ranges import merge_ranges


@dataclass(frozen=True, slots=True, order=True)
class Block:
    """The values [start, stop) of a model."""

    start: int
    stop: int


Blocks = tuple[Block, ...]
"""Non-empty blocks in ascending order that neither overlap nor touch."""


def merge_blocks(blocks: Iterable[Block], total: int) -> Blocks:
    """Return the union of `blocks`. Raises MalformedMessageError unless they lie within a model of `total` values."""
    ordered = sorted(blocks)
    for block in ordered:
        if not 0 <= block.start <= block.stop <= total:
            raise MalformedMessageError(f"the block [{block.start}, {block.stop}) is not in a model of {total} values")
    ranges = merge_ranges((block.start, block.stop) for block in ordered)
    return tuple(Block(start, stop) for start, stop in ranges if start < stop)


def count_values(blocks: Blocks) -> int:
    return sum(block.stop - block.start for block in blocks)


def blocks_from(blocks: Blocks, offset: int) -> Blocks:
    """Return the parts of `blocks` that lie at or after `offset`."""
    return tuple(Block(max(offset, block.start), block.stop) for block in blocks if block.stop > offset)


class BlockReceiver:
    """Collects the chunks of a model until no block is stale.

    Args:
        values: Float32 array that receives the model.
        num_parameters: Number of leading values that are parameters. The others are buffers, which may be infinite.

    Attributes:
        stale: The blocks that have yet to arrive; at first, the whole model.
    """

    def __init__(self, values: NDArray[np.float32], num_parameters: int) -> None:
        self.values = values
        self.parameters = values[:num_parameters]
        self.buffers = values[num_parameters:]
        self.stale: Blocks = (Block(0, values.size),)

    @property
    def offset(self) -> int:
        """Position at which the next chunk must begin."""
        return self.stale[0].start if self.stale else self.values.size

    @property
    def held(self) -> Blocks:
        """The blocks that are not stale."""
        starts = [0, *(block.stop for block in self.stale)]
        stops = [*(block.start for block in self.stale), self.values.size]
        return merge_blocks(map(Block, starts, stops), self.values.size)

    def add(self, offset: int, total: int, values: NDArray[np.float32]) -> None:
        """Store the next chunk: the `values` from position `offset` on of a model with `total` values.

        Raises:
            MalformedMessageError: If the chunk is not the beginning of the first stale block.
            NonFiniteError: If a parameter is NaN or infinite.
        """
        stop = offset + values.size
        if total != self.values.size or not self.stale or offset != self.offset or stop > self.stale[0].stop:
            raise MalformedMessageError(
                f"got the values [{offset}, {stop}) of a model with {total} values, but expected a stale block at "
                f"offset {self.offset} of {self.values.size}"
            )
        require_finite(values[: max(0, self.parameters.size - offset)], "the model")
        self.values[offset:stop] = values
        self.stale = blocks_from(self.stale, stop)
