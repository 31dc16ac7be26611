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
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from itertools import takewhile

import numpy as np
from numpy.typing import NDArray

from loscar_core.compression.dtypes import RUN, ValueType
from loscar_core.errors import MalformedError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.history import Position
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import (
    Indices,
    SelectionKind,
    Where,
    as_indices,
    selection_checksum,
    selection_size,
    sweep_length,
    union,
    where_of,
)

HISTORY_ROUNDS = 256
"""Committed rounds whose plans and digests are kept, so that a worker catches up cheaply after a short absence."""

MOST_RANGES = 32
"""Number of rounds that carry everything together, if the model is much larger than that."""

MOST_COPIED = 1 / 8
"""Largest share of a large model that a worker copies between two steps, for the rounds during the next one."""

SETTLED = 8
"""After so many averages of each coordinate, little of what was learned is left for the end: four bits will do."""


class RoundKind(IntEnum):
    """The purpose of a round; the numbers are those on the wire."""

    TRAIN = 0
    CONSOLIDATION = 2
    """One of the rounds that carry everything together, so that the consensus becomes a model for a checkpoint."""
    FINAL = 3
    """One of the last rounds, which carry everything together. Workers take no more steps after the first snapshot, and
    take over the consensus."""
    END = 4
    """No round: the run is over."""
    ASIDE = 5
    """An ordinary round of one worker alone, whose link the others do not wait for."""
    LAST_ASIDE = 6
    """One of its last rounds, which carry everything together. It takes no more steps after the first snapshot."""

    @property
    def ordinary(self) -> bool:
        """Whether it carries what the configuration says, and not everything."""
        return self in (RoundKind.TRAIN, RoundKind.ASIDE)

    @property
    def ends(self) -> bool:
        """Whether training ends with it."""
        return self in (RoundKind.FINAL, RoundKind.END, RoundKind.LAST_ASIDE)

    @property
    def aside(self) -> bool:
        """Whether it is of one worker alone."""
        return self in (RoundKind.ASIDE, RoundKind.LAST_ASIDE)


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """What one round carries, and why.

    Attributes:
        round: its number, from 1.
        kind: its purpose.
        selection: how its coordinates are chosen.
        count: K, the number of coordinates (0 for END); with an explicit selection, of each worker.
        value_type: what a value is on the wire.
    """

    round: int
    kind: RoundKind
    selection: SelectionKind
    count: int
    value_type: ValueType

    def __hash__(self) -> int:
        return hash((self.round, self.count))  # the others hardly differ, and enums have a slow hash

    def is_like(self, other: RoundPlan) -> bool:
        """Whether the plans differ in the round's number at most."""
        same = self.kind is other.kind and self.selection is other.selection
        return same and self.count == other.count and self.value_type is other.value_type

    @property
    def explicit(self) -> bool:
        """Whether each worker selects for itself. Then indices travel, and the answer has the union."""
        return self.selection.selector.explicit

    def where(self, seed: int, dimension: int) -> Where:
        """The selected coordinates, ascending; with an explicit selection all.

        An array is cached and shared: do not change it.
        """
        return _last_selection(self.selection, seed, self.round, dimension, self.count)

    def indices(self, seed: int, dimension: int) -> Indices:
        """The same as an array, K int64."""
        return as_indices(self.where(seed, dimension))

    def size(self, seed: int, dimension: int) -> int:
        """Exactly how many coordinates `indices` returns (a sweep's rounds differ a little)."""
        return selection_size(self.selection, seed, self.round, dimension, self.count)

    def parts(self, seed: int, dimension: int, statistics: int = 0, sizes: Sizes = Sizes()) -> tuple[Part, ...]:
        """How the round is cut, with a statistics vector of that size: see `parts_of`. The parts of an explicit
        selection are ranges of coordinates."""
        return _last_parts(self, seed, dimension, statistics, sizes)

    def checksum(self, seed: int, dimension: int, sizes: Sizes = Sizes()) -> int:
        """A checksum that is equal if both sides select the same coordinates, and cut them into the same parts."""
        return _last_checksum(self, seed, dimension, sizes)


_KEPT = 2
"""The open round, and the one before it, which a process's other workers may still have open."""

_last_selection = lru_cache(maxsize=_KEPT)(where_of)


