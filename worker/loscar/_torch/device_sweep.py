"""A sweep's coordinates, computed on the model's device: the indices need not travel there, nor wait."""

from __future__ import annotations

import torch
from torch import Tensor

from loscar_core.selection.permutation import MIX32_FIRST, MIX32_SECOND
from loscar_core.selection.sweep import PLACE_BITS, sweep_key


def one_of_each_on(device: torch.device, runs: range, length: int, seed: int, round_: int) -> Tensor:
    """What `loscar_core.selection.sweep.one_of_each` gives, as a tensor on a device."""
    multiplier, addend = sweep_key(seed)
    low = (1 << 32) - 1  # int64 wraps: the lower half of a product is right
    numbers = torch.arange(runs.start, runs.stop, device=device)
    places = (numbers * multiplier).add_(addend).bitwise_and_(low)
    places.bitwise_xor_(places >> 16).mul_(int(MIX32_FIRST)).bitwise_and_(low)
    places.bitwise_xor_(places >> 15).mul_(int(MIX32_SECOND)).bitwise_and_(low)
    places.bitwise_right_shift_(32 - PLACE_BITS).mul_(length).bitwise_right_shift_(PLACE_BITS)
    return numbers.mul_(length).add_(places.add_(round_ % length).remainder_(length))
