"""The plan of a round: its purpose and its coordinates, and how it is cut into parts and messages.

The server announces a plan with the commit of the round before. Seeded selections follow from (seed, round, plan) and
cost no bytes.

A *part* is summed and answered as a unit, so that a round is a pipeline: while its last parts are on their way up, the
answers to the first ones come down. It is a quarter of the selected positions, from 2^14 to 2^18. If each worker
selects for itself (an *explicit* selection), a part is a range of 2^22 coordinates, however many of them are sent. A
*message* is a slice of one part. Statistics are further parts of every round, as float32. Their first part is small,
and the others grow: those that change come first, and a part that does not change costs nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from itertools import takewhile

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.buckets import Bucket, make_buckets
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import (
    Indexer,
    Indices,
    SelectionKind,
    as_indices,
    select_indexer,
    selection_checksum,
    selection_size,
    sweep_length,
    union,
)

HISTORY_ROUNDS = 256
"""Committed rounds whose plans and digests are kept, so that a worker catches up cheaply after a short absence."""

MAX_COPY_FRACTION_PER_STEP = 1 / 8
"""Largest share of a large model that a worker copies between two steps, for the rounds during the next one."""

MIN_SWEEPS_FOR_INT4_FINAL = 8
"""After so many averages of each coordinate, little of what was learned is left for the end: four bits will do."""


class RoundKind(IntEnum):
    """The purpose of a round; the numbers are those on the wire."""

    TRAIN = 0
    FULL_SYNC = 2
    """One of the rounds that carry everything together, so that the consensus becomes a model for a checkpoint."""
    FINAL = 3
    """One of the last rounds, which carry everything together. Workers take no more steps after the first snapshot, and
    take over the consensus."""
    END = 4
    """No round: the run is over."""
    ASYNC = 5
    """An ordinary round of one worker alone, whose link the others do not wait for."""
    ASYNC_FINAL = 6
    """One of its last rounds, which carry everything together. It takes no more steps after the first snapshot."""

    @property
    def is_regular(self) -> bool:
        """Whether it carries what the configuration says, and not everything."""
        return self in (RoundKind.TRAIN, RoundKind.ASYNC)

    @property
    def ends_training(self) -> bool:
        """Whether training ends with it."""
        return self in (RoundKind.FINAL, RoundKind.END, RoundKind.ASYNC_FINAL)

    @property
    def is_async(self) -> bool:
        """Whether it is of one worker alone."""
        return self in (RoundKind.ASYNC, RoundKind.ASYNC_FINAL)


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """What one round carries, and why.

    Attributes:
        round: its number, from 1.
        kind: its purpose.
        selection: how its coordinates are chosen.
        count: K, the number of coordinates (0 for END); with an explicit selection, of each worker.
        wire_dtype: what a value is on the wire.
    """

    round: int
    kind: RoundKind
    selection: SelectionKind
    count: int
    wire_dtype: WireDtype

    def __hash__(self) -> int:
        return hash((self.round, self.count))  # the others hardly differ, and enums have a slow hash

    def equals_except_round(self, other: RoundPlan) -> bool:
        """Whether the plans differ in the round's number at most."""
        same = self.kind is other.kind and self.selection is other.selection
        return same and self.count == other.count and self.wire_dtype is other.wire_dtype

    @property
    def is_top_k(self) -> bool:
        """Whether each worker selects for itself. Then indices travel, and the answer has the union."""
        return self.selection.selector.is_top_k

    def indexer(self, seed: int, num_parameters: int) -> Indexer:
        """The selected coordinates, ascending; with an explicit selection all.

        An array is cached and shared: do not change it.
        """
        return _last_selection(self.selection, seed, self.round, num_parameters, self.count)

    def indices(self, seed: int, num_parameters: int) -> Indices:
        """The same as an array, K int64."""
        return as_indices(self.indexer(seed, num_parameters))

    def size(self, seed: int, num_parameters: int) -> int:
        """Exactly how many coordinates `indices` returns (a sweep's rounds differ a little)."""
        return selection_size(self.selection, seed, self.round, num_parameters, self.count)

    def buckets(
        self, seed: int, num_parameters: int, buffer_size: int = 0, sizes: Sizes = Sizes()
    ) -> tuple[Bucket, ...]:
        """How the round is cut, with a statistics vector of that size: see `make_buckets`. The parts of an explicit
        selection are ranges of coordinates."""
        return _last_parts(self, seed, num_parameters, buffer_size, sizes)

    def checksum(self, seed: int, num_parameters: int, sizes: Sizes = Sizes()) -> int:
        """A checksum that is equal if both sides select the same coordinates, and cut them into the same parts."""
        return _last_checksum(self, seed, num_parameters, sizes)


