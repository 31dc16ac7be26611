"""Chooses what the run's configuration leaves open: how much a round carries, in which type, and how often rounds come.

A round takes f + s·b seconds: f whatever its size, above all the round trip, and s for each of its b bytes. The whole
model takes T = s·B in its B bytes. L rounds that share it take L·f + T, and each of them is in flight for f + T/L. Both
let the workers drift apart. FLIGHT_WEIGHT is what a second of flight counts against a second of the cycle; then
L = √(FLIGHT_WEIGHT · T/f) is best.

f and s are told apart by the members' round trips, and by every change: rounds of two sizes give both.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.memory_policy import MemoryPolicy
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.round_plan import MAX_COPY_FRACTION_PER_STEP, RoundPlan, resolve_count
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind

IN_FLIGHT_COST_WEIGHT = 4.0
"""See above. With 4 workers, steps of 200 ms, f = 50 ms and T = 200 ms, four rounds a cycle trained best."""

MAX_SWEEP_LENGTH = 1024
"""Largest L; `min_sweep_length` has the smallest."""

MAX_SWEEP_STEPS = 20.0
"""A cycle of more steps than these, of the fastest worker, costs more than processor time."""

DTYPE_STEP_BUDGETS = (
    (WireDtype.INT2, math.inf),
    (WireDtype.INT4, 2.0),
    (WireDtype.INT8, 1.0),
    (WireDtype.BFLOAT16, 1.0),
    (WireDtype.FLOAT32, 1.0),
)
"""The types to choose from, narrowest first, and how many steps of the fastest worker the whole model may take in each.
Within one step wider values cost nothing. A small GPT learned as much with int2 as with int4 where the model took 1.7
steps in int4, and more where it took 5 or 12."""

MIN_ROUND_INTERVAL_S = 0.05
"""Shortest time from one round to the next: more frequent ones only cost processor time."""

MIN_SWEEP_STEPS = 1.5
"""Shortest cycle in steps of the fastest worker: values change only at the steps."""

MIN_SWEEP_STEPS_LARGE_MODEL = 1 / MAX_COPY_FRACTION_PER_STEP + 0.618
"""The same for a large model: in further rounds nobody would have anything to send. Far from whole numbers and simple
fractions, or a worker that is half as fast would miss the same coordinates in each cycle."""

MEMORY_SAVING_SWEEP_LENGTH = 128
"""Up to so many share a very large model if the cycle has time for them: each process keeps a few in memory."""

MAX_OVERHEAD_FRACTION = 0.1
"""Largest share of its time that a usual training thread may spend on averaging. Averages that come three times as
often gain more than a tenth of the steps. It may be more where cycles would become too long."""

INITIAL_ROUND_BYTES = 1 << 20
"""Size of the first rounds, before anything is known of the links; smaller for small models."""

FIRST_TUNING_DELAY_S = 5.0
"""The first decision comes after the members' first reports."""

TUNING_INTERVAL_S, TUNING_INTERVAL_ROUNDS = 2.0, 8
SLOW_TUNING_INTERVAL_S, SLOW_TUNING_INTERVAL_ROUNDS = 10.0, 3
"""A decision needs this much time and as many rounds since the last one; with long rounds, the second pair."""

HYSTERESIS_FACTOR = 1.6
"""A value that is off by less than this factor stays."""

MAX_ROUND_GROWTH = 4
"""Largest factor by which rounds grow at a time, since one that is too long holds up all members."""

STEP_TIME_WINDOW_STEPS = 8
MAX_RTT_SAMPLES = 16
STEP_RATE_WINDOW_REPORTS = 6
"""Number of heartbeats over which the step rate is measured: ten seconds by default."""
STEP_CONFIRMATION_INTERVAL_S = 1.0
"""Time between two reports that confirm each other."""


class SpeedEstimator:
    """What a worker's reports say of its speed.

    Attributes:
        step_s: time of a step without waits; None if unknown.
        overhead_s: time of its training thread that one contribution takes; 0 if unknown.
        steps: optimizer steps that it has taken, as two reports say. Everybody's learning rate may follow them, so a
            single one could do harm.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._claimed, self._claimed_s = 0, -math.inf
        self.step_s: float | None = None
        self.overhead_s = 0.0
        self._since: WorkerReport | None = None
        self._round_trips_s: deque[float] = deque(maxlen=MAX_RTT_SAMPLES)
        self._reports: deque[WorkerReport] = deque(maxlen=STEP_RATE_WINDOW_REPORTS)

    @property
    def steps_per_s(self) -> float | None:
        """Optimizer steps per second of run time, including pauses; None before the second report of the run."""
        if len(self._reports) < 2:
            return None
        first, last = self._reports[0], self._reports[-1]
        return max(0, last.steps - first.steps) / (last.elapsed_s - first.elapsed_s)

    @property
    def rtt_s(self) -> float:
        """The shortest recent one, which did not wait behind a contribution; 0 if unknown."""
        return min(self._round_trips_s, default=0.0)

    def on_report(self, report: WorkerReport, now: float) -> None:
        """A heartbeat has arrived, at this time of the server's clock."""
        self._claimed = min(self._claimed, report.steps)
        if now >= self._claimed_s + STEP_CONFIRMATION_INTERVAL_S:
            self.steps, self._claimed, self._claimed_s = self._claimed, report.steps, now
        previous_s = self._reports[-1].elapsed_s if self._reports else 0.0
        if report.elapsed_s > previous_s + 1e-3:
            self._reports.append(report)
        if report.rtt_s is not None:
            self._round_trips_s.append(report.rtt_s)
        since = self._since
        if since is None or report.steps < since.steps:
            self._since = report
            return
        steps, sent = report.steps - since.steps, report.sent - since.sent
        whole = steps >= STEP_TIME_WINDOW_STEPS
        if steps and (whole or self.step_s is None):
            self.step_s = max(0.0, (report.elapsed_s - since.elapsed_s) - (report.idle_s - since.idle_s)) / steps
        if whole:
            if sent > 0:
                self.overhead_s = max(0.0, report.overhead_s - since.overhead_s) / sent
            self._since = report


