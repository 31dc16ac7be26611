"""The server's side of dynamic data assignment: tracks which sample ranges are free and which worker holds the others.

A worker that requests samples gets the lowest free sample numbers, so faster workers get more. When a worker leaves,
its untrained ranges become free again. No sample is skipped; after a failure, a sample may be assigned twice.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from loscar_core.data.sample_ranges import (
    MAX_ASSIGNED_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    UNBOUNDED_RANGE_END,
    DataAssignment,
    SampleRange,
    merge_ranges,
    subtract_ranges,
    total_length,
)
from loscar_core.errors import ConfigError, MalformedMessageError, RejectedError

MAX_DATASETS = 1024
MAX_DATASETS_PER_WORKER = 64
"""Maximum number of datasets that one worker may register, so that it cannot use up `MAX_DATASETS` alone."""

MAX_UNASSIGNED_SAMPLE_RANGES = 2 * MAX_REPORTED_RANGES
"""Above this number of ranges, the highest free ranges are merged, and the samples between them are trained twice."""

MAX_TRUSTED_SAMPLE_NUMBER = UNBOUNDED_RANGE_END // 4
"""Highest sample number to which a report can advance a dataset, so that a false report cannot exhaust the numbers."""

MAX_VALID_SAMPLE_NUMBER = UNBOUNDED_RANGE_END // 2
"""Reports with sample numbers from this one on are rejected, because assignments never get this far."""

UNKNOWN_WORKER = b""
"""Placeholder owner of the ranges that a previous server may have assigned to workers that have not reported yet."""


class DatasetState:
    """The free and the assigned sample ranges of one dataset.

    Args:
        saved: Description of the dataset, with all untrained ranges in `assigned`.
        creator: ID of the worker that reported the dataset first; None if it was restored from a checkpoint.

    Attributes:
        free: Untrained ranges that no worker holds, in ascending order. The last range is unbounded.
        assigned: Ranges that each worker holds, by worker ID.
    """

    def __init__(self, saved: DataAssignment, creator: bytes | None = None) -> None:
        self.creator = creator
        self.spec = replace(saved, trained=(), assigned=(), requested=0)
        self.free = list(saved.assigned)
        self.assigned: dict[bytes, list[SampleRange]] = {}
        self._reports_since_watermark = 0

    def drop_implausible_sample_numbers(self, report: DataAssignment) -> DataAssignment:
        """Return a worker's report of its samples without the sample numbers that are too high to be plausible."""
        limit = max(MAX_TRUSTED_SAMPLE_NUMBER, self.free[-1][0])
        untrusted = [(limit, UNBOUNDED_RANGE_END)]
        return replace(
            report,
            low_watermark=min(report.low_watermark, limit),
            trained=tuple(subtract_ranges(report.trained, untrusted)),
            assigned=tuple(subtract_ranges(report.assigned, untrusted)),
        )

    def reserve_for_unknown_workers(self, report: DataAssignment) -> bool:
        """Hold back sample ranges that a previous server may have assigned. Call this for the first worker report.

        Workers that have not reported yet may hold or have trained some of the next samples. New assignments therefore
        begin halfway to the end of the epoch, and the skipped ranges are reserved for `UNKNOWN_WORKER`.

        Returns:
            Whether the dataset was already in use, so that ranges were reserved.
        """
        first = max(self.free[-1][0], _highest_sample_number(report))
        if first:
            first += (self.spec.length - first % self.spec.length) // 2
        self.assigned[UNKNOWN_WORKER] = subtract_ranges(self.free, [(first, UNBOUNDED_RANGE_END)])
        self.free = subtract_ranges(self.free, [(0, first)])
        return first > 0

    def on_progress_report(self, worker_id: bytes, report: DataAssignment) -> DataAssignment:
        """Record the sample ranges that a worker has trained and still holds, and return a reply with new ranges."""
        accounted = [(0, report.low_watermark), *report.trained, *report.assigned]
        if UNKNOWN_WORKER in self.assigned:
            self.assigned[UNKNOWN_WORKER] = subtract_ranges(self.assigned[UNKNOWN_WORKER], accounted)
        # Ranges that the report omits never reached the worker, or the worker has released them.
        free = subtract_ranges(merge_ranges([*self.free, *self.assigned.pop(worker_id, ())]), accounted)
        granted: list[SampleRange] = []
        remaining = min(report.requested, MAX_REQUESTED_SAMPLES)
        while remaining and len(granted) < MAX_ASSIGNED_RANGES:
            start, stop = free.pop(0)
            split = min(stop, start + remaining)
            granted.append((start, split))
            remaining -= split - start
            if split < stop:
                free.insert(0, (split, stop))
        self.free = _coarsen(free, MAX_UNASSIGNED_SAMPLE_RANGES)
        if report.assigned or granted:
            self.assigned[worker_id] = merge_ranges([*report.assigned, *granted])
        self._reports_since_watermark += 1
        if self._reports_since_watermark >= len(self.assigned):  # Amortize the scan over all workers.
            self._reports_since_watermark = 0
            self.spec = replace(self.spec, low_watermark=self.untrained_ranges()[0][0])
        return replace(self.spec, assigned=tuple(granted))

    def release_worker_samples(self, worker_id: bytes) -> None:
        """Free all sample ranges that a worker holds, so that they can be assigned to others."""
        self.free = merge_ranges([*self.free, *self.assigned.pop(worker_id, ())])

    def untrained_ranges(self) -> list[SampleRange]:
        """Return all sample ranges that no worker has reported as trained, in ascending order."""
        return merge_ranges([*self.free, *chain.from_iterable(self.assigned.values())])

    @property
    def epochs(self) -> float:
        """Number of trained samples, in units of epochs."""
        *gaps, (end, _) = self.untrained_ranges()
        return (end - total_length(gaps)) / self.spec.length


