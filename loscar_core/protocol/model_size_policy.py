"""The memory policy: every decision that depends on the size of the model.

`MemoryPolicy.for_model` is the only code that compares a model's size with a threshold. The server and the workers
derive the same policy from the number of parameters. docs/development/design.md lists what each policy gives up.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.units import ceil_div

MAX_FINAL_ROUNDS = 32
"""Maximum number of rounds over which the end of a run is spread."""

MIN_SWEEP_LENGTH = 4
"""Minimum number of rounds in an auto-tuned sweep. A coordinate is then in flight for at most a quarter of the time."""

MIN_SWEEP_LENGTH_LARGE_MODEL = 8
"""That minimum for a large model, of which a worker copies only a fraction between two steps."""

PREFERRED_SWEEP_LENGTH_LARGE_MODEL, PREFERRED_SWEEP_LENGTH_VERY_LARGE_MODEL = 32, 128
"""Sweep lengths that these models aim for if time allows, because each process holds a few rounds in memory."""


@dataclass(frozen=True, slots=True)
class MemoryPolicy:
    """The trade-offs between memory and speed or precision for one model.

    Attributes:
        works_in_ranges: Whether a worker holds only a few contiguous ranges of the model at a time. Rounds then select
            ranges by default, a worker copies only a fraction of the model between two steps, and it merges quantized
            values without decoding them first.
        spills_to_disk: Whether memory-mapped files hold the server's error-feedback residual and momentum, and a
            worker's incoming snapshots and backlog of merges. A snapshot is then so costly that the server tolerates
            more lag before it sends one.
        compiles_codecs: Whether processes load the compiled codecs, which takes time and memory.
        min_sweep_length: Minimum number of rounds that cover the model once, if the server chooses the density.
        preferred_sweep_length: The number of such rounds that saves memory, if the links have time to spare.
        final_round_count: Number of coordinates in each final round.
        max_stragglers_in_memory: Number of stragglers' replicas that the server keeps in RAM. Others are in files.
    """

    works_in_ranges: bool
    spills_to_disk: bool
    compiles_codecs: bool
    min_sweep_length: int
    preferred_sweep_length: int
    final_round_count: int
    max_stragglers_in_memory: int

    @staticmethod
    @lru_cache(maxsize=16)
    def for_model(num_parameters: int, sizes: TransferSizes = TransferSizes()) -> MemoryPolicy:
        """Return the policy for a model with `num_parameters` parameters. It is computed once and then cached."""
        limits = sizes.memory
        large = num_parameters > limits.large_model_size
        very_large = num_parameters >= limits.very_large_model_size
        final_round_count = max(limits.large_model_size, ceil_div(num_parameters, MAX_FINAL_ROUNDS))
        # Smaller rounds would cost more CPU time than their memory is worth.
        preferred_length = min(
            PREFERRED_SWEEP_LENGTH_LARGE_MODEL, MIN_SWEEP_LENGTH * num_parameters // final_round_count
        )
        return MemoryPolicy(
            works_in_ranges=large,
            spills_to_disk=very_large,
            compiles_codecs=num_parameters >= limits.compiled_codec_model_size,
            min_sweep_length=MIN_SWEEP_LENGTH_LARGE_MODEL if large else MIN_SWEEP_LENGTH,
            preferred_sweep_length=PREFERRED_SWEEP_LENGTH_VERY_LARGE_MODEL if very_large else preferred_length,
            final_round_count=min(num_parameters, final_round_count),
            max_stragglers_in_memory=limits.straggler_memory_size // max(1, num_parameters),
        )

    @property
    def name(self) -> str:
        """The policy's name in the log, the status and the documentation."""
        return "very large" if self.spills_to_disk else "large" if self.works_in_ranges else "standard"