@lru_cache(maxsize=_KEPT)
def _last_checksum(plan: RoundPlan, seed: int, dimension: int, sizes: Sizes) -> int:
    return selection_checksum(plan.selection, seed, plan.round, dimension, plan.count) ^ sizes.mark


@lru_cache(maxsize=_KEPT)
def _last_parts(plan: RoundPlan, seed: int, dimension: int, statistics: int, sizes: Sizes) -> tuple[Part, ...]:
    if plan.explicit:
        return parts_of(dimension, statistics, sizes, sizes.explicit_part)
    return parts_of(plan.size(seed, dimension), statistics, sizes)


def fewest_rounds(dimension: int, sizes: Sizes) -> int:
    """The fewest ordinary rounds that carry all coordinates together, if the server chooses. A coordinate is in flight
    for a quarter of the time at most; of a large model, each process keeps a few rounds in memory."""
    return MOST_RANGES if sizes.is_large(dimension) else 4


def selection_of(config: RunConfig, dimension: int, sizes: Sizes) -> SelectionKind:
    """How the coordinates of ordinary rounds are chosen."""
    return config.selection or (SelectionKind.RANGE if sizes.is_large(dimension) else SelectionKind.SWEEP)


def usual_count(config: RunConfig, dimension: int, sizes: Sizes) -> int | None:
    """K of ordinary rounds; None if the server chooses it. Raises ConfigError as `RunConfig.count`."""
    asked = config.count(dimension)
    return None if asked is None else selection_of(config, dimension, sizes).selector.carried(dimension, asked)


def plan_round(
    config: RunConfig, dimension: int, sizes: Sizes, round_: int, count: int, value_type: ValueType, *, stopping: bool
) -> RoundPlan:
    """The plan of a round, from the run's configuration and whether the run is to end.

    Args:
        count, value_type: of an ordinary round.
        stopping: training ends with the round before: the result is a FINAL or END plan.
    """
    if stopping or (config.rounds is not None and round_ > config.rounds):
        if config.final_round is FinalRound.DENSE:
            # What this rounds off is lost, as no round follows.
            narrowest = ValueType.INT4 if (round_ - 1) * count > SETTLED * dimension else ValueType.INT8
            exact = max(value_type, narrowest, key=lambda kind: kind.itemsize)
            final = RoundPlan(round_, RoundKind.FINAL, SelectionKind.ALL, dimension, exact)
            return _of_everything(final, dimension, sizes)
        return end_plan(round_)
    return ordinary_plan(config, dimension, sizes, round_, RoundKind.TRAIN, count, value_type)


def ordinary_plan(
    config: RunConfig, dimension: int, sizes: Sizes, round_: int, kind: RoundKind, count: int, value_type: ValueType
) -> RoundPlan:
    """The plan of a round that carries `count` coordinates, chosen as the configuration says."""
    selection = selection_of(config, dimension, sizes)
    if selection is SelectionKind.ALL or count == dimension:
        selection, count = SelectionKind.ALL, dimension  # without indices
    return RoundPlan(round_, kind, selection, count, value_type)


def consolidation(plan: RoundPlan, dimension: int, sizes: Sizes) -> RoundPlan:
    """The same round with all coordinates, or a range of them. After all ranges the consensus is worth saving."""
    return _of_everything(replace(plan, kind=RoundKind.CONSOLIDATION), dimension, sizes)