class AutoTuner:
    """The settings of ordinary rounds, now.

    Args:
        config: the run's; what it fixes stays.
        num_parameters: d.
        sizes: the server's.
        last_plan: the last ordinary round of a run that goes on.

    Attributes:
        count: K, the coordinates of a round.
        wire_dtype: what a value is on the wire.
        pause_s: seconds from a round's opening to the contributions.
        sweep_length: L, if it is chosen here; else 1.
    """

    def __init__(
        self, config: RunConfig, num_parameters: int, sizes: Sizes, last_plan: RoundPlan | None = None
    ) -> None:
        fixed = (
            num_parameters if config.selection is SelectionKind.ALL else resolve_count(config, num_parameters, sizes)
        )
        self._dimension = num_parameters
        policy = MemoryPolicy.for_model(num_parameters, sizes)
        self._fewest = policy.min_sweep_length
        self._has_length, self._has_type = fixed is None, config.wire_dtype is None
        self._cycle_steps = MIN_SWEEP_STEPS_LARGE_MODEL if policy.limits_prefetch and fixed is None else MIN_SWEEP_STEPS
        self._saves_memory = policy.prefers_small_rounds
        self._has_pause = config.sync_interval_s is None and not config.has_fixed_schedule
        self.wire_dtype = config.wire_dtype or (WireDtype.INT4 if last_plan is None else last_plan.wire_dtype)
        self.pause_s = 0.0 if config.has_fixed_schedule else config.sync_interval_s or MIN_ROUND_INTERVAL_S
        self.sweep_length = 1
        self.count = num_parameters if fixed is None else fixed
        if fixed is None:
            first = payload_size(self.wire_dtype, num_parameters) / INITIAL_ROUND_BYTES
            self._share(num_parameters / last_plan.count if last_plan is not None else _power(first, self._fewest))
        self._rounds_s: deque[float] = deque(maxlen=TUNING_INTERVAL_ROUNDS)  # since the last change, without pauses
        self._seen = 0  # rounds since the last decision
        self._looked_s: float | None = None
        self._told = False
        self._fixed_s = 0.0  # f, as far as changes have told it
        self._before: tuple[int, float] | None = None  # bytes and seconds of a round before the last change

    @property
    def _is_open(self) -> bool:
        return self._has_length or self._has_type or self._has_pause

    @property
    def round_bytes(self) -> int:
        """Bytes of a round."""
        return payload_size(self.wire_dtype, self.count)

    def _share(self, length: float) -> None:
        """Let L rounds share the model."""
        self.sweep_length = max(1, min(self._dimension, round(length)))
        self.count = -(-self._dimension // self.sweep_length)

    def on_commit(self, plan: RoundPlan, duration_s: float, now: float) -> None:
        """A round is over.

        Args:
            duration_s: from its opening, pause included.
            now: server clock.
        """
        if self._looked_s is None:
            self._looked_s = now + FIRST_TUNING_DELAY_S - TUNING_INTERVAL_S
        if plan.kind.is_regular and (plan.count, plan.wire_dtype) == (self.count, self.wire_dtype):
            self._rounds_s.append(max(0.0, duration_s - self.pause_s))
            self._seen += 1
            if (
                self._has_pause and duration_s < MIN_ROUND_INTERVAL_S / HYSTERESIS_FACTOR
            ):  # links are better now; the next decision may be far
                self.pause_s += MIN_ROUND_INTERVAL_S - duration_s

    def is_due(self, now: float) -> bool:
        """Whether enough was measured since the last decision. With fixed settings, this paces the search for
        stragglers."""
        if self._looked_s is None:
            return False
        waited_s = now - self._looked_s
        return (waited_s >= TUNING_INTERVAL_S and self._seen >= TUNING_INTERVAL_ROUNDS) or (
            waited_s >= SLOW_TUNING_INTERVAL_S and self._seen >= SLOW_TUNING_INTERVAL_ROUNDS
        )

    def autotune(self, speeds: Collection[SpeedEstimator], now: float) -> str | None:
        """Decide anew.

        Args:
            speeds: of the active members.

        Returns:
            What rounds carry from now on and why, if that has changed or was never told; or None.
        """
        self._looked_s, self._seen = now, 0
        if not self._is_open:
            return None
        seconds, size = statistics.median(self._rounds_s), self.round_bytes
        self._learn(size, seconds)
        rtt_s = max((s.rtt_s for s in speeds), default=0.0)
        fixed_s = min(seconds, max(self._fixed_s, rtt_s))
        per_byte = (seconds - fixed_s) / size
        step_s = min((s.step_s for s in speeds if s.step_s is not None), default=None)
        if self._has_type and step_s is not None:
            self.wire_dtype = self._wanted_type(per_byte, step_s)
        costly_s = statistics.median([s.overhead_s for s in speeds] or [0.0]) / MAX_OVERHEAD_FRACTION
        shortest_s = max(
            MIN_ROUND_INTERVAL_S, min(costly_s, MAX_SWEEP_STEPS * (step_s or 0.0) * self.count / self._dimension)
        )
        cycle_s = self._cycle_steps * (step_s or 0.0)
        if self._has_length:
            whole_s = per_byte * payload_size(self.wire_dtype, self._dimension)
            wanted = math.sqrt(IN_FLIGHT_COST_WEIGHT * whole_s / max(fixed_s, shortest_s))
            if self._saves_memory and self._has_pause:
                wanted = max(
                    wanted,
                    min(
                        MEMORY_SAVING_SWEEP_LENGTH,
                        (cycle_s - whole_s) / max(rtt_s, MIN_ROUND_INTERVAL_S) / HYSTERESIS_FACTOR,
                    ),
                )
            wanted = min(MAX_SWEEP_LENGTH, max(self._fewest, wanted))
            if not 1 / HYSTERESIS_FACTOR < wanted / self.sweep_length < HYSTERESIS_FACTOR:
                self._share(max(_power(wanted), self.sweep_length / MAX_ROUND_GROWTH))
        if self._has_pause:
            period_s = max(shortest_s, cycle_s * self.count / self._dimension)
            round_s = fixed_s + per_byte * self.round_bytes
            pause_s = max(0.0, period_s - round_s)
            before_s, margin = round_s + self.pause_s, math.sqrt(HYSTERESIS_FACTOR)
            if pause_s == 0 or not before_s / margin < round_s + pause_s < before_s * margin:
                self.pause_s = pause_s

        if self.round_bytes != size:
            self._before = size, seconds
            self._rounds_s.clear()
        elif self._told:  # a pause changes too often to be told
            return None
        self._told = True
        return self._reasons(seconds, fixed_s, step_s)

    def _learn(self, size: int, seconds: float) -> None:
        """The first decision after a change: rounds of two sizes tell which part of their time is the same for both."""
        if self._before is not None:
            other, other_s = self._before
            if not 1 / HYSTERESIS_FACTOR < size / other < HYSTERESIS_FACTOR:
                self._fixed_s = min(seconds, max(0.0, (seconds * other - other_s * size) / (other - size)))
            self._before = None

    def _wanted_type(self, per_byte: float, step_s: float) -> WireDtype:
        """The present type or one of its neighbours."""
        kinds = [kind for kind, _ in DTYPE_STEP_BUDGETS]
        at, margin = kinds.index(self.wire_dtype), math.sqrt(HYSTERESIS_FACTOR)

        def steps(index: int) -> float:
            """Time of the whole model in units of the longest that is allowed."""
            kind, most = DTYPE_STEP_BUDGETS[index]
            return per_byte * payload_size(kind, self._dimension) / (most * step_s) if step_s else math.inf

        if at > 0 and steps(at) > margin:
            return kinds[at - 1]
        if at + 1 < len(kinds) and steps(at + 1) * margin < 1:
            return kinds[at + 1]
        return self.wire_dtype

    def _reasons(self, seconds: float, fixed_s: float, step_s: float | None) -> str:
        share = f"1/{self.sweep_length}" if self._has_length else f"{self.count / self._dimension:.3g}"
        pause = f", {_span(self.pause_s)} after the last one" if self.pause_s else ""
        step = "" if step_s is None else f"; a step takes {_span(step_s)}"
        took, fixed = _span(seconds), _span(fixed_s)
        part = "" if fixed == took else f"{fixed} of it "
        return (
            f"a round carries {share} of the model in {self.wire_dtype.value}{pause}: "
            f"one took {took}, {part}whatever its size{step}"
        )


def _power(length: float, least: int = 1) -> int:
    """The nearest power of two: then the sweeps of two lengths begin together."""
    return max(least, 1 << max(0, round(math.log2(max(1.0, length)))))


def _span(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1000 * seconds:.3g} ms"
