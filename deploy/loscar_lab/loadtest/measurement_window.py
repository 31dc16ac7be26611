"""Decides which rounds of a load test are measured."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

WARMUP_FRACTION = 0.1

EARLY_STOP_FACTOR = 2.0
"""A test stops early if the mean round time is this many times the limit, after `MIN_MEASURED_ROUNDS` rounds."""

MIN_MEASURED_ROUNDS = 10


class LoadTestCounters(NamedTuple):
    """Cumulative wall time, updates sent, and CPU time of the server and of the synthetic workers."""

    seconds: float
    contributions: int
    server_cpu_s: float
    workers_cpu_s: float


class MeasurementWindow:
    """Skips the warm-up rounds, and reads the counters at the start and at the end of the measured rounds.

    Args:
        target_rounds: Number of rounds to measure.
        limit_s: Acceptable duration of a round, which may be infinite.

    Attributes:
        rounds: Number of rounds measured so far.
        last_round: Number of the latest committed round.
        start, end: The counters when the window opened and closed. None until then.
    """

    def __init__(self, target_rounds: int, limit_s: float, read_counters: Callable[[], LoadTestCounters]) -> None:
        self.rounds = 0
        self.last_round = 0
        self.start: LoadTestCounters | None = None
        self.end: LoadTestCounters | None = None
        self._target_rounds = target_rounds
        self._limit_s = limit_s
        self._read_counters = read_counters
        self._last_warmup_round: int | None = None

    def on_commit(self, round_: int) -> None:
        """Count a completed round, and start or end the measurement if due. Only a round's first report counts."""
        if round_ <= self.last_round:
            return
        self.last_round = round_
        if self._last_warmup_round is None:
            self._last_warmup_round = round_ + max(1, int(self._target_rounds * WARMUP_FRACTION)) - 1
        if round_ < self._last_warmup_round or self.end is not None:
            return
        if self.start is None:
            self._last_warmup_round = round_
            self.start = self._read_counters()
            return
        self.rounds = round_ - self._last_warmup_round
        mean_round_s = (time.perf_counter() - self.start.seconds) / self.rounds
        too_slow = self.rounds >= MIN_MEASURED_ROUNDS and mean_round_s >= EARLY_STOP_FACTOR * self._limit_s
        if self.rounds >= self._target_rounds or too_slow:
            self.end = self._read_counters()

    def is_past_warmup(self, round_: int) -> bool:
        return self._last_warmup_round is not None and round_ > self._last_warmup_round

    @property
    def totals(self) -> LoadTestCounters:
        """The increase of each counter over the measured rounds. The measurement must have ended."""
        assert self.start is not None
        assert self.end is not None
        return LoadTestCounters._make(end - start for start, end in zip(self.start, self.end, strict=True))
