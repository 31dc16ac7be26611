"""Measures a loop's computed and skipped passes in the training thread. The server divides the work by these times."""

from __future__ import annotations

from collections import deque
from statistics import fmean

from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar_core.protocol.timeline import Activity
from loscar_core.split_work.micro_batches import MAX_PASS_S, WINDOW_S

MIN_PAUSE_S, MIN_PAUSE_PASSES = 0.25, 3
"""A loop that needs this time plus that of so many micro-batches between two steps has evaluated or saved."""

MIN_AVERAGED_PASSES = 8


class _Durations:
    """The number of passes, and the mean time of recent ones. The longest may include an evaluation and is left out."""

    def __init__(self, default_s: float, min_timed: int) -> None:
        self._min_timed = min_timed
        self.count = 0
        self.num_timed = 0
        self._default_s = default_s
        self._recent: deque[float] = deque(maxlen=32)

    def add(self, duration_s: float) -> None:
        self._recent.append(duration_s)
        self.num_timed += 1

    @property
    def mean_s(self) -> float:
        """The mean, or the default while too few passes are timed. Any thread may read it."""
        if self.num_timed < self._min_timed:
            return self._default_s
        recent = self._recent.copy()
        while len(recent) > MIN_AVERAGED_PASSES and sum(recent) - max(recent) > WINDOW_S:
            recent.popleft()  # The next plan has to know if the machine is throttled.
        return min(fmean(sorted(recent)[:-1] or recent), MAX_PASS_S)


class PassTimer:
    """Times each pass up to the beginning of the next one, without the waits for the server.

    A host runs ahead of its GPU, so such a worker times only the passes of audits, which wait for the GPU.
    """

    def __init__(self, model: FlatModel, stats: TrainingStats) -> None:
        self.computed = _Durations(default_s=0.1, min_timed=1)
        self.skipped = _Durations(default_s=0.0, min_timed=2)  # A loop's only skipped pass may have an evaluation.
        self.running: _Durations | None = None  # Receives the time of the current pass.
        self._stats = stats
        self._is_synchronous = all(storage.is_cpu for storage in model.storages)
        self._started_s = 0.0
        self._loading_s = 0.0
        self._is_in_pass = False

    @property
    def current_pass_s(self) -> float:
        """Seconds since the current pass began, or 0 between two passes. Any thread may read it."""
        return self._is_in_pass * max(0.0, min(self._stats.read_busy_s() - self._started_s, MAX_PASS_S))

    @property
    def compute_s(self) -> float:
        """The expected seconds of a computed pass. Until one is timed, the first takes at least as long as it has."""
        is_first = self.running is self.computed and not self.computed.num_timed
        return max(self.computed.mean_s, is_first * self.current_pass_s)

    @property
    def has_paused(self) -> bool:
        """Whether the latest pass has lasted so long that the script must have evaluated or saved."""
        excess_s = self._stats.read_busy_s() - self._started_s - MIN_PAUSE_S
        return self._started_s > 0 and excess_s > 0 and excess_s > MIN_PAUSE_PASSES * self.computed.mean_s

    def start(self, step: int, per_step: int, *, is_own: bool, is_audited: bool = True) -> None:
        self._stats.on_pass(step, per_step, is_own=is_own)
        self._stats.work.is_interval_exact = self._is_synchronous or is_audited
        self.running = self.computed if is_own else self.skipped
        self.running.count += 1
        self._started_s = self._stats.read_busy_s()
        self._is_in_pass = True

    def stop(self) -> None:
        self._is_in_pass = False
        self._record_duration()

    def _record_duration(self) -> None:
        if self.has_paused:  # An evaluation is no cost of skipping, although it may follow a skipped pass.
            self._stats.activity.current = Activity.COMPUTING
        loading_s = 0.0
        if self.running is self.computed:
            loading_s, self._loading_s = self._loading_s, 0.0
        if self.running is not None and self._stats.work.is_interval_exact:
            self.running.add(self._stats.read_busy_s() - self._started_s + loading_s)
        self.running = None

    def record_loading(self, duration_s: float) -> None:
        """Count the wait for an own batch toward a computed pass, although it may follow a skipped one."""
        self._stats.activity.insert(Activity.COMPUTING, duration_s)
        if self.computed.count:
            self._started_s += duration_s
            self._loading_s += duration_s

    def record_saving(self, duration_s: float) -> None:
        """Leave the saving of the optimizers out of the current pass."""
        self._stats.record_overhead(duration_s)
        self._started_s += duration_s

    def on_update(self, *, applies: bool) -> None:
        self._stats.on_update(applies=applies)
        if applies and self.running is self.skipped:
            self._record_duration()  # The update is no cost of skipping.
