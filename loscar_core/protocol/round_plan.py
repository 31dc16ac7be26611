"""Round plans, which say what a round is for and which coordinates it covers, and the history of committed rounds.

The server announces each plan with the commit of the previous round. The selected coordinates follow from the plan and
the run's seed. A message has either a value for each of them, or the indices and values of the k largest changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from itertools import takewhile

from loscar_core.compression.dtypes import WireDtype, widest
from loscar_core.compression.encoded_vector import EncodedVector, SparseVector
from loscar_core.compression.sparse import estimate_payload_size
from loscar_core.protocol.buckets import Bucket, make_buckets
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.protocol.position import Position
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import (
    Indexer,
    SelectionKind,
    indexer_size,
    rounds_to_cover_model,
    select_indexer,
    selection_checksum,
)
from loscar_core.units import ceil_div

HISTORY_ROUNDS = 256
"""Number of committed rounds whose plans and digests are kept, so that a short absence needs no full snapshot."""

MAX_COPY_FRACTION_PER_STEP = 1 / 6
"""Maximum fraction of a large model that a worker prefetches between two steps, for the rounds of the next step."""

MIN_ROUNDS_PER_STEP_TO_PREFETCH = 0.15
"""Minimum rate of rounds at which copies are made for future rounds. At lower rates most copies would go unused."""

MIN_TOP_K_RATIO, MAX_TOP_K_RATIO = 4, 32
"""Limits of the number of coordinates in a top-k round for each value that a worker sends.

At a quarter, a message is nearly as large as a dense one in int2. Below 3%, the indices take too many of the bits.
"""

MIN_SWEEPS_FOR_INT4_FINAL = 8
"""Number of sweeps after which so little unsent progress remains, relative to the total, that int4 can end the run."""

MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL = 2
"""The lower limit for a large model, for which int8 would add seconds or minutes to the end of the run.

The last of three sweeps carries a third of the progress, and int4 changes that third by about a tenth of its norm.
"""


class RoundKind(IntEnum):
    """The purpose of a round. The numbers are the values on the wire."""

    TRAIN = 0
    FINAL = 1
    """One of the last rounds, which together cover all coordinates. Workers stop training and adopt the global model.
    """
    END = 2
    """Not a round, but the announcement that the run has finished."""
    ASYNC = 3
    """A regular round of a single straggler, which the other workers do not wait for."""
    ASYNC_FINAL = 4
    """One of a straggler's last rounds, which together cover all coordinates. The straggler stops training."""

    @property
    def is_regular(self) -> bool:
        """Whether this is a training round with the configured or tuned density."""
        return self in (RoundKind.TRAIN, RoundKind.ASYNC)

    @property
    def ends_training(self) -> bool:
        """Whether workers stop training when a round of this kind opens."""
        return self in (RoundKind.FINAL, RoundKind.END, RoundKind.ASYNC_FINAL)

    @property
    def is_async(self) -> bool:
        """Whether the round belongs to a single straggler."""
        return self in (RoundKind.ASYNC, RoundKind.ASYNC_FINAL)


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """The purpose, the coordinates and the wire dtype of one round.

    Attributes:
        round: Number of the round, starting at 1.
        count: Number of selected coordinates. It is 0 for `RoundKind.END`.
        wire_dtype: Dtype of the aggregate.
        has_large_buckets: Whether the buckets are as large as possible, so that a small round is a single message.
        top_k: Most values that a worker may send in the top-k encoding, or 0 if the round's messages are dense.
        upload_dtype: A narrower dtype than `wire_dtype` for the contributions, or None.
    """

    round: int
    kind: RoundKind
    selection: SelectionKind
    count: int
    wire_dtype: WireDtype
    has_large_buckets: bool = False
    top_k: int = 0
    upload_dtype: WireDtype | None = None

    def __hash__(self) -> int:
        return hash((self.round, self.count))  # The other fields rarely differ, and hashing enums is slow.

    def equals_except_round(self, other: RoundPlan) -> bool:
        """Return whether two rounds can belong to one sweep. Their numbers, buckets, k and uploads may differ."""
        same_kind = self.kind is other.kind and self.selection is other.selection
        return same_kind and self.wire_dtype is other.wire_dtype and self.count == other.count

    @property
    def contribution_dtype(self) -> WireDtype:
        """Dtype of the contributions, except for those of workers whose links have room for a wider one."""
        return self.upload_dtype or self.wire_dtype

    @property
    def contribution_bytes(self) -> int:
        """Payload size of one worker's parameter values in that dtype. With top-k, it is an estimate."""
        return estimate_payload_size(self.contribution_dtype, self.count, self.top_k)

    def with_reply_dtype(self, dtype: WireDtype | None) -> RoundPlan:
        """Return this plan with a dense aggregate of at least `dtype`, and with unchanged contributions."""
        reply_dtype = widest(self.wire_dtype, dtype)
        if self.top_k or reply_dtype is self.wire_dtype:
            return self
        return replace(self, wire_dtype=reply_dtype, upload_dtype=self.contribution_dtype)

    def top_k_within(self, size: int) -> int:
        """Return the part of `top_k` that corresponds to `size` of the round's coordinates, rounded up."""
        return ceil_div(self.top_k * size, self.count)

    def count_drained(self, *, splits_work: bool) -> int:
        """Return how many coordinates the round counts as sent for a worker that has taken its last step.

        Top-k rounds must have had room for every parameter. A straggler that shares a script's work gives up its small
        changes instead, because they would take longer than it has saved, and the others train on similar data.
        """
        return self.count if splits_work and self.kind.is_async else self.top_k or self.count

    def carries_buffers(self, num_values: int) -> bool:
        """Return whether the round includes so many changed buffers, which must cost less than the parameters."""
        # A buffer takes four bytes and a top-k value about one, so buffers get an eighth of a top-k round's bytes.
        period = ceil_div(32 * num_values, self.top_k) if self.top_k else ceil_div(num_values, self.count)
        return not self.kind.is_regular or self.round % period == 0

    def make_vector(self, size: int, dtype: WireDtype | None = None) -> EncodedVector:
        """Return a vector of `size` zeros that accepts this round's aggregate, or its contributions in `dtype`."""
        return (SparseVector if self.top_k else EncodedVector)(dtype or self.wire_dtype, size)

    def indexer(self, seed: int, num_parameters: int) -> Indexer:
        """Return the selected coordinates in ascending order.

        A returned array is cached and must not be modified.
        """
        return _cached_indexer(self.selection, seed, self.round, num_parameters, self.count)

    def buckets(
        self, seed: int, num_parameters: int, buffer_size: int = 0, sizes: TransferSizes = TransferSizes()
    ) -> tuple[Bucket, ...]:
        """Return the round's buckets, including those of `buffer_size` buffer values."""
        return _cached_buckets(self, seed, num_parameters, buffer_size, sizes)

    def checksum(self, seed: int, num_parameters: int, sizes: TransferSizes = TransferSizes()) -> int:
        """Return a checksum with which two peers verify that they select and split the coordinates identically."""
        return _cached_checksum(self, seed, num_parameters, sizes)


