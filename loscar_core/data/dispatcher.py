"""The book of shares: which numbers of each data set are free, and which ones a worker holds.

Whoever asks gets the lowest free numbers. What a worker that is gone had not trained is free again. So nothing is lost,
and a fast worker gets more, since it asks more often. In doubt numbers are handed out twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from loscar_core.data.ranges import (
    MAX_ASSIGNED_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    UNBOUNDED_STOP,
    DataAssignment,
    SampleRange,
    merge_ranges,
    subtract_ranges,
)
from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError

MAX_DATASETS = 1024
MAX_DATASETS_PER_WORKER = 64
"""Data sets that one worker may introduce, so that it cannot use up those of the others."""

MAX_FREE_RANGES = 2 * MAX_REPORTED_RANGES
"""Beyond this number the highest free ranges are merged, and the samples between them are trained twice."""

MAX_TRUSTED_SAMPLE_NUMBER = UNBOUNDED_STOP // 4
"""A report can advance a data set up to here. Beyond it only assignments do, so no report can exhaust the numbers."""

MAX_VALID_SAMPLE_NUMBER = UNBOUNDED_STOP // 2
"""Assignments never get this far, so a report that does is false."""

UNKNOWN_WORKER = b""
"""Holds what workers may have that this process has not heard yet."""


class DatasetState:
    """The book of one data set.

    Args:
        saved: its state.
        creator: the worker that reported the data set first; None if it was restored from a checkpoint.

    Attributes:
        free: the numbers that nobody holds; the last range has no end.
        assigned: by worker.
    """

    def __init__(self, saved: DataAssignment, creator: bytes | None = None) -> None:
        self.creator = creator
        self.spec = replace(saved, trained=(), assigned=(), requested=0)
        self.free = list(saved.assigned)
        self.assigned: dict[bytes, list[SampleRange]] = {}
        self._answers = 0  # since `below` was found

    def clip_report(self, report: DataAssignment) -> DataAssignment:
        """Return the report without the numbers that a worker is not trusted to claim."""
        limit = max(MAX_TRUSTED_SAMPLE_NUMBER, self.free[-1][0])
        untrusted = [(limit, UNBOUNDED_STOP)]
        return replace(
            report,
            low_watermark=min(report.low_watermark, limit),
            trained=tuple(subtract_ranges(report.trained, untrusted)),
            assigned=tuple(subtract_ranges(report.assigned, untrusted)),
        )

    def reserve_for_unknown_workers(self, report: DataAssignment) -> bool:
        """The first word of a worker. If a process before this one has handed out numbers, others hold some of them, or
        have trained them: begin halfway to the epoch's end, and come back to the rest. Returns whether that is so."""
        first = max(
            [self.free[-1][0], report.low_watermark, *(stop for _, stop in (*report.trained, *report.assigned))]
        )
        first += (self.spec.length - first % self.spec.length) // 2 if first else 0
        self.assigned[UNKNOWN_WORKER] = subtract_ranges(self.free, [(first, UNBOUNDED_STOP)])
        self.free = subtract_ranges(self.free, [(0, first)])
        return first > 0

    def on_report(self, worker_id: bytes, report: DataAssignment) -> DataAssignment:
        """Take over what a worker says of its share, and give it more."""
        known = [(0, report.low_watermark), *report.trained, *report.assigned]
        if UNKNOWN_WORKER in self.assigned:
            self.assigned[UNKNOWN_WORKER] = subtract_ranges(self.assigned[UNKNOWN_WORKER], known)
        # What it does not mention any more did not reach it, or is given back.
        free = subtract_ranges(merge_ranges([*self.free, *self.assigned.pop(worker_id, ())]), known)
        given: list[SampleRange] = []
        wanted = min(report.requested, MAX_REQUESTED_SAMPLES)
        while wanted and len(given) < MAX_ASSIGNED_RANGES:
            start, stop = free.pop(0)
            cut = min(stop, start + wanted)
            given.append((start, cut))
            wanted -= cut - start
            if cut < stop:
                free.insert(0, (cut, stop))
        self.free = _at_most(free, MAX_FREE_RANGES)
        if report.assigned or given:
            self.assigned[worker_id] = merge_ranges([*report.assigned, *given])
        self._answers += 1
        if self._answers >= len(self.assigned):  # not each time: there may be thousands
            self._answers = 0
            self.spec = replace(self.spec, low_watermark=self.untrained_ranges()[0][0])
        return replace(self.spec, assigned=tuple(given))

    def release(self, worker_id: bytes) -> None:
        """A worker is gone."""
        self.free = merge_ranges([*self.free, *self.assigned.pop(worker_id, ())])

    def untrained_ranges(self) -> list[SampleRange]:
        """All numbers that are not known to be trained."""
        return merge_ranges([*self.free, *(numbers for held in self.assigned.values() for numbers in held)])

    @property
    def epochs(self) -> float:
        """How many are trained."""
        *parts, (end, _) = self.untrained_ranges()
        return (end - sum(stop - start for start, stop in parts)) / self.spec.length


