"""Sizes that make a model with a few dozen parameters take the code paths of a large model."""

from __future__ import annotations

from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes

SMALL = TransferSizes(
    max_bucket_size=3,
    alignment=2,
    snapshot_chunk_size=7,
    min_snapshot_chunk_size=2,
    checkpoint_block_size=4,
    merge_block_size=3,
    gather_block_size=3,
    memory=MemoryLimits(large_model_size=7),
)
"""Sizes that split everything: rounds into many buckets, catch-ups into many chunks, the final
round into several rounds, and merges and copies into blocks with steps in between.
"""

POLICY_SIZES = {
    "standard": TransferSizes(),
    "large": TransferSizes(memory=MemoryLimits(large_model_size=16)),
    "very large": TransferSizes(memory=MemoryLimits(large_model_size=16, very_large_model_size=17)),
}
"""Sizes that select each memory policy for a model of a few dozen parameters, by the policy's name."""
