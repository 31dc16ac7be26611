"""Sizes with which a model of a few dozen coordinates takes the ways of a large one."""

from __future__ import annotations

from loscar_core.protocol.sizes import MemoryLimits, Sizes

SMALL = Sizes(
    max_bucket_size=3,
    top_k_bucket_size=9,
    alignment=2,
    max_partial_catch_up=10,
    message_bytes=1,
    snapshot_chunk_size=7,
    min_snapshot_chunk_size=2,
    checkpoint_block_size=4,
    merge_block_size=3,
    gather_block_size=3,
    memory=MemoryLimits(large_model_size=7),
)
"""Rounds of many parts, parts of several messages, catch-ups of many slices, and soon of the whole vector; several
rounds that consolidate the model or end a run; merges and copies with steps between their slices."""

POLICY_SIZES = {
    "standard": Sizes(),
    "large": Sizes(memory=MemoryLimits(large_model_size=16)),
    "very large": Sizes(memory=MemoryLimits(large_model_size=16, very_large_model_size=17)),
}
"""Sizes that select each memory policy for a model of a few dozen parameters, by the policy's name."""
