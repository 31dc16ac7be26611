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

MIN_SWEEPS_FOR_INT4_FINAL = 8
"""Number of sweeps after which so little unsent progress remains, relative to the total, that int4 can end the run."""

MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL = 2
"""The lower limit for a large model, for which int8 would add seconds or minutes to the end of the run.

The last of three sweeps carries a third of the progress, and int4 changes that third by about a tenth of its norm.
"""


@dataclass(frozen=True, slots=True)
class MemoryPolicy:
    """The trade-offs between memory and speed or precision for one model.

    Attributes:
        name: "standard", "large" or "very large", for the log and the status.
        selects_ranges: Whether rounds select contiguous ranges by default, which need no index arrays.
        min_sweep_length: Minimum number of rounds that cover the model once, if the server chooses the density.
        preferred_sweep_length: The number of such rounds that saves memory, if the links have time to spare.
        busy_link_sweep_length: The number of such rounds that saves memory, if the links have no time to spare, but
            round trips are short.
        final_round_count: Number of coordinates in each final round.
        min_sweeps_for_int4_final: Number of sweeps after which the final rounds may use int4 instead of int8.
        limits_prefetch: Whether a worker copies only a fraction of the model ahead between two steps.
        keeps_unconfirmed_sum: Whether a worker keeps the sum of its contributions to an unconfirmed term, so that it
            can send them again if that term is abandoned.
        residual_on_disk: Whether the server keeps its error-feedback residual in a memory-mapped file.
        merges_from_payloads: Whether a worker adds quantized values to its model straight from the messages.
        spills_to_disk: Whether a worker keeps incoming snapshots and a backlog of merges in memory-mapped files.
        avoids_snapshots: Whether the server tolerates more lag before it marks a straggler or resends the model.
        compiles_codecs: Whether processes load the compiled codecs, which takes time and memory.
        max_stragglers_in_memory: Number of stragglers' replicas that the server keeps in RAM. Others are in files.
    """

    name: str
    selects_ranges: bool
    min_sweep_length: int
    preferred_sweep_length: int
    busy_link_sweep_length: int
    final_round_count: int
    min_sweeps_for_int4_final: int
    limits_prefetch: bool
    keeps_unconfirmed_sum: bool
    residual_on_disk: bool
    merges_from_payloads: bool
    spills_to_disk: bool
    avoids_snapshots: bool
    compiles_codecs: bool
    max_stragglers_in_memory: int

    @staticmethod
    @lru_cache(maxsize=16)
    def for_model(num_parameters: int, sizes: TransferSizes = TransferSizes()) -> MemoryPolicy:
        """Return the policy for a model with `num_parameters` parameters. It is computed once and then cached."""
        limits = sizes.memory
        large = num_parameters > limits.large_model_size
        very_large = num_parameters >= limits.very_large_model_size
        final_round_count = max(limits.large_model_size, ceil_div(num_parameters, MAX_FINAL_ROUNDS))
        preferred_length = PREFERRED_SWEEP_LENGTH_LARGE_MODEL if large else MIN_SWEEP_LENGTH
        return MemoryPolicy(
            name="very large" if very_large else "large" if large else "standard",
            selects_ranges=large,
            min_sweep_length=MIN_SWEEP_LENGTH_LARGE_MODEL if large else MIN_SWEEP_LENGTH,
            preferred_sweep_length=PREFERRED_SWEEP_LENGTH_VERY_LARGE_MODEL if very_large else preferred_length,
            busy_link_sweep_length=preferred_length,
            final_round_count=min(num_parameters, final_round_count),
            min_sweeps_for_int4_final=MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL if large else MIN_SWEEPS_FOR_INT4_FINAL,
            limits_prefetch=large,
            keeps_unconfirmed_sum=not large,
            residual_on_disk=large,
            merges_from_payloads=large,
            spills_to_disk=very_large,
            avoids_snapshots=very_large,
            compiles_codecs=num_parameters >= limits.compiled_codec_model_size,
            max_stragglers_in_memory=limits.straggler_memory_size // max(1, num_parameters),
        )

    def describe(self) -> str:
        """Return the policy's name and its main consequences, for the log."""
        consequences = {
            "rounds select contiguous ranges by default": self.selects_ranges,
            "workers cannot resend progress from an abandoned term": not self.keeps_unconfirmed_sum,
            "the error-feedback residual is kept in a file": self.residual_on_disk,
            "workers spill backlogs to disk": self.spills_to_disk,
        }
        active = [text for text, applies in consequences.items() if applies]
        return f"{self.name} ({'; '.join(active)})" if active else self.name
