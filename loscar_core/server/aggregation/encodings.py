"""The encodings among which the auto-tuner chooses, and the choices that suit each link and direction.

The slowest upload determines the encoding of a round. A worker with a faster link sends a wider dtype.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.compression.sparse import estimate_payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.round_plan import MAX_TOP_K_RATIO, MIN_TOP_K_RATIO
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import SelectionKind
from loscar_core.units import ceil_div


class Encoding(NamedTuple):
    """A format of a round's messages.

    Attributes:
        top_k_ratio: Number of coordinates for each value that a worker sends, or 0 for dense messages.
        max_steps: Longest acceptable time for the whole model in this format, in steps of the fastest worker.
        harmless_s: A time that is acceptable however short the steps are.
    """

    wire_dtype: WireDtype
    top_k_ratio: int = 0
    max_steps: float = math.inf
    harmless_s: float = 0.0

    def top_k(self, count: int) -> int:
        """Return the value of `RoundPlan.top_k` for a round with `count` coordinates."""
        return self.top_k_ratio and ceil_div(count, self.top_k_ratio)

    def num_bytes(self, count: int) -> int:
        """Return the payload size of a contribution to a round with `count` coordinates."""
        return estimate_payload_size(self.wire_dtype, count, self.top_k(count))


DENSE_ENCODINGS = (
    Encoding(WireDtype.INT2, max_steps=32.0, harmless_s=2.0),
    Encoding(WireDtype.INT4, max_steps=2.0, harmless_s=0.25),
    Encoding(WireDtype.INT8, max_steps=1.0),
    Encoding(WireDtype.BFLOAT16, max_steps=1.0),
    Encoding(WireDtype.FLOAT32, max_steps=1.0),
)
"""Within one step, a wider dtype costs nothing. The noise of int2 pays off only if int4 would delay the averages by
several steps, which it cannot do in about the time of the shortest sweep."""

TOP_K_ENCODINGS = (
    Encoding(WireDtype.INT2, MAX_TOP_K_RATIO),
    Encoding(WireDtype.INT2, 2 * MIN_TOP_K_RATIO, max_steps=8.0, harmless_s=0.5),
    Encoding(WireDtype.INT2, MIN_TOP_K_RATIO, max_steps=8.0, harmless_s=0.5),
)

WIDEST_OWN_DTYPE = WireDtype.INT8
"""Limit for a worker with a faster link than the others. More bits would cost CPU time, and not improve the model."""

MAX_OWN_UPLOAD_FRACTION = 0.25
"""Part of a round that such a worker's upload may take. With more, it would hide that another worker is a straggler."""


def list_encodings(config: RunConfig, memory_policy: MemoryPolicy) -> list[Encoding]:
    """Return the encodings that a run's options allow, smallest first."""
    policy = TrainingPolicy.for_run(config)
    if config.selection is SelectionKind.TOPK:
        # A top-k value costs far more CPU time and memory than a dense one, so a larger model sends fewer.
        is_fixed = config.density is not None or memory_policy.spills_to_disk
        allowed = TOP_K_ENCODINGS[: 1 if is_fixed else 2 if memory_policy.works_in_ranges else None]
        return [encoding._replace(wire_dtype=config.wire_dtype or encoding.wire_dtype) for encoding in allowed]
    if config.wire_dtype is not None:
        return [Encoding(config.wire_dtype)]
    dense = [each for each in DENSE_ENCODINGS if each.wire_dtype.itemsize <= policy.widest_tuned_dtype.itemsize]
    # If workers split the work, one whose link allows too few dense averages gets top-k rounds of its own.
    return [TOP_K_ENCODINGS[0], *dense] if policy.may_choose_top_k and not config.split_work else dense


def choose_own_dtype(count: int, rate: float, round_s: float) -> WireDtype | None:
    """Return the widest dtype in which a link with `rate` bytes per second sends `count` values early in a round."""
    max_bytes = MAX_OWN_UPLOAD_FRACTION * round_s * rate
    return next((dtype for dtype in (WIDEST_OWN_DTYPE, WireDtype.INT4) if payload_size(dtype, count) < max_bytes), None)


def choose_encoding(
    encodings: Sequence[Encoding],
    current: Encoding,
    *,
    num_parameters: int,
    per_byte_s: float,
    step_s: float,
    margin: float,
) -> Encoding:
    """Return the largest of `encodings` that is fast enough, but at most the next one after `current`.

    Args:
        per_byte_s: Seconds that a round takes for each byte of a contribution.
        step_s: Seconds per step of the fastest worker.
        margin: Factor by which a limit must be crossed before the choice changes.
    """

    def is_fast_enough(encoding: Encoding, tolerance: float) -> bool:
        limit_s = max(encoding.harmless_s, encoding.max_steps * step_s)
        return per_byte_s * encoding.num_bytes(num_parameters) < tolerance * limit_s

    index = encodings.index(current)
    if index + 1 < len(encodings) and is_fast_enough(encodings[index + 1], 1 / margin):
        return encodings[index + 1]
    return next((encoding for encoding in encodings[index:0:-1] if is_fast_enough(encoding, margin)), encodings[0])
