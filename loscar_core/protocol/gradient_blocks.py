"""The blocks in which the workers of a run with drift correction exchange their mean gradients, and their schedule."""

from __future__ import annotations

import math

from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE, WireDtype, payload_size
from loscar_core.protocol.buckets import Bucket, make_buckets
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.protocol.transfer_sizes import TransferSizes

GRADIENT_DTYPE = WireDtype.INT4
"""At equal traffic, rare exchanges with four bits train better than frequent ones with one or two."""

TRAFFIC_FRACTION = 0.24
"""Size of the gradients relative to that of the rounds, apart from the first exchange."""


def make_gradient_blocks(num_parameters: int) -> tuple[Bucket, ...]:
    """Divide a server's coordinates into about four blocks, or into more if they would be larger than a bucket."""
    return make_buckets(num_parameters, sizes=TransferSizes(min_bucket_size=QUANTIZATION_BLOCK_SIZE))


def find_due_blocks(plan: RoundPlan, previous_round: int, num_parameters: int, num_blocks: int) -> list[int]:
    """Return the indices of the blocks to send when `plan` is open, if the last call was in `previous_round`.

    The result follows from the round numbers, so all workers send a block at about the same time. The second sweep
    covers all blocks, so that short runs gain too.

    Example:
        >>> from loscar_core.protocol.round_plan import RoundKind, SelectionKind
        >>> plans = [RoundPlan(r, RoundKind.TRAIN, SelectionKind.RANGE, 1024, WireDtype.INT4) for r in range(1, 20)]
        >>> {plan.round: due for plan in plans if (due := find_due_blocks(plan, plan.round - 1, 4096, num_blocks=4))}
        {5: [0], 6: [1], 7: [2], 8: [3], 13: [0], 17: [1]}
    """
    size_ratio = plan.contribution_bytes / payload_size(GRADIENT_DTYPE, plan.count)
    exchanges_per_sweep = min(1.0, TRAFFIC_FRACTION * size_ratio)

    def count_blocks(round_: int) -> int:
        sweeps = round_ * plan.count / num_parameters
        return math.floor(num_blocks * max(0, min(sweeps - 1, 1 + (sweeps - 2) * exchanges_per_sweep)))

    return [
        number % num_blocks for number in range(count_blocks(previous_round), count_blocks(plan.round))[-num_blocks:]
    ]
