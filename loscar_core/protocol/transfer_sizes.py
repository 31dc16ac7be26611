"""The sizes of buckets, messages and copy blocks, and the thresholds that select a memory policy.

Every real run uses the defaults. Tests pass smaller values, so that a tiny model exercises the same
code paths as a large one. Sizes count values (coordinates) unless their name ends in `_bytes`.
"""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """Limits on the memory that a model may cost. Sizes are numbers of values.

    Attributes:
        large_model_size: Models with more parameters get the "large" `MemoryPolicy`.
        very_large_model_size: Models with at least this many parameters get the "very large" `MemoryPolicy`.
        compiled_codec_model_size: Models with at least this many parameters use the compiled codecs.
        straggler_memory_size: Total size of the stragglers' replicas that the server keeps in RAM.
        synced_buffer_budget: Total size of the buffers that are synchronized. A model with more parameters than this
            may synchronize as many buffer values as it has parameters.
        max_integer_buffer_size: Size of the largest integer buffer that is synchronized. Larger integer buffers are
            usually constant masks or quantized weights.
        aggregate_log_fraction: Smallest size of the server's log of recent aggregates, as a fraction of the model's.
    """

    large_model_size: int = 1 << 22
    very_large_model_size: int = 1 << 26
    compiled_codec_model_size: int = 1 << 22
    straggler_memory_size: int = 1 << 28
    synced_buffer_budget: int = 1 << 23
    max_integer_buffer_size: int = 1 << 16
    aggregate_log_fraction: float = 1 / 8


@dataclass(frozen=True, slots=True)
class TransferSizes:
    """Sizes of the pieces in which a model is sent, copied and merged.

    The attributes up to `alignment` are part of the protocol: the server rejects contributions from a worker
    that uses other values (see `checksum_salt`). Each process may choose the remaining attributes for itself.

    Attributes:
        max_bucket_size: Maximum number of selected coordinates in a bucket.
        min_bucket_size: Minimum number of selected coordinates in a bucket, except in the last one. Smaller buckets
            cost the server more time than they save on the network.
        min_buffer_bucket_size: Size of the first bucket of buffers. Each later bucket is as large as all earlier ones
            together, up to `max_bucket_size`.
        alignment: The size of a bucket is rounded up to a multiple of this value, to fill its quantization blocks.
        snapshot_chunk_size: Number of values in one message of a snapshot.
        min_snapshot_chunk_size: Lower limit of the snapshot chunk size for members on slow links.
        max_snapshot_growth: Multiple of `snapshot_chunk_size` that a catch-up queues at a time on a fast link.
        checkpoint_block_size: Number of values that the server copies for a checkpoint before it handles other events.
        merge_block_size: Number of coordinates that a worker merges at a time on the CPU, chosen to fit in the cache.
        gather_block_size: Number of coordinates that a worker copies at a time, about a millisecond of work.
        memory: Thresholds from which `MemoryPolicy.for_model` derives the policy.
    """

    max_bucket_size: int = 1 << 18
    min_bucket_size: int = 1 << 14
    min_buffer_bucket_size: int = 1 << 12
    alignment: int = QUANTIZATION_BLOCK_SIZE

    snapshot_chunk_size: int = 1 << 16
    min_snapshot_chunk_size: int = 1 << 12
    max_snapshot_growth: int = 16
    checkpoint_block_size: int = 1 << 20
    merge_block_size: int = 1 << 18
    gather_block_size: int = 1 << 18
    memory: MemoryLimits = MemoryLimits()

    @property
    def checksum_salt(self) -> int:
        """A 32-bit hash of the sizes that peers must share, XORed into each update's checksum; 0 for the defaults."""
        return _protocol_sizes_crc(self) ^ _DEFAULT_SIZES_CRC


def _protocol_sizes_crc(sizes: TransferSizes) -> int:
    protocol_sizes = (
        sizes.max_bucket_size,
        sizes.min_bucket_size,
        sizes.min_buffer_bucket_size,
        sizes.alignment,
    )
    return crc32(repr(protocol_sizes).encode())


_DEFAULT_SIZES_CRC = _protocol_sizes_crc(TransferSizes())
