"""Splits a model into shards, and joins the shards' layouts again.

A shard is an ordinary server for a range of the parameters. Its layout lists the tensors in that range, so the rounds,
the aggregation and the checkpoints treat it like a complete model.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.protocol.model_layout import Layout, TensorSpec, tensor_offsets

MAX_SHARDS = 1024


@dataclass(frozen=True, slots=True)
class Shard:
    """One of several servers that each own a range of the model's coordinates and run their own rounds.

    Attributes:
        index: Index of the shard, from 0. Shard 0 also owns the buffers, numbers the workers and ends the run.
        count: Number of shards.

    Raises:
        ConfigError: If the index or the count is out of range.
    """

    index: int = 0
    count: int = 1

    def __post_init__(self) -> None:
        if not 1 <= self.count <= MAX_SHARDS:
            raise ConfigError(f"{self.count} shards: 1 to {MAX_SHARDS} are supported")
        if not 0 <= self.index < self.count:
            raise ConfigError(f"there is no shard {self.index} of {self.count}: they are numbered from 0 on")

    def __str__(self) -> str:
        return f"{self.index}/{self.count}"

    def coordinate_range(self, num_parameters: int) -> tuple[int, int]:
        """Return (start, stop) of the coordinates that this shard owns."""
        return num_parameters * self.index // self.count, num_parameters * (self.index + 1) // self.count

    def derive_seed(self, seed: int) -> int:
        """Return the seed of this shard's selections: the run's seed for shard 0, and a hash of it for the others."""
        if self.index == 0:
            return seed
        digest = hashlib.sha256(f"loscar shard {self.index} {seed}".encode()).digest()
        return int.from_bytes(digest[:8], "little") >> 1

    def slice_layout(self, full_layout: Layout) -> Layout:
        """Return the layout of this shard's range of the model.

        A tensor that crosses the range's boundary becomes a flat slice with a name like `weight[0:100 of 20x10]`.

        Raises:
            ConfigError: If the model is so small that this shard gets no coordinates.
        """
        first, end = self.coordinate_range(full_layout.num_parameters)
        starts = tensor_offsets(full_layout.parameters)
        pieces = []
        for spec, start in zip(full_layout.parameters, starts, strict=False):
            low, high = max(first - start, 0), min(end - start, spec.size)
            owns_empty_tensor = spec.size == 0 and first <= start and (start < end or self.index == self.count - 1)
            if low >= high and not owns_empty_tensor:
                continue
            pieces.append(spec.slice(low, high))
        if first == end:
            raise ConfigError(
                f"a model of {full_layout.num_parameters} coordinates cannot be spread over {self.count} shards"
            )
        return replace(full_layout, parameters=tuple(pieces), buffers=full_layout.buffers if self.index == 0 else ())


def parse_shard(text: str) -> Shard:
    """Parse a shard written as `K/N`. Raise ConfigError for any other text."""
    match = re.fullmatch(r"(\d{1,9})/(\d{1,9})", text, re.ASCII)
    if match is None:
        raise ConfigError(f"shard {text!r} is not of the form K/N, such as 0/2")
    return Shard(int(match[1]), int(match[2]))


def concat_shard_layouts(layouts: Sequence[Layout]) -> Layout:
    """Reassemble the layout of the complete model from the layouts of all shards, given in order.

    Raises:
        MalformedMessageError: If the layouts do not belong to the same model.
    """
    if len(layouts) == 1:
        return layouts[0]

    specs: list[TensorSpec] = []
    filled = 0  # Number of values seen so far of the tensor that is being reassembled.
    for piece in (spec for layout in layouts for spec in layout.parameters):
        tensor, low, high = piece.origin()
        # Each piece must begin a tensor after a complete one, or continue where the last piece ended.
        if low == 0 and not filled:
            specs.append(tensor)
        # The shards may have their layouts from workers with different precisions.
        continues_tensor = bool(specs) and specs[-1].structure == tensor.structure and low == filled
        if not continues_tensor or high - low != piece.size or high > tensor.size:
            raise MalformedMessageError(
                f"the shards do not fit together: {piece.name} comes after {filled} values of a tensor"
            )
        filled = high if high < tensor.size else 0

    if filled:
        raise MalformedMessageError(f"the shards do not fit together: {specs[-1].name} ends after {filled} values")
    if len({tuple(spec.structure for spec in layout.frozen) for layout in layouts}) != 1:
        raise MalformedMessageError("the shards do not fit together: their frozen parameters differ")
    return replace(layouts[0], parameters=tuple(specs))
