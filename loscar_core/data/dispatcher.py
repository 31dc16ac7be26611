"""The book of shares: which numbers of each data set are free, and which ones a worker holds.

Whoever asks gets the lowest free numbers. What a worker that is gone had not trained is free again. So nothing is lost,
and a fast worker gets more, since it asks more often. In doubt numbers are handed out twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from loscar_core.data.ranges import (
    ENDLESS,
    MAX_REPORTED_RANGES,
    MOST_RANGES,
    MOST_WANTED,
    DataShare,
    Range,
    joined,
    without,
)
from loscar_core.errors import ConfigError, MalformedError, RefusedError

MAX_SETS = 1024
MAX_SETS_PER_WORKER = 64
"""Data sets that one worker may introduce, so that it cannot use up those of the others."""

MAX_FREE_RANGES = 2 * MAX_REPORTED_RANGES
"""Beyond this number the highest free ranges are merged, and the samples between them are trained twice."""

MAX_TRUSTED_NUMBER = ENDLESS // 4
"""A report can advance a data set up to here. Beyond it only assignments do, so no report can exhaust the numbers."""

MAX_VALID_NUMBER = ENDLESS // 2
"""Assignments never get this far, so a report that does is false."""

UNHEARD = b""
"""Holds what workers may have that this process has not heard yet."""


class DataSet:
    """The book of one data set.

    Args:
        saved: its state.
        creator: the worker that reported the data set first; None if it was restored from a checkpoint.

    Attributes:
        free: the numbers that nobody holds; the last range has no end.
        held: by worker.
    """

    def __init__(self, saved: DataShare, creator: bytes | None = None) -> None:
        self.creator = creator
        self.told = replace(saved, trained=(), held=(), wanted=0)
        self.free = list(saved.held)
        self.held: dict[bytes, list[Range]] = {}
        self._answers = 0  # since `below` was found

    def clipped(self, report: DataShare) -> DataShare:
        """Return the report without the numbers that a worker is not trusted to claim."""
        limit = max(MAX_TRUSTED_NUMBER, self.free[-1][0])
        untrusted = [(limit, ENDLESS)]
        return replace(
            report,
            below=min(report.below, limit),
            trained=tuple(without(report.trained, untrusted)),
            held=tuple(without(report.held, untrusted)),
        )

    def reserve(self, told: DataShare) -> bool:
        """The first word of a worker. If a process before this one has handed out numbers, others hold some of them, or
        have trained them: begin halfway to the epoch's end, and come back to the rest. Returns whether that is so."""
        first = max([self.free[-1][0], told.below, *(stop for _, stop in (*told.trained, *told.held))])
        first += (self.told.length - first % self.told.length) // 2 if first else 0
        self.held[UNHEARD] = without(self.free, [(first, ENDLESS)])
        self.free = without(self.free, [(0, first)])
        return first > 0

    def exchange(self, worker: bytes, told: DataShare) -> DataShare:
        """Take over what a worker says of its share, and give it more."""
        known = [(0, told.below), *told.trained, *told.held]
        if UNHEARD in self.held:
            self.held[UNHEARD] = without(self.held[UNHEARD], known)
        # What it does not mention any more did not reach it, or is given back.
        free = without(joined([*self.free, *self.held.pop(worker, ())]), known)
        given: list[Range] = []
        wanted = min(told.wanted, MOST_WANTED)
        while wanted and len(given) < MOST_RANGES:
            start, stop = free.pop(0)
            cut = min(stop, start + wanted)
            given.append((start, cut))
            wanted -= cut - start
            if cut < stop:
                free.insert(0, (cut, stop))
        self.free = _at_most(free, MAX_FREE_RANGES)
        if told.held or given:
            self.held[worker] = joined([*told.held, *given])
        self._answers += 1
        if self._answers >= len(self.held):  # not each time: there may be thousands
            self._answers = 0
            self.told = replace(self.told, below=self.left()[0][0])
        return replace(self.told, held=tuple(given))

    def give_back(self, worker: bytes) -> None:
        """A worker is gone."""
        self.free = joined([*self.free, *self.held.pop(worker, ())])

    def left(self) -> list[Range]:
        """All numbers that are not known to be trained."""
        return joined([*self.free, *(numbers for held in self.held.values() for numbers in held)])

    @property
    def epochs(self) -> float:
        """How many are trained."""
        *parts, (end, _) = self.left()
        return (end - sum(stop - start for start, stop in parts)) / self.told.length