class DataDispatcher:
    """Assigns the samples of all datasets of a run to the workers.

    Args:
        lease_s: Seconds for which a disconnected worker keeps its assigned ranges.
        saved: The result of `export_state` from a checkpoint.
    """

    def __init__(self, lease_s: float, saved: Iterable[DataAssignment] = ()) -> None:
        self.datasets = {state.name: DatasetState(state) for state in saved}
        self._lease_s = lease_s
        self._reported_names: set[str] = set()  # Datasets that a worker has reported to this server.
        self._reconnect_deadlines: dict[bytes, float] = {}

    def on_progress_report(self, worker_id: bytes, report: DataAssignment, now: float) -> DataAssignment:
        """Process the dataset report in a worker's heartbeat, and return the reply with newly assigned ranges.

        Raises:
            ConfigError: If the run has a different dataset of the same name, or the worker has too many datasets.
            MalformedMessageError: If the length, a sample number or the number of ranges is out of bounds.
            RejectedError: If the run has too many datasets.
        """
        highest = _highest_sample_number(report)
        if report.length < 1 or highest >= MAX_VALID_SAMPLE_NUMBER:
            raise MalformedMessageError(
                f"dataset {report.name!r}: invalid length {report.length} or sample number {highest}"
            )
        if (count := max(len(report.trained), len(report.assigned))) > MAX_REPORTED_RANGES:
            raise MalformedMessageError(
                f"dataset {report.name!r}: {count} ranges, but at most {MAX_REPORTED_RANGES} are allowed"
            )
        self._reconnect_deadlines.pop(worker_id, None)
        expired = [worker for worker, deadline_s in self._reconnect_deadlines.items() if deadline_s <= now]
        for worker in expired:
            self.on_leave(worker)
        dataset = self.datasets.get(report.name)
        if dataset is None:
            if sum(dataset.creator == worker_id for dataset in self.datasets.values()) >= MAX_DATASETS_PER_WORKER:
                raise ConfigError(f"a worker can use at most {MAX_DATASETS_PER_WORKER} datasets; reuse their names")
            if len(self.datasets) >= MAX_DATASETS:
                raise RejectedError(f"a run has at most {MAX_DATASETS} datasets")
            dataset = self.datasets[report.name] = DatasetState(
                replace(report, low_watermark=0, assigned=((0, UNBOUNDED_RANGE_END),)), worker_id
            )
        for setting, reported, expected in (
            ("length", report.length, dataset.spec.length),
            ("kind", _kind_name(report), _kind_name(dataset.spec)),
        ):
            if reported != expected:
                raise ConfigError(
                    f"dataset {report.name!r} has {setting} {reported} on this worker, but {expected} in the run"
                ).with_hint("give all workers the same data, and give each dataset a unique name")
        if report.low_watermark > dataset.spec.low_watermark:
            # Only an earlier server can have sent this watermark, so the worker has the seed that the run has used.
            dataset.spec = replace(dataset.spec, seed=report.seed)
        report = dataset.drop_implausible_sample_numbers(report)
        if report.name not in self._reported_names:
            self._reported_names.add(report.name)
            if dataset.reserve_for_unknown_workers(report):
                self._reconnect_deadlines[UNKNOWN_WORKER] = now + self._lease_s
        return dataset.on_progress_report(worker_id, report)

    def on_disconnect(self, worker_id: bytes, now: float) -> None:
        """Keep a disconnected worker's samples for one lease period, because it keeps training and may reconnect."""
        self._reconnect_deadlines[worker_id] = now + self._lease_s

    def on_leave(self, worker_id: bytes) -> None:
        """Free the sample ranges of a worker that has left for good."""
        self._reconnect_deadlines.pop(worker_id, None)
        for name, dataset in list(self.datasets.items()):
            dataset.release_worker_samples(worker_id)
            # A misconfigured worker that trained nothing must not keep the others from using the name.
            is_unused = not any(dataset.assigned.values()) and dataset.free == [(0, UNBOUNDED_RANGE_END)]
            if dataset.creator == worker_id and is_unused:
                del self.datasets[name]
                self._reported_names.discard(name)

    def export_state(self) -> tuple[DataAssignment, ...]:
        """Return the untrained sample ranges of each dataset, for a checkpoint."""
        return tuple(
            replace(dataset.spec, assigned=tuple(_coarsen(dataset.untrained_ranges(), MAX_UNASSIGNED_SAMPLE_RANGES)))
            for dataset in self.datasets.values()
        )


def _coarsen(ranges: list[SampleRange], count: int) -> list[SampleRange]:
    """Return at most `count` ranges that cover these ascending ranges, by merging the highest ones."""
    if len(ranges) <= count:
        return ranges
    return [*ranges[: count - 1], (ranges[count - 1][0], ranges[-1][1])]


def _highest_sample_number(report: DataAssignment) -> int:
    return max([report.low_watermark, *(stop for _, stop in (*report.trained, *report.assigned))])


def _kind_name(spec: DataAssignment) -> str:
    return "items" if spec.is_itemized else "batches"