class DataDispatcher:
    """The data sets of a run, by name.

    Args:
        lease_s: how long a worker whose connection broke may take to come back.
        export_state: from an earlier process, see `saved`.
    """

    def __init__(self, lease_s: float, saved: Iterable[DataAssignment] = ()) -> None:
        self.datasets = {each.name: DatasetState(each) for each in saved}
        self._lease_s = lease_s
        self._heard: set[str] = set()  # the data sets that a worker has spoken of
        self._away: dict[bytes, float] = {}  # until when workers may come back

    def on_report(self, worker_id: bytes, report: DataAssignment, now: float) -> DataAssignment:
        """A worker's heartbeat; returns the answer to it.

        Raises:
            ConfigError: the others have another data set of that name.
            MalformedMessageError: numbers that no data set has.
            RejectedError: too many data sets.
        """
        highest = max([report.low_watermark, *(stop for _, stop in (*report.trained, *report.assigned))])
        if report.length < 1 or highest >= MAX_VALID_SAMPLE_NUMBER:
            raise MalformedMessageError(
                f"data set {report.name!r}: invalid length {report.length} or sample number {highest}"
            )
        if (count := max(len(report.trained), len(report.assigned))) > MAX_REPORTED_RANGES:
            raise MalformedMessageError(
                f"data set {report.name!r}: {count} ranges, but at most {MAX_REPORTED_RANGES} are allowed"
            )
        self._away.pop(worker_id, None)
        for gone in [w for w, until_s in self._away.items() if until_s <= now]:
            self.on_leave(gone)
        known = self.datasets.get(report.name)
        if known is None:
            if sum(data_set.creator == worker_id for data_set in self.datasets.values()) >= MAX_DATASETS_PER_WORKER:
                raise ConfigError(f"a worker can use at most {MAX_DATASETS_PER_WORKER} data sets; reuse their names")
            if len(self.datasets) >= MAX_DATASETS:
                raise RejectedError(f"a run has at most {MAX_DATASETS} data sets")
            known = self.datasets[report.name] = DatasetState(
                replace(report, low_watermark=0, assigned=((0, UNBOUNDED_STOP),)), worker_id
            )
        for what, here, there in (
            ("length", report.length, known.spec.length),
            ("seed", report.seed, known.spec.seed),
            ("kind", _kind(report), _kind(known.spec)),
        ):
            if here != there:
                raise ConfigError(
                    f"the data set {report.name!r} has the {what} {here} at this worker, and {there} in the run"
                ).with_hint("give all workers the same data and seed, and each further data set a name of its own")
        report = known.clip_report(report)
        if report.name not in self._heard:
            self._heard.add(report.name)
            if known.reserve_for_unknown_workers(report):
                self._away[UNKNOWN_WORKER] = now + self._lease_s
        return known.on_report(worker_id, report)

    def on_disconnect(self, worker_id: bytes, now: float) -> None:
        """A worker's connection broke. It trains on, and may come back with what it holds."""
        self._away[worker_id] = now + self._lease_s

    def on_leave(self, worker_id: bytes) -> None:
        """A worker does not come back."""
        self._away.pop(worker_id, None)
        for name, data_set in list(self.datasets.items()):
            data_set.release(worker_id)
            # A misconfigured worker that trained nothing must not keep the others from using the name.
            if (
                data_set.creator == worker_id
                and not any(data_set.assigned.values())
                and data_set.free == [(0, UNBOUNDED_STOP)]
            ):
                del self.datasets[name]
                self._heard.discard(name)

    def export_state(self) -> tuple[DataAssignment, ...]:
        """The state of each data set: some hundred bytes."""
        return tuple(
            replace(each.spec, assigned=tuple(_at_most(each.untrained_ranges(), MAX_FREE_RANGES)))
            for each in self.datasets.values()
        )


def _at_most(ranges: list[SampleRange], count: int) -> list[SampleRange]:
    """Return at most `count` ranges that cover these ascending ranges, by merging the highest ones."""
    if len(ranges) <= count:
        return ranges
    return [*ranges[: count - 1], (ranges[count - 1][0], ranges[-1][1])]


def _kind(told: DataAssignment) -> str:
    return "units" if told.is_itemized else "batches"