_CACHED_ROUNDS = 2
"""The caches hold the open round and the previous one, which another worker in this process may still have open."""

_cached_indexer = lru_cache(maxsize=_CACHED_ROUNDS)(select_indexer)


@lru_cache(maxsize=_CACHED_ROUNDS)
def _cached_checksum(plan: RoundPlan, seed: int, num_parameters: int, sizes: TransferSizes) -> int:
    return selection_checksum(plan.selection, seed, plan.round, num_parameters, plan.count) ^ sizes.checksum_salt


@lru_cache(maxsize=_CACHED_ROUNDS)
def _cached_buckets(
    plan: RoundPlan, seed: int, num_parameters: int, buffer_size: int, sizes: TransferSizes
) -> tuple[Bucket, ...]:
    bucket_size = sizes.max_bucket_size if plan.has_large_buckets else None
    return make_buckets(indexer_size(plan.indexer(seed, num_parameters)), buffer_size, sizes, bucket_size)


def resolve_selection(config: RunConfig, num_parameters: int, sizes: TransferSizes) -> SelectionKind:
    """Return how training rounds select coordinates: as configured, or else by the default for this run and model."""
    if config.selection is SelectionKind.TOPK:  # The plans' `top_k` narrows each range down.
        return SelectionKind.RANGE
    if config.selection is not None:
        return config.selection
    needs_rows = TrainingPolicy.for_run(config).whitens
    needs_ranges = needs_rows or MemoryPolicy.for_model(num_parameters, sizes).works_in_ranges
    return SelectionKind.RANGE if needs_ranges else SelectionKind.SWEEP


def resolve_num_coordinates(config: RunConfig, num_parameters: int, sizes: TransferSizes) -> int | None:
    """Return the number of coordinates in a regular round, or None if the server tunes it."""
    requested = config.requested_num_coordinates(num_parameters)
    if requested is None:
        return None
    if config.selection is SelectionKind.TOPK:  # The density counts the values that are sent, so a range is larger.
        usual = ceil_div(num_parameters, MemoryPolicy.for_model(num_parameters, sizes).min_sweep_length)
        requested = min(num_parameters, MAX_TOP_K_RATIO * requested, max(usual, MIN_TOP_K_RATIO * requested))
    return resolve_selection(config, num_parameters, sizes).max_coordinates_per_round(num_parameters, requested)


