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

from loscar_core.compression.dtypes import ValueType, payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.round_plan import MOST_COPIED, RoundPlan, fewest_rounds, usual_count
from loscar_core.protocol.sizes import Sizes
from loscar_core.selection.selectors import SelectionKind

FLIGHT_WEIGHT = 4.0
"""See above. With 4 workers, steps of 200 ms, f = 50 ms and T = 200 ms, four rounds a cycle trained best."""

MOST_ROUNDS = 1024
"""Largest L; `fewest_rounds` has the smallest."""

STALE_STEPS = 20.0
"""A cycle of more steps than these, of the fastest worker, costs more than processor time."""

KINDS = (
    (ValueType.INT2, math.inf),
    (ValueType.INT4, 2.0),
    (ValueType.INT8, 1.0),
    (ValueType.BFLOAT16, 1.0),
    (ValueType.FLOAT32, 1.0),
)
"""The types to choose from, narrowest first, and how many steps of the fastest worker the whole model may take in each.
Within one step wider values cost nothing. A small GPT learned as much with int2 as with int4 where the model took 1.7
steps in int4, and more where it took 5 or 12."""

SHORTEST_S = 0.05
"""Shortest time from one round to the next: more frequent ones only cost processor time."""

CYCLE_STEPS = 1.5
"""Shortest cycle in steps of the fastest worker: values change only at the steps."""

LARGE_CYCLE_STEPS = 1 / MOST_COPIED + 0.618
"""The same for a large model: in further rounds nobody would have anything to send. Far from whole numbers and simple
fractions, or a worker that is half as fast would miss the same coordinates in each cycle."""

SMALL_ROUNDS = 128
"""Up to so many share a very large model if the cycle has time for them: each process keeps a few in memory."""

MOST_SERVICE = 0.1
"""Largest share of its time that a usual training thread may spend on averaging. Averages that come three times as
often gain more than a tenth of the steps. It may be more where cycles would become too long."""

FIRST_BYTES = 1 << 20
"""Size of the first rounds, before anything is known of the links; smaller for small models."""

FIRST_LOOK_S = 5.0
"""The first decision comes after the members' first reports."""

LOOK_S, LOOK_ROUNDS = 2.0, 8
PATIENCE_S, FEW_ROUNDS = 10.0, 3
"""A decision needs this much time and as many rounds since the last one; with long rounds, the second pair."""

CHANGE = 1.6
"""A value that is off by less than this factor stays."""

MOST_GROWTH = 4
"""Largest factor by which rounds grow at a time, since one that is too long holds up all members."""

WINDOW_STEPS = 8
ROUND_TRIPS = 16
RATE_REPORTS = 6
"""Number of heartbeats over which the step rate is measured: ten seconds by default."""
APART_S = 1.0
"""Time between two reports that confirm each other."""


class Speed:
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
        self._round_trips_s: deque[float] = deque(maxlen=ROUND_TRIPS)
        self._reports: deque[WorkerReport] = deque(maxlen=RATE_REPORTS)

    @property
    def steps_per_s(self) -> float | None:
        """Optimizer steps per second of run time, including pauses; None before the second report of the run."""
        if len(self._reports) < 2:
            return None
        first, last = self._reports[0], self._reports[-1]
        return max(0, last.steps - first.steps) / (last.run_s - first.run_s)

    @property
    def rtt_s(self) -> float:
        """The shortest recent one, which did not wait behind a contribution; 0 if unknown."""
        return min(self._round_trips_s, default=0.0)

    def hear(self, report: WorkerReport, now: float) -> None:
        """A heartbeat has arrived, at this time of the server's clock."""
        self._claimed = min(self._claimed, report.steps)
        if now >= self._claimed_s + APART_S:
            self.steps, self._claimed, self._claimed_s = self._claimed, report.steps, now
        previous_s = self._reports[-1].run_s if self._reports else 0.0
        if report.run_s > previous_s + 1e-3:
            self._reports.append(report)
        if report.rtt_s is not None:
            self._round_trips_s.append(report.rtt_s)
        since = self._since
        if since is None or report.steps < since.steps:
            self._since = report
            return
        steps, sent = report.steps - since.steps, report.sent - since.sent
        whole = steps >= WINDOW_STEPS
        if steps and (whole or self.step_s is None):
            self.step_s = max(0.0, (report.run_s - since.run_s) - (report.idle_s - since.idle_s)) / steps
        if whole:
            if sent > 0:
                self.overhead_s = max(0.0, report.overhead_s - since.overhead_s) / sent
            self._since = report