class ShareBook:
    """The data sets of a run, by name.

    Args:
        lease_s: how long a worker whose connection broke may take to come back.
        saved: from an earlier process, see `saved`.
    """

    def __init__(self, lease_s: float, saved: Iterable[DataShare] = ()) -> None:
        self.sets = {each.name: DataSet(each) for each in saved}
        self._lease_s = lease_s
        self._heard: set[str] = set()  # the data sets that a worker has spoken of
        self._away: dict[bytes, float] = {}  # until when workers may come back

    def exchange(self, worker: bytes, told: DataShare, now: float) -> DataShare:
        """A worker's heartbeat; returns the answer to it.

        Raises:
            ConfigError: the others have another data set of that name.
            MalformedError: numbers that no data set has.
            RefusedError: too many data sets.
        """
        highest = max([told.below, *(stop for _, stop in (*told.trained, *told.held))])
        if told.length < 1 or highest >= MAX_VALID_NUMBER:
            raise MalformedError(f"data set {told.name!r}: invalid length {told.length} or sample number {highest}")
        if (count := max(len(told.trained), len(told.held))) > MAX_REPORTED_RANGES:
            raise MalformedError(
                f"data set {told.name!r}: {count} ranges, but at most {MAX_REPORTED_RANGES} are allowed"
            )
        self._away.pop(worker, None)
        for gone in [w for w, until_s in self._away.items() if until_s <= now]:
            self.leave(gone)
        known = self.sets.get(told.name)
        if known is None:
            if sum(data_set.creator == worker for data_set in self.sets.values()) >= MAX_SETS_PER_WORKER:
                raise ConfigError(f"a worker can use at most {MAX_SETS_PER_WORKER} data sets; reuse their names")
            if len(self.sets) >= MAX_SETS:
                raise RefusedError(f"a run has at most {MAX_SETS} data sets")
            known = self.sets[told.name] = DataSet(replace(told, below=0, held=((0, ENDLESS),)), worker)
        for what, here, there in (
            ("length", told.length, known.told.length),
            ("seed", told.seed, known.told.seed),
            ("kind", _kind(told), _kind(known.told)),
        ):
            if here != there:
                raise ConfigError(
                    f"the data set {told.name!r} has the {what} {here} at this worker, and {there} in the run"
                ).with_hint("give all workers the same data and seed, and each further data set a name of its own")
        told = known.clipped(told)
        if told.name not in self._heard:
            self._heard.add(told.name)
            if known.reserve(told):
                self._away[UNHEARD] = now + self._lease_s
        return known.exchange(worker, told)

    def cut_off(self, worker: bytes, now: float) -> None:
        """A worker's connection broke. It trains on, and may come back with what it holds."""
        self._away[worker] = now + self._lease_s

    def leave(self, worker: bytes) -> None:
        """A worker does not come back."""
        self._away.pop(worker, None)
        for name, data_set in list(self.sets.items()):
            data_set.give_back(worker)
            # A misconfigured worker that trained nothing must not keep the others from using the name.
            if data_set.creator == worker and not any(data_set.held.values()) and data_set.free == [(0, ENDLESS)]:
                del self.sets[name]
                self._heard.discard(name)

    def saved(self) -> tuple[DataShare, ...]:
        """The state of each data set: some hundred bytes."""
        return tuple(
            replace(each.told, held=tuple(_at_most(each.left(), MAX_FREE_RANGES))) for each in self.sets.values()
        )


def _at_most(ranges: list[Range], count: int) -> list[Range]:
    """Return at most `count` ranges that cover these ascending ranges, by merging the highest ones."""
    if len(ranges) <= count:
        return ranges
    return [*ranges[: count - 1], (ranges[count - 1][0], ranges[-1][1])]


def _kind(told: DataShare) -> str:
    return "units" if told.units else "batches"