_KEPT = 2
"""The open round, and the one before it, which a process's other workers may still have open."""

_last_selection = lru_cache(maxsize=_KEPT)(select_indexer)


@lru_cache(maxsize=_KEPT)
def _last_checksum(plan: RoundPlan, seed: int, dimension: int, sizes: Sizes) -> int:
    return selection_checksum(plan.selection, seed, plan.round, dimension, plan.count) ^ sizes.checksum_salt


@lru_cache(maxsize=_KEPT)
def _last_parts(plan: RoundPlan, seed: int, dimension: int, statistics: int, sizes: Sizes) -> tuple[Bucket, ...]:
    if plan.is_top_k:
        return make_buckets(dimension, statistics, sizes, sizes.top_k_bucket_size)
    return make_buckets(plan.size(seed, dimension), statistics, sizes)


def resolve_selection(config: RunConfig, num_parameters: int, sizes: Sizes) -> SelectionKind:
    """How the coordinates of ordinary rounds are chosen."""
    if config.selection is not None:
        return config.selection
    return SelectionKind.RANGE if MemoryPolicy.for_model(num_parameters, sizes).selects_ranges else SelectionKind.SWEEP


def resolve_count(config: RunConfig, num_parameters: int, sizes: Sizes) -> int | None:
    """K of ordinary rounds; None if the server chooses it. Raises ConfigError as `RunConfig.requested_count`."""
    asked = config.requested_count(num_parameters)
    return (
        None
        if asked is None
        else resolve_selection(config, num_parameters, sizes).selector.effective_count(num_parameters, asked)
    )


def plan_round(
    config: RunConfig,
    num_parameters: int,
    sizes: Sizes,
    round_: int,
    count: int,
    wire_dtype: WireDtype,
    *,
    stopping: bool,
) -> RoundPlan:
    """The plan of a round, from the run's configuration and whether the run is to end.

    Args:
        count, wire_dtype: of an ordinary round.
        stopping: training ends with the round before: the result is a FINAL or END plan.
    """
    if stopping or (config.rounds is not None and round_ > config.rounds):
        if config.final_round is FinalRound.DENSE:
            # What this rounds off is lost, as no round follows.
            narrowest = (
                WireDtype.INT4 if (round_ - 1) * count > MIN_SWEEPS_FOR_INT4_FINAL * num_parameters else WireDtype.INT8
            )
            exact = max(wire_dtype, narrowest, key=lambda kind: kind.itemsize)
            final = RoundPlan(round_, RoundKind.FINAL, SelectionKind.ALL, num_parameters, exact)
            return _of_everything(final, num_parameters, sizes)
        return make_end_plan(round_)
    return make_regular_plan(config, num_parameters, sizes, round_, RoundKind.TRAIN, count, wire_dtype)


def make_regular_plan(
    config: RunConfig,
    num_parameters: int,
    sizes: Sizes,
    round_: int,
    kind: RoundKind,
    count: int,
    wire_dtype: WireDtype,
) -> RoundPlan:
    """The plan of a round that carries `count` coordinates, chosen as the configuration says."""
    selection = resolve_selection(config, num_parameters, sizes)
    if selection is SelectionKind.ALL or count == num_parameters:
        selection, count = SelectionKind.ALL, num_parameters  # without indices
    return RoundPlan(round_, kind, selection, count, wire_dtype)


