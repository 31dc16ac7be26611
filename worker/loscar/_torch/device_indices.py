"""Computes the coordinates that a round selects on the model's device, which avoids copying them from the host."""

from __future__ import annotations

import torch
from torch import Tensor

from loscar_core.selection.permutation import MIX32_FIRST, MIX32_SECOND
from loscar_core.selection.sweep import OFFSET_HASH_BITS, sweep_key


def sweep_indices_on_device(device: torch.device, groups: range, length: int, seed: int, round_: int) -> Tensor:
    """Return the coordinates that a round selects, as an int64 tensor on `device`.

    Each round takes one pseudo-random coordinate from every group, so that `length` rounds (a sweep) cover all of
    them. The result equals that of `loscar_core.selection.sweep.sweep_indices`.

    Args:
        device: The device that computes and holds the result.
        groups: The numbers of the groups of consecutive coordinates.
        length: Number of coordinates in a group.
        seed: The run's selection seed.
        round_: The round number.
    """
    multiplier, addend = sweep_key(seed)
    mask = (1 << 32) - 1  # int64 products wrap around, so their low 32 bits are correct.
    group_ids = torch.arange(groups.start, groups.stop, device=device)
    offsets = (group_ids * multiplier).add_(addend).bitwise_and_(mask)
    offsets.bitwise_xor_(offsets >> 16).mul_(int(MIX32_FIRST)).bitwise_and_(mask)
    offsets.bitwise_xor_(offsets >> 15).mul_(int(MIX32_SECOND)).bitwise_and_(mask)
    offsets.bitwise_right_shift_(32 - OFFSET_HASH_BITS).mul_(length).bitwise_right_shift_(OFFSET_HASH_BITS)
    return group_ids.mul_(length).add_(offsets.add_(round_ % length).remainder_(length))
