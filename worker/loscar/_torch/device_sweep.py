"""A sweep's coordinates, computed on the model's device: the indices need not travel there, nor wait."""

from __future__ import annotations

import torch
from torch import Tensor

from loscar_core.selection.permutation import MIX32_FIRST, MIX32_SECOND
from loscar_core.selection.sweep import OFFSET_HASH_BITS, sweep_key


def sweep_indices_on_device(device: torch.device, groups: range, length: int, seed: int, round_: int) -> Tensor:
    """What `loscar_core.selection.sweep.sweep_indices` gives, as a tensor on a device."""
    multiplier, addend = sweep_key(seed)
    low = (1 << 32) - 1  # int64 wraps: the lower half of a product is right
    numbers = torch.arange(groups.start, groups.stop, device=device)
    places = (numbers * multiplier).add_(addend).bitwise_and_(low)
    places.bitwise_xor_(places >> 16).mul_(int(MIX32_FIRST)).bitwise_and_(low)
    places.bitwise_xor_(places >> 15).mul_(int(MIX32_SECOND)).bitwise_and_(low)
    places.bitwise_right_shift_(32 - OFFSET_HASH_BITS).mul_(length).bitwise_right_shift_(OFFSET_HASH_BITS)
    return numbers.mul_(length).add_(places.add_(round_ % length).remainder_(length))