def _of_everything(plan: RoundPlan, dimension: int, sizes: Sizes) -> RoundPlan:
    """The same round with all coordinates, or one of the rounds that carry them together."""
    count = max(sizes.large, -(-dimension // MOST_RANGES))
    if count >= dimension:
        return replace(plan, selection=SelectionKind.ALL, count=dimension)
    return replace(plan, selection=SelectionKind.RANGE, count=count)


def final_rounds(config: RunConfig, dimension: int, sizes: Sizes) -> int:
    """The number of rounds that end a run, after those in which workers train."""
    plan = plan_round(config, dimension, sizes, 1, 1, ValueType.FLOAT32, stopping=True)
    return sweep_length(dimension, plan.count) if plan.kind is RoundKind.FINAL else 0


def carry_everything(plans: Sequence[RoundPlan], dimension: int) -> bool:
    """Whether the last of these rounds completes those that carry all coordinates together."""
    last = plans[-1]
    alike = sum(1 for _ in takewhile(last.is_like, reversed(plans)))
    return alike % sweep_length(dimension, last.count) == 0


def end_plan(round_: int) -> RoundPlan:
    """The plan that announces the run's end in place of a round."""
    return RoundPlan(round_, RoundKind.END, SelectionKind.ALL, 0, ValueType.FLOAT32)


@dataclass(frozen=True, slots=True)
class Part:
    """Positions [start, stop) of a round's selection, or of the statistics vector. Its messages start at multiples of
    `unit`, see `Sizes`."""

    index: int
    start: int
    stop: int
    statistics: bool = False
    unit: int = RUN

    @property
    def size(self) -> int:
        return self.stop - self.start


def parts_of(selected: int, statistics: int = 0, sizes: Sizes = Sizes(), step: int | None = None) -> tuple[Part, ...]:
    """Cut a round of `selected` coordinates, and the statistics.

    Args:
        step: size of a part of coordinates; None for a quarter of them, in whole units, within the limits that `sizes`
            has.

    Returns:
        The parts by index: those of the selection first, then those of the statistics.
    """
    parts: list[Part] = []
    unit = sizes.unit
    quarter = -(-selected // (4 * unit)) * unit
    step = step or min(sizes.part, max(sizes.least_part, quarter))
    for start in range(0, selected, step):
        parts.append(Part(len(parts), start, min(start + step, selected), unit=unit))
    start = 0
    while start < statistics:
        stop = min(start + min(max(sizes.least_statistics, start), sizes.part), statistics)
        parts.append(Part(len(parts), start, stop, statistics=True, unit=unit))
        start = stop
    return tuple(parts)


def slices(part: Part, max_positions: int) -> Iterator[tuple[int, int]]:
    """Cut a part into messages: (offset, length) in positions within the part, in order."""
    step = max(part.unit, max_positions // part.unit * part.unit)
    for offset in range(0, part.size, step):
        yield offset, min(step, part.size - offset)


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One committed round: position, plan, and the digest after it."""

    position: Position
    plan: RoundPlan
    digest: int


def is_aside(last: Sequence[HistoryEntry]) -> bool:
    """Whether a state's last round was of one worker alone, so that no other has this state."""
    return bool(last) and last[-1].plan.kind.aside


class History:
    """The last committed rounds of one state, oldest first; bounded."""

    def __init__(self) -> None:
        self._entries: deque[HistoryEntry] = deque(maxlen=HISTORY_ROUNDS)

    def append(self, entry: HistoryEntry) -> None:
        self._entries.append(entry)

    def clear(self) -> None:
        self._entries.clear()

    def last(self, count: int) -> tuple[HistoryEntry, ...]:
        return tuple(self._entries)[-count:]

    def last_ordinary(self) -> RoundPlan | None:
        """The plan of the last ordinary round."""
        return next((e.plan for e in reversed(self._entries) if e.plan.kind.ordinary), None)

    def since(self, round_: int, until: int) -> tuple[RoundPlan, ...] | None:
        """The plans of the rounds from `round_` + 1 to `until`, or None if some are forgotten."""
        plans = tuple(e.plan for e in self._entries if round_ < e.position.round <= until)
        return plans if len(plans) == max(0, until - round_) else None

    def digest_at(self, position: Position) -> int | None:
        for e in reversed(self._entries):
            if e.position == position:
                return e.digest
        return None


def missed_coordinates(
    seed: int, dimension: int, plans: tuple[RoundPlan, ...] | None, sizes: Sizes
) -> NDArray[np.int64] | None:
    """The union of the selections of missed rounds, or None for all coordinates.

    None also if the union would not be much smaller, if it is too large to be sent before the next commit, or if a
    round had an explicit selection, which cannot be computed afterwards.

    Raises:
        MalformedError: a plan asks for more coordinates than there are.
    """
    if plans is None:
        return None
    total = 0
    for plan in plans:
        if plan.count > dimension:
            raise MalformedError(f"round {plan.round} selects {plan.count} of {dimension} coordinates")
        total += plan.count
        everything = plan.explicit or plan.selection is SelectionKind.ALL
        if everything or total * 2 > dimension or total > sizes.partial_catch_up:
            return None
    return union([plan.indices(seed, dimension) for plan in plans])