def plan_round(
    config: RunConfig,
    num_parameters: int,
    sizes: TransferSizes,
    round_: int,
    count: int,
    wire_dtype: WireDtype,
    *,
    stopping: bool,
) -> RoundPlan:
    """Return the plan of round `round_`: a training round, or a final round or the end if training is over.

    Args:
        count: Number of coordinates in a regular round.
        wire_dtype: Wire dtype of a regular round.
        stopping: Whether the run must end, even if it has not reached `config.rounds`.
    """
    if stopping or (config.rounds is not None and round_ > config.rounds):
        if config.final_round is FinalRound.DENSE:
            # No later round can send the quantization error of a final round, so it uses at least int4 or int8.
            policy = MemoryPolicy.for_model(num_parameters, sizes)
            min_sweeps = MIN_SWEEPS_FOR_INT4_FINAL_LARGE_MODEL if policy.works_in_ranges else MIN_SWEEPS_FOR_INT4_FINAL
            is_long_run = (round_ - 1) * count > min_sweeps * num_parameters
            narrowest = WireDtype.INT4 if is_long_run else WireDtype.INT8
            final_dtype = widest(wire_dtype, narrowest)
            selection = SelectionKind.ALL if policy.final_round_count == num_parameters else SelectionKind.RANGE
            return RoundPlan(round_, RoundKind.FINAL, selection, policy.final_round_count, final_dtype)
        return make_end_of_run_plan(round_)
    return make_regular_plan(config, num_parameters, sizes, round_, RoundKind.TRAIN, count, wire_dtype)


def make_regular_plan(
    config: RunConfig,
    num_parameters: int,
    sizes: TransferSizes,
    round_: int,
    kind: RoundKind,
    count: int,
    wire_dtype: WireDtype,
) -> RoundPlan:
    """Return the plan of a round with `count` coordinates and the run's selection."""
    selection = resolve_selection(config, num_parameters, sizes)
    if selection is SelectionKind.ALL or count == num_parameters:
        selection, count = SelectionKind.ALL, num_parameters  # A dense round needs no index array.
    return RoundPlan(round_, kind, selection, count, wire_dtype)


def is_lone_sweep_round(plan: RoundPlan, config: RunConfig, num_parameters: int, memory_policy: MemoryPolicy) -> bool:
    """Return whether a round is part of a sweep that a lone worker sends from one copy of its model.

    The plan shows this, because the auto-tuner of a run that splits work never chooses float32.
    """
    is_possible = config.has_automatic_pace and TrainingPolicy.for_run(config).saves_consistent_models
    is_lossless = plan.kind is RoundKind.TRAIN and plan.wire_dtype is WireDtype.FLOAT32
    shortest_sweep = rounds_to_cover_model(num_parameters, memory_policy.final_round_count)
    return is_possible and is_lossless and rounds_to_cover_model(num_parameters, plan.count) <= shortest_sweep


def num_final_rounds(config: RunConfig, num_parameters: int, sizes: TransferSizes) -> int:
    """Return the number of final rounds that follow the last training round."""
    plan = plan_round(config, num_parameters, sizes, 1, 1, WireDtype.FLOAT32, stopping=True)
    return rounds_to_cover_model(num_parameters, plan.count) if plan.kind is RoundKind.FINAL else 0


def covers_all_coordinates(plans: Sequence[RoundPlan], num_parameters: int) -> bool:
    """Return whether the trailing rounds of `plans` that differ only in number cover all coordinates equally often."""
    last = plans[-1]
    num_equal = sum(1 for _ in takewhile(last.equals_except_round, reversed(plans)))
    return num_equal % rounds_to_cover_model(num_parameters, last.count) == 0


def make_end_of_run_plan(round_: int) -> RoundPlan:
    """Return the plan that announces the end of the run in place of round `round_`."""
    return RoundPlan(round_, RoundKind.END, SelectionKind.ALL, 0, WireDtype.FLOAT32)


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """A committed round: its term and number, its plan, and the global model's checksum after it."""

    position: Position
    plan: RoundPlan
    digest: int


def ends_with_async_round(recent_rounds: Sequence[HistoryEntry]) -> bool:
    """Return whether the last round was a straggler's, in which case no other worker has the same global model."""
    return bool(recent_rounds) and recent_rounds[-1].plan.kind.is_async


class RoundHistory:
    """The last `HISTORY_ROUNDS` committed rounds of a replica, oldest first."""

    def __init__(self, entries: Iterable[HistoryEntry] = ()) -> None:
        self.entries = deque(entries, maxlen=HISTORY_ROUNDS)

    def last(self, count: int) -> tuple[HistoryEntry, ...]:
        """Return the latest `count` entries, oldest first."""
        return tuple(self.entries)[-count:]

    def last_regular_plan(self) -> RoundPlan | None:
        """Return the plan of the latest regular round, or None if the history has none."""
        return next((entry.plan for entry in reversed(self.entries) if entry.plan.kind.is_regular), None)

    def plans_since(self, round_: int, until: int) -> tuple[RoundPlan, ...] | None:
        """Return the plans of rounds `round_ + 1` to `until`, or None if the history no longer has all of them."""
        plans = tuple(entry.plan for entry in self.entries if round_ < entry.position.round <= until)
        return plans if len(plans) == max(0, until - round_) else None