def make_full_sync_plan(plan: RoundPlan, num_parameters: int, sizes: Sizes) -> RoundPlan:
    """The same round with all coordinates, or a range of them. After all ranges the consensus is worth saving."""
    return _of_everything(replace(plan, kind=RoundKind.FULL_SYNC), num_parameters, sizes)


def _of_everything(plan: RoundPlan, dimension: int, sizes: Sizes) -> RoundPlan:
    """The same round with all coordinates, or one of the rounds that carry them together."""
    count = MemoryPolicy.for_model(dimension, sizes).full_sync_count
    if count >= dimension:
        return replace(plan, selection=SelectionKind.ALL, count=dimension)
    return replace(plan, selection=SelectionKind.RANGE, count=count)


def num_final_rounds(config: RunConfig, num_parameters: int, sizes: Sizes) -> int:
    """The number of rounds that end a run, after those in which workers train."""
    plan = plan_round(config, num_parameters, sizes, 1, 1, WireDtype.FLOAT32, stopping=True)
    return sweep_length(num_parameters, plan.count) if plan.kind is RoundKind.FINAL else 0


def completes_sweep(plans: Sequence[RoundPlan], num_parameters: int) -> bool:
    """Whether the last of these rounds completes those that carry all coordinates together."""
    last = plans[-1]
    alike = sum(1 for _ in takewhile(last.equals_except_round, reversed(plans)))
    return alike % sweep_length(num_parameters, last.count) == 0


def make_end_plan(round_: int) -> RoundPlan:
    """The plan that announces the run's end in place of a round."""
    return RoundPlan(round_, RoundKind.END, SelectionKind.ALL, 0, WireDtype.FLOAT32)


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One committed round: position, plan, and the digest after it."""

    position: Position
    plan: RoundPlan
    digest: int


def ends_with_async_round(recent_rounds: Sequence[HistoryEntry]) -> bool:
    """Whether a state's last round was of one worker alone, so that no other has this state."""
    return bool(recent_rounds) and recent_rounds[-1].plan.kind.is_async


class RoundHistory:
    """The last committed rounds of one state, oldest first; bounded."""

    def __init__(self) -> None:
        self._entries: deque[HistoryEntry] = deque(maxlen=HISTORY_ROUNDS)

    def append(self, entry: HistoryEntry) -> None:
        self._entries.append(entry)

    def clear(self) -> None:
        self._entries.clear()

    def last(self, count: int) -> tuple[HistoryEntry, ...]:
        return tuple(self._entries)[-count:]

    def last_regular_plan(self) -> RoundPlan | None:
        """The plan of the last ordinary round."""
        return next((e.plan for e in reversed(self._entries) if e.plan.kind.is_regular), None)

    def plans_since(self, round_: int, until: int) -> tuple[RoundPlan, ...] | None:
        """The plans of the rounds from `round_` + 1 to `until`, or None if some are forgotten."""
        plans = tuple(e.plan for e in self._entries if round_ < e.position.round <= until)
        return plans if len(plans) == max(0, until - round_) else None

    def digest_at(self, position: Position) -> int | None:
        for e in reversed(self._entries):
            if e.position == position:
                return e.digest
        return None


def missed_coordinates(
    seed: int, num_parameters: int, plans: tuple[RoundPlan, ...] | None, sizes: Sizes
) -> NDArray[np.int64] | None:
    """The union of the selections of missed rounds, or None for all coordinates.

    None also if the union would not be much smaller, if it is too large to be sent before the next commit, or if a
    round had an explicit selection, which cannot be computed afterwards.

    Raises:
        MalformedMessageError: a plan asks for more coordinates than there are.
    """
    if plans is None:
        return None
    total = 0
    for plan in plans:
        if plan.count > num_parameters:
            raise MalformedMessageError(f"round {plan.round} selects {plan.count} of {num_parameters} coordinates")
        total += plan.count
        everything = plan.is_top_k or plan.selection is SelectionKind.ALL
        if everything or total * 2 > num_parameters or total > sizes.max_partial_catch_up:
            return None
    return union([plan.indices(seed, num_parameters) for plan in plans])