class Tuning:
    """The settings of ordinary rounds, now.

    Args:
        config: the run's; what it fixes stays.
        dimension: d.
        sizes: the server's.
        last: the last ordinary round of a run that goes on.

    Attributes:
        count: K, the coordinates of a round.
        value_type: what a value is on the wire.
        pause_s: seconds from a round's opening to the contributions.
        length: L, if it is chosen here; else 1.
    """

    def __init__(self, config: RunConfig, dimension: int, sizes: Sizes, last: RoundPlan | None = None) -> None:
        fixed = dimension if config.selection is SelectionKind.ALL else usual_count(config, dimension, sizes)
        self._dimension = dimension
        self._fewest = fewest_rounds(dimension, sizes)
        self._has_length, self._has_type = fixed is None, config.value_type is None
        self._cycle_steps = LARGE_CYCLE_STEPS if sizes.is_large(dimension) and fixed is None else CYCLE_STEPS
        self._saves_memory = sizes.is_very_large(dimension)
        self._has_pause = config.sync_interval_s is None and not config.fixed_pace
        self.value_type = config.value_type or (ValueType.INT4 if last is None else last.value_type)
        self.pause_s = 0.0 if config.fixed_pace else config.sync_interval_s or SHORTEST_S
        self.length = 1
        self.count = dimension if fixed is None else fixed
        if fixed is None:
            first = payload_size(self.value_type, dimension) / FIRST_BYTES
            self._share(dimension / last.count if last is not None else _power(first, self._fewest))
        self._rounds_s: deque[float] = deque(maxlen=LOOK_ROUNDS)  # since the last change, without pauses
        self._seen = 0  # rounds since the last decision
        self._looked_s: float | None = None
        self._told = False
        self._fixed_s = 0.0  # f, as far as changes have told it
        self._before: tuple[int, float] | None = None  # bytes and seconds of a round before the last change

    @property
    def _is_open(self) -> bool:
        return self._has_length or self._has_type or self._has_pause

    @property
    def size(self) -> int:
        """Bytes of a round."""
        return payload_size(self.value_type, self.count)

    def _share(self, length: float) -> None:
        """Let L rounds share the model."""
        self.length = max(1, min(self._dimension, round(length)))
        self.count = -(-self._dimension // self.length)

    def committed(self, plan: RoundPlan, seconds: float, now: float) -> None:
        """A round is over.

        Args:
            seconds: from its opening, pause included.
            now: server clock.
        """
        if self._looked_s is None:
            self._looked_s = now + FIRST_LOOK_S - LOOK_S
        if plan.kind.ordinary and (plan.count, plan.value_type) == (self.count, self.value_type):
            self._rounds_s.append(max(0.0, seconds - self.pause_s))
            self._seen += 1
            if self._has_pause and seconds < SHORTEST_S / CHANGE:  # links are better now; the next decision may be far
                self.pause_s += SHORTEST_S - seconds

    def is_due(self, now: float) -> bool:
        """Whether enough was measured since the last decision. With fixed settings, this paces the search for
        stragglers."""
        if self._looked_s is None:
            return False
        waited_s = now - self._looked_s
        return (waited_s >= LOOK_S and self._seen >= LOOK_ROUNDS) or (
            waited_s >= PATIENCE_S and self._seen >= FEW_ROUNDS
        )

    def adapt(self, speeds: Collection[Speed], now: float) -> str | None:
        """Decide anew.

        Args:
            speeds: of the active members.

        Returns:
            What rounds carry from now on and why, if that has changed or was never told; or None.
        """
        self._looked_s, self._seen = now, 0
        if not self._is_open:
            return None
        seconds, size = statistics.median(self._rounds_s), self.size
        self._learn(size, seconds)
        rtt_s = max((s.rtt_s for s in speeds), default=0.0)
        fixed_s = min(seconds, max(self._fixed_s, rtt_s))
        per_byte = (seconds - fixed_s) / size
        step_s = min((s.step_s for s in speeds if s.step_s is not None), default=None)
        if self._has_type and step_s is not None:
            self.value_type = self._wanted_type(per_byte, step_s)
        costly_s = statistics.median([s.overhead_s for s in speeds] or [0.0]) / MOST_SERVICE
        shortest_s = max(SHORTEST_S, min(costly_s, STALE_STEPS * (step_s or 0.0) * self.count / self._dimension))
        cycle_s = self._cycle_steps * (step_s or 0.0)
        if self._has_length:
            whole_s = per_byte * payload_size(self.value_type, self._dimension)
            wanted = math.sqrt(FLIGHT_WEIGHT * whole_s / max(fixed_s, shortest_s))
            if self._saves_memory and self._has_pause:
                wanted = max(wanted, min(SMALL_ROUNDS, (cycle_s - whole_s) / max(rtt_s, SHORTEST_S) / CHANGE))
            wanted = min(MOST_ROUNDS, max(self._fewest, wanted))
            if not 1 / CHANGE < wanted / self.length < CHANGE:
                self._share(max(_power(wanted), self.length / MOST_GROWTH))
        if self._has_pause:
            period_s = max(shortest_s, cycle_s * self.count / self._dimension)
            round_s = fixed_s + per_byte * self.size
            pause_s = max(0.0, period_s - round_s)
            before_s, margin = round_s + self.pause_s, math.sqrt(CHANGE)
            if pause_s == 0 or not before_s / margin < round_s + pause_s < before_s * margin:
                self.pause_s = pause_s

        if self.size != size:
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
            if not 1 / CHANGE < size / other < CHANGE:
                self._fixed_s = min(seconds, max(0.0, (seconds * other - other_s * size) / (other - size)))
            self._before = None

    def _wanted_type(self, per_byte: float, step_s: float) -> ValueType:
        """The present type or one of its neighbours."""
        kinds = [kind for kind, _ in KINDS]
        at, margin = kinds.index(self.value_type), math.sqrt(CHANGE)

        def steps(index: int) -> float:
            """Time of the whole model in units of the longest that is allowed."""
            kind, most = KINDS[index]
            return per_byte * payload_size(kind, self._dimension) / (most * step_s) if step_s else math.inf

        if at > 0 and steps(at) > margin:
            return kinds[at - 1]
        if at + 1 < len(kinds) and steps(at + 1) * margin < 1:
            return kinds[at + 1]
        return self.value_type

    def _reasons(self, seconds: float, fixed_s: float, step_s: float | None) -> str:
        share = f"1/{self.length}" if self._has_length else f"{self.count / self._dimension:.3g}"
        pause = f", {_span(self.pause_s)} after the last one" if self.pause_s else ""
        step = "" if step_s is None else f"; a step takes {_span(step_s)}"
        took, fixed = _span(seconds), _span(fixed_s)
        part = "" if fixed == took else f"{fixed} of it "
        return (
            f"a round carries {share} of the model in {self.value_type.value}{pause}: "
            f"one took {took}, {part}whatever its size{step}"
        )


def _power(length: float, least: int = 1) -> int:
    """The nearest power of two: then the sweeps of two lengths begin together."""
    return max(least, 1 << max(0, round(math.log2(max(1.0, length)))))


def _span(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1000 * seconds:.3g} ms"
