"""The server's side of dynamic data assignment: leases ranges of samples to the workers.

Every sample number is free, leased to a worker, or trained. A request receives the lowest free numbers, so faster
workers get more. A number becomes trained only when a report says so, and a lease that ends otherwise becomes free.
No failure can therefore skip a sample. A restarted server begins with too many free numbers, and the workers' reports
remove them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import chain

from loscar_core.data.sample_ranges import (
    MAX_REPLY_RANGES,
    MAX_REPORTED_RANGES,
    MAX_REQUESTED_SAMPLES,
    UNBOUNDED_RANGE_END,
    DataAssignment,
    SampleRange,
    merge_ranges,
    subtract_ranges,
    total_length,
)
from loscar_core.errors import ConfigError, RejectedError

MAX_DATASETS = 1024
MAX_DATASETS_PER_WORKER = 64
"""Maximum number of datasets that one worker may use, so that it cannot use up `MAX_DATASETS` alone."""

MAX_TRUSTED_SAMPLE_NUMBER = UNBOUNDED_RANGE_END // 4
"""Highest sample number to which a report can advance a dataset, so that a false report cannot exhaust the numbers."""


class DatasetLeases:
    """The free and the leased sample ranges of one dataset.

    Attributes:
        spec: Description of the dataset, with the lowest ranges that were trained as of a recent report.
        leases: The ranges that each worker holds, by worker ID.
    """

    def __init__(self, spec: DataAssignment, trained: Iterable[SampleRange] = ()) -> None:
        self.spec = replace(spec, trained=(), leased=(), requested=0)
        self.leases: dict[bytes, list[SampleRange]] = {}
        self._free = subtract_ranges([(0, UNBOUNDED_RANGE_END)], trained)  # Ascending. The last range is unbounded.
        self._reports_since_summary = 0

    def renew(self, worker_id: bytes, report: DataAssignment) -> DataAssignment:
        """Replace a worker's lease with the ranges that it reports and those that it requests, and return the reply."""
        implausible = [(max(MAX_TRUSTED_SAMPLE_NUMBER, self._free[-1][0]), UNBOUNDED_RANGE_END)]
        held = subtract_ranges(report.leased, implausible)
        # Ranges that the report omits never reached the worker, or the worker has given them up.
        self.release(worker_id)
        free = self._free = subtract_ranges(self._free, held + subtract_ranges(report.trained, implausible))
        if len(free) > MAX_REPORTED_RANGES:  # This bounds the memory, and repeats the samples between these ranges.
            free[MAX_REPORTED_RANGES:] = [(free[MAX_REPORTED_RANGES][0], UNBOUNDED_RANGE_END)]
        granted: list[SampleRange] = []
        remaining = min(report.requested, MAX_REQUESTED_SAMPLES)
        while remaining and len(granted) < MAX_REPLY_RANGES:
            start, stop = free.pop(0)
            split = min(stop, start + remaining)
            granted.append((start, split))
            remaining -= split - start
            if split < stop:
                free.insert(0, (split, stop))
        self.leases[worker_id] = held + granted
        self._reports_since_summary += 1
        if self._reports_since_summary >= len(self.leases):  # Amortize the scan over all workers.
            self._reports_since_summary = 0
            self.spec = replace(self.spec, trained=tuple(self.trained[:MAX_REPLY_RANGES]))
        return replace(self.spec, leased=tuple(granted))

    def release(self, worker_id: bytes) -> None:
        """Free the ranges that a worker holds, so that they are leased to others."""
        self._free = merge_ranges([*self._free, *self.leases.pop(worker_id, ())])

    @property
    def trained(self) -> list[SampleRange]:
        """The ranges that are neither free nor leased, in ascending order."""
        return subtract_ranges([(0, UNBOUNDED_RANGE_END)], chain(self._free, *self.leases.values()))

    @property
    def epochs(self) -> float:
        """Number of trained samples, in units of epochs."""
        return total_length(self.trained) / self.spec.length


class DataDispatcher:
    """Leases the samples of all datasets of a run to the workers.

    Args:
        lease_s: Seconds for which a disconnected worker keeps its ranges.
        saved: The result of `export_state` from a checkpoint.
    """

    def __init__(self, lease_s: float, saved: Iterable[DataAssignment] = ()) -> None:
        self.datasets = {state.name: DatasetLeases(state, state.trained) for state in saved}
        self._lease_s = lease_s
        self._reconnect_deadlines: dict[bytes, float] = {}

    def on_progress_report(self, worker_id: bytes, report: DataAssignment, now: float) -> DataAssignment:
        """Process the dataset report in a worker's heartbeat, and return the reply with newly leased ranges.

        Raises:
            ConfigError: If the run has a different dataset of the same name, or the worker has too many datasets.
            RejectedError: If the run has too many datasets.
        """
        self._reconnect_deadlines.pop(worker_id, None)
        for expired in [worker for worker, deadline_s in self._reconnect_deadlines.items() if deadline_s <= now]:
            self.on_leave(expired)
        if report.name not in self.datasets:
            if sum(worker_id in dataset.leases for dataset in self.datasets.values()) >= MAX_DATASETS_PER_WORKER:
                raise ConfigError(f"a worker can use at most {MAX_DATASETS_PER_WORKER} datasets; reuse their names")
            if len(self.datasets) >= MAX_DATASETS:
                raise RejectedError(f"a run has at most {MAX_DATASETS} datasets")
            self.datasets[report.name] = DatasetLeases(report)
        dataset = self.datasets[report.name]
        for setting, reported, expected in (
            ("length", report.length, dataset.spec.length),
            ("seed", report.seed, dataset.spec.seed),
            ("kind", _kind_name(report), _kind_name(dataset.spec)),
        ):
            if reported != expected:
                raise ConfigError(
                    f"dataset {report.name!r} has {setting} {reported} on this worker, but {expected} in the run"
                ).with_hint("give all workers the same data and seed, and give each dataset a unique name")
        return dataset.renew(worker_id, report)

    def on_disconnect(self, worker_id: bytes, now: float) -> None:
        """Keep a disconnected worker's samples for one lease period, because it keeps training and may reconnect."""
        if any(worker_id in dataset.leases for dataset in self.datasets.values()):
            self._reconnect_deadlines[worker_id] = now + self._lease_s

    def on_leave(self, worker_id: bytes) -> None:
        """Free the sample ranges of a worker that has left for good."""
        self._reconnect_deadlines.pop(worker_id, None)
        for name, dataset in list(self.datasets.items()):
            dataset.release(worker_id)
            # A misconfigured worker that trained nothing must not keep the others from using the name.
            if not dataset.leases and not dataset.trained:
                del self.datasets[name]

    def export_state(self) -> tuple[DataAssignment, ...]:
        """Return the trained sample ranges of each dataset, for a checkpoint."""
        return tuple(replace(d.spec, trained=tuple(d.trained[:MAX_REPORTED_RANGES])) for d in self.datasets.values())


def _kind_name(spec: DataAssignment) -> str:
    return "items" if spec.is_itemized else "batches"
