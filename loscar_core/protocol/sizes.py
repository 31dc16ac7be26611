"""The sizes of parts, messages and slices, and from which size on a model counts as large."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.compression.checksum import crc32
from loscar_core.compression.dtypes import QUANTIZATION_BLOCK_SIZE


@dataclass(frozen=True, slots=True)
class Sizes:
    """How a model is cut, in coordinates or values unless a name says bytes. Every run uses the defaults. With smaller
    ones a small model takes the ways of a large one, as in tests and in the simulation of `loscar plan`.

    The attributes down to `max_partial_catch_up` belong to the protocol: workers and server must have the same, or
    contributions are refused, see `mark`. Each process may choose the others for itself.

    Attributes:
        max_bucket_size: most selected positions in one part of a round: 1 MiB of float32.
        min_bucket_size: fewest of them, except in the last part; smaller parts cost the server more time than they save on
            links.
        min_buffer_bucket_size: size of the first part of statistics. Each other one has as many as all before it, up to
            `part`.
        top_k_bucket_size: coordinates in one part of a round with an explicit selection.
        alignment: messages start at multiples of this, since a scale may cover a run of them.
        max_partial_catch_up: most missed coordinates that a member gets at once; if it missed more, it gets the whole
            vector as a stream.
        large_model_size: models with more coordinates are sent in several rounds, which carry ranges, unless the configuration
            says otherwise: so a process needs memory for a small part of the model, and none for indices.
        message_bytes: approximate size of a message of a contribution or an answer, until the link's speed is known.
        snapshot_chunk_size: values in one message of a vector: 256 KiB.
        min_snapshot_chunk_size: fewest of them, for members that cannot keep up.
        max_snapshot_growth: how many times as much a member is given at a time, as long as its link takes it quickly.
        straggler_memory_size: values of the stragglers' replicas that the server keeps in memory: 1 GiB. Further ones are in files.
        checkpoint_block_size: values that are copied at a time for a checkpoint, which blocks the server.
        merge_block_size: coordinates that are merged at a time if the model is in the host's memory: few enough to stay in the
            processor's cache between reading and writing.
        gather_block_size: coordinates that are copied at a time where the rest may follow after a step: about a millisecond.
        very_large_model_size: with so many coordinates or more, averages that wait for the end of a step are kept as bfloat16. They
            may be as many as the model has, and what is rounded off stays in x − a. If many wait, they do so
            in files, as does a whole state with which a worker catches up.
        synced_buffer_budget: values of buffers that travel with any model: 32 MiB. With a larger model as many do as it has
            parameters.
        max_integer_buffer_size: the largest buffer of whole numbers that travels. Larger ones are masks, which are the same
            everywhere, or quantised weights.
    """

    max_bucket_size: int = 1 << 18
    min_bucket_size: int = 1 << 14
    min_buffer_bucket_size: int = 1 << 12
    top_k_bucket_size: int = 1 << 22
    alignment: int = QUANTIZATION_BLOCK_SIZE
    max_partial_catch_up: int = 1 << 22

    large_model_size: int = 1 << 22
    message_bytes: int = 1 << 18
    snapshot_chunk_size: int = 1 << 16
    min_snapshot_chunk_size: int = 1 << 12
    max_snapshot_growth: int = 16
    straggler_memory_size: int = 1 << 28
    checkpoint_block_size: int = 1 << 20
    merge_block_size: int = 1 << 15
    gather_block_size: int = 1 << 18
    very_large_model_size: int = 1 << 26
    synced_buffer_budget: int = 1 << 23
    max_integer_buffer_size: int = 1 << 16

    def is_large(self, num_parameters: int) -> bool:
        """Whether a model of so many coordinates counts as large."""
        return num_parameters > self.large_model_size

    def is_very_large(self, num_parameters: int) -> bool:
        """Whether it is so large that memory counts for more than processor time, see `rounded`."""
        return num_parameters >= self.very_large_model_size

    @property
    def checksum_salt(self) -> int:
        """Changes the checksum of contributions if rounds are cut in another way than usual: 32 bits, usually 0."""
        return _agreed(self) ^ _USUAL


def _agreed(sizes: Sizes) -> int:
    parts = (
        sizes.max_bucket_size,
        sizes.min_bucket_size,
        sizes.min_buffer_bucket_size,
        sizes.top_k_bucket_size,
        sizes.alignment,
    )
    return crc32(repr((*parts, sizes.max_partial_catch_up)).encode())


_USUAL = _agreed(Sizes())
