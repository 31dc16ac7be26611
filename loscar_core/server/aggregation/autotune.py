"""Tunes the density, the encoding and the frequency of rounds from measured round times.

A sweep is a sequence of rounds that covers every parameter once.
A round of b bytes takes f + s·b seconds, where f is a fixed latency (mostly the round trip) and s is the time per byte.
Sending the whole model of B bytes takes T = s·B. If a sweep spreads the model over L rounds, it takes L·f + T, and each
round is in flight for f + T/L. Both delays let the workers drift apart. With w = `TRANSFER_TIME_COST_WEIGHT` as the
relative cost of time in flight, the best sweep length is L = √(w·T/f).

The tuner estimates f from the members' round-trip times, and from the round times before and after a change of size.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Sequence

from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.compression.sparse import estimate_payload_size
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.model_size_policy import MIN_SWEEP_LENGTH, PREFERRED_SWEEP_LENGTH_LARGE_MODEL, MemoryPolicy
from loscar_core.protocol.round_plan import MAX_COPY_FRACTION_PER_STEP, RoundPlan, resolve_num_coordinates
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.encodings import (
    Encoding,
    choose_encoding,
    choose_own_dtype,
    list_encodings,
)
from loscar_core.server.aggregation.round_timer import HYSTERESIS_FACTOR, RoundTimer, is_within
from loscar_core.server.aggregation.trials import ReplyTrials, TurnTrials
from loscar_core.server.aggregation.worker_speed import WorkerSpeedEstimator
from loscar_core.split_work.ranges import Range, total_length
from loscar_core.units import ceil_div

TRANSFER_TIME_COST_WEIGHT = 1.0
"""Cost of one second in flight, relative to one second of a sweep's duration.

Four rounds per sweep, the minimum, train best with f = 50 ms and T = 200 ms. Eight train best with T = 3.5 s.
"""

MAX_SWEEP_LENGTH = 1024
"""Maximum number of rounds in a sweep. The minimum depends on the model's size."""

MAX_SWEEP_STEPS = 20.0
"""Longest sweep, in steps of the fastest worker, that the tuner accepts in order to reduce the sync overhead."""

MAX_TABLE_SWEEP_STEPS = 10
"""With longer sweeps, a model that consists of embedding tables trains worse than on one machine."""

MIN_TABLE_FRACTION = 0.98
"""Fraction of the parameters of such a model that are in its tables. A small language model has up to 0.9."""

MIN_ROUND_INTERVAL_S = 0.05
"""Minimum time between the openings of two rounds. More frequent rounds only cost CPU time."""

SHORT_SWEEP_LENGTH, MAX_SHORT_SWEEP_S = 2, 0.5
"""A sweep of at most this duration has only so many rounds, because short steps feel the fixed cost of each round."""

MIN_SWEEP_STEPS = 1.5
"""Minimum duration of a sweep in steps of the fastest worker, because the parameters change only once per step."""

MIN_SWEEP_STEPS_SPLIT_WORK = 3.4
"""That duration if the workers split a script's work.

Such a run has a fixed number of steps, so all CPU time for averaging delays its end. Its steps are also shorter, and
its server usually shares a machine with a worker. If an update stands for more than two of the script's steps, the
duration shrinks in proportion, so that the run does not get fewer averages with every further worker.
"""

CPU_S_PER_SWEEP, CPU_S_PER_VALUE = 0.01, 50e-9
"""Approximate CPU time that a sweep takes on the server and on a worker together (benchmarks/server/cpu_cost.py)."""

MAX_CPU_FRACTION = 0.05
"""Fraction of a core that averaging may take from a split run in which a worker trains on its CPU."""

MAX_SWEEP_FRACTION_OF_RUN = 1 / 32
"""A young model changes quickly, so saving CPU time stretches a sweep to at most this fraction of the steps so far."""

MAX_DRAINING_SWEEP_S = 8.0
"""Longest sweep that an interrupted worker has time for."""

MIN_SWEEP_STEPS_LARGE_MODEL = 1 / MAX_COPY_FRACTION_PER_STEP + 0.618
"""Minimum duration of a sweep in steps, if workers copy only a fraction of the model between two steps.

The value is far from integers and simple fractions. Otherwise a worker that is half as fast would miss the same
coordinates in every sweep.
"""

PAUSE_HYSTERESIS_FACTOR_LARGE_MODEL = 1.05
"""Tolerance of the time between rounds of such a model. Rounds that outpace the workers' copies would be empty."""

MAX_LATENCY_FRACTION = 0.1
"""Fraction by which the round trips of smaller rounds may lengthen a sweep, if such rounds save memory."""

MAX_OVERHEAD_FRACTION = 0.1
"""Fraction of the median worker's training time that synchronization may take, unless sweeps would get too long."""

MAX_OVERHEAD_FRACTION_LARGE_MODEL = 0.15
"""That fraction for a large model, whose sweeps take many steps anyway, so that delaying them costs more."""

MIN_PIPELINED_TRANSFER_S = 0.01
"""Transfer time of a round per worker from which it is divided into four buckets, whose uploads and downloads overlap.

A shorter time is mostly the server's CPU time, which further messages would only increase.
"""

INITIAL_ROUND_BYTES = 1 << 20
"""Payload size of the first rounds, before the links are measured. Small models start with smaller rounds."""

MAX_PAYLOAD_GROWTH_FACTOR = 4
"""Maximum factor by which one decision enlarges rounds, because a round that is too large delays all members."""


def has_only_tables(tables: Sequence[Range], num_parameters: int) -> bool:
    """Return whether these embedding tables are the whole model, apart from biases and the like."""
    return total_length(tables) >= MIN_TABLE_FRACTION * num_parameters


class AutoTuner:
    """Chooses the density, the encoding and the pause of regular rounds, unless the configuration fixes them.

    Args:
        last_plan: Plan of the last regular round of a resumed run, from which tuning starts.

    Attributes:
        count: Number of coordinates in a round.
        encoding: Format of the contributions on the slowest link.
        replies: Chooses the dtype of the aggregates, if that can be wider.
        turns: Chooses how many turns the workers take. The other settings stay as they are while there are several.
        pause_s: Seconds from the opening of a round until the workers contribute.
        sweep_length: Number of rounds that cover the model once; 1 if the configuration fixes the density.
        min_sweep_s: Duration that a sweep may take at no cost; 0 if the pause has not been tuned.
        has_large_buckets: Whether rounds do without pipelining, to save messages.
    """

    def __init__(
        self, config: RunConfig, num_parameters: int, sizes: TransferSizes, last_plan: RoundPlan | None = None
    ) -> None:
        is_dense = config.selection is SelectionKind.ALL
        fixed_count = num_parameters if is_dense else resolve_num_coordinates(config, num_parameters, sizes)
        self._num_parameters = num_parameters
        self._memory_policy = MemoryPolicy.for_model(num_parameters, sizes)

        # Only the settings that the user has left open are tuned.
        self._tunes_density = fixed_count is None
        self._encodings = list_encodings(config, self._memory_policy)
        self._tunes_encoding = len(self._encodings) > 1
        self._fixed_top_k = config.requested_num_coordinates(num_parameters)
        self._tunes_pause = config.sync_interval_s is None and not config.has_fixed_sync_schedule
        self._tunes_buckets = not config.has_fixed_sync_schedule  # Such a run's result must not depend on timing.
        self._training_policy = TrainingPolicy.for_run(config)
        self._timer = RoundTimer(
            decides_early=self._training_policy.tunes_early, prefers_full_rounds=self._memory_policy.works_in_ranges
        )
        self._has_reported = False
        self._round_s = 0.0
        self.replies = ReplyTrials()
        self.turns = TurnTrials()

        # Choose the initial settings. A resumed run continues with those of its last round.
        self.pause_s = 0.0 if config.has_fixed_sync_schedule else config.sync_interval_s or MIN_ROUND_INTERVAL_S
        self.min_sweep_s = 0.0
        self.sweep_length = 1
        if last_plan is None:
            self.encoding = self._find_closest_encoding(num_parameters, payload_size(WireDtype.INT4, num_parameters))
            self.has_large_buckets = False
            num_rounds = payload_size(self.encoding.wire_dtype, num_parameters) / INITIAL_ROUND_BYTES
            length: float = max(self._memory_policy.min_sweep_length, _nearest_power_of_two(num_rounds))
        else:
            self.encoding = self._find_closest_encoding(last_plan.count, last_plan.contribution_bytes)
            self.has_large_buckets = last_plan.has_large_buckets
            length = num_parameters / last_plan.count
        if fixed_count is None:
            self._set_sweep_length(length)
        else:
            self.count = fixed_count

    @property
    def round_bytes(self) -> int:
        """Payload size of one contribution with the current settings."""
        return estimate_payload_size(self.encoding.wire_dtype, self.count, self.top_k)

    @property
    def top_k(self) -> int:
        """Most values in one contribution, or 0 if the messages are dense."""
        tuned = self.encoding.top_k(self.count)
        return tuned and min(self.count, self._fixed_top_k or tuned)

    @property
    def is_in_trial(self) -> bool:
        """Whether the rounds have wider or more frequent replies, for which the downloads may be too slow."""
        return self.replies.is_unconfirmed or self.turns.is_unconfirmed

    def choose_own_dtype(self, rate: float) -> WireDtype | None:
        """Return a wider dtype than `encoding` for a worker that uploads `rate` bytes per second, or None."""
        # Turns shorten a round, but not the time in which a fast worker encodes it, which lowers that worker's rate.
        round_s = self._round_s * math.sqrt(self.turns.count)
        return choose_own_dtype(self.count, rate, round_s) if self._may_widen else None

    def set_turn_takers(self, num_workers: int) -> None:
        """Record how many workers could take turns now, and end the turns unless they suit that number."""
        if self.turns.set_workers(num_workers):
            self._timer.discard()  # The short rounds of the turns would overrate the links.

    def use_smallest_encoding(self) -> None:
        """Begin with the smallest messages, because the link is known to be slow."""
        self.encoding = self._encodings[0]

    def _find_closest_encoding(self, count: int, size: int) -> Encoding:
        """Return the allowed encoding in which a contribution to `count` coordinates is closest to `size` bytes."""
        return min(reversed(self._encodings), key=lambda encoding: abs(encoding.num_bytes(count) - size))

    def _set_sweep_length(self, length: float) -> None:
        self.sweep_length = max(1, min(self._num_parameters, round(length)))
        self.count = ceil_div(self._num_parameters, self.sweep_length)

    def on_commit(self, plan: RoundPlan, duration_s: float, now: float, *, is_full: bool) -> None:
        """Record the duration of a committed round, if it used the current settings.

        Args:
            duration_s: Seconds from the opening of the round to its commit, including the pause.
            is_full: Whether all of its contributions had values.
        """
        self._timer.start(now)
        if plan.kind.is_regular and (plan.count, plan.contribution_bytes) == (self.count, self.round_bytes):
            # Top-k rounds begin with few values, and keeping those settings to wait for full rounds raises the loss.
            self._timer.record(max(0.0, duration_s - self.pause_s), now, is_full=is_full or plan.top_k > 0)
            if self._tunes_pause and duration_s < MIN_ROUND_INTERVAL_S / HYSTERESIS_FACTOR:
                # The links have become faster. Lengthen the pause now, because the next decision may be far away.
                self.pause_s += MIN_ROUND_INTERVAL_S - duration_s

    def is_due(self, now: float) -> bool:
        """Return whether enough rounds were measured to call `autotune`. The server checks for stragglers as often."""
        return self._timer.is_due(now)

    def autotune(self, speeds: Collection[WorkerSpeedEstimator], now: float, stride: float = 1.0) -> str | None:
        """Adapt the settings to the measured round times and to the `speeds` of the active members.

        Args:
            stride: Number of a script's steps for each step of the fastest worker.

        Returns:
            A log line after the first decision and whenever the round size changes; otherwise None.
        """
        step_s = min((speed.step_s for speed in speeds if speed.step_s is not None), default=None)
        self._timer.on_decision(now, step_s)
        measured_bytes = self.round_bytes
        measured_s, fixed_s = self._timer.update_estimate(measured_bytes)
        rtt_s = max((speed.rtt_s for speed in speeds), default=0.0)
        fixed_s = min(measured_s, max(fixed_s, rtt_s))
        if self.replies.judge(measured_s):  # The slow rounds say nothing about the other settings.
            self._timer.discard()
            return None
        self._round_s = measured_s
        if self.turns.count > 1:
            return self._review_turns(measured_s)
        if self._tunes_buckets:
            # The factor prevents oscillation: without pipelining, a transfer takes up to 1.6 times as long.
            limit_s = max(MIN_PIPELINED_TRANSFER_S * len(speeds), self.pause_s / 4)
            self.has_large_buckets = measured_s - fixed_s < (2 if self.has_large_buckets else 1) * limit_s
        if not (self._tunes_density or self._tunes_encoding or self._tunes_pause):
            return None
        per_byte_s = (measured_s - fixed_s) / measured_bytes
        if self._tunes_encoding and step_s is not None:
            self.encoding = choose_encoding(
                self._encodings,
                self.encoding,
                num_parameters=self._num_parameters,
                per_byte_s=per_byte_s,
                step_s=step_s,
                margin=math.sqrt(HYSTERESIS_FACTOR),
            )

        self._tune_size_and_pause(speeds, per_byte_s=per_byte_s, fixed_s=fixed_s, step_s=step_s or 0.0, stride=stride)

        upload_s = per_byte_s * self.encoding.num_bytes(self._num_parameters)
        suits_turns = self._may_widen and self.turns.suits(upload_s, step_s or 0.0)
        if suits_turns and self.turns.try_begin(upload_s + fixed_s * self.sweep_length):
            self._prepare_turns()
        elif self.round_bytes != measured_bytes:
            self._timer.on_size_changed(measured_bytes, measured_s)
            self._round_s *= min(1.0, self.round_bytes / measured_bytes)
            self.replies.on_size_changed()
        elif self._may_widen and not suits_turns and self.replies.try_begin(measured_s):
            self._timer.discard()
        elif self._has_reported:  # The pause changes too often to be logged.
            return None
        self._has_reported = True
        return self._describe(measured_s, fixed_s, step_s)

    def _prepare_turns(self) -> None:
        """Adapt the rounds to turns, which shorten their transfers, so that their fixed latency counts for more."""
        length = self.sweep_length / math.sqrt(self.turns.count)
        self._set_sweep_length(max(self._memory_policy.min_sweep_length, length))
        self.pause_s = 0.0
        self.replies.on_size_changed()
        self._timer.discard()

    def _review_turns(self, round_s: float) -> str | None:
        """Judge the turns by rounds that take `round_s`, and return a log line if their number changes."""
        if not self.turns.review(round_s * self.sweep_length):
            return None
        self._timer.discard()
        turns = f"{self.turns.count} turns" if self.turns.count > 1 else "no turns"
        return f"auto-tuning: {turns} (round time {_format_seconds(round_s)})"

    @property
    def _may_widen(self) -> bool:
        """Whether faster links and directions get a wider dtype. Only the noise of int2 is worth removing."""
        return self._tunes_encoding and not self.top_k and self.encoding.wire_dtype is WireDtype.INT2

    def _tune_size_and_pause(
        self,
        speeds: Collection[WorkerSpeedEstimator],
        *,
        per_byte_s: float,
        fixed_s: float,
        step_s: float,
        stride: float,
    ) -> None:
        """Adapt the density and the pause to a round's cost. `step_s` is the fastest worker's step time, or 0."""
        rtt_s = max((speed.rtt_s for speed in speeds), default=0.0)

        # Averaging after only a few steps costs more than it helps.
        min_interval_s = self._min_interval_s(speeds, step_s)
        is_prefetch_limited = self._memory_policy.works_in_ranges and self._tunes_density
        min_steps = MIN_SWEEP_STEPS_LARGE_MODEL if is_prefetch_limited else MIN_SWEEP_STEPS
        min_sweep_s = min_steps * step_s
        if self._training_policy.saves_cpu_time:
            split_steps = MIN_SWEEP_STEPS_SPLIT_WORK * min(1.0, 2 / stride)
            min_sweep_s = max(min_sweep_s, split_steps * step_s, self._find_affordable_sweep_s(speeds, step_s))

        usual_sweep_s = max(min_sweep_s, MIN_SWEEP_LENGTH * MIN_ROUND_INTERVAL_S)
        if self._suits_large_rounds(per_byte_s, fixed_s, usual_sweep_s):
            min_sweep_s = usual_sweep_s
            self._set_sweep_length(SHORT_SWEEP_LENGTH)
        elif self._tunes_density:
            self._tune_density(per_byte_s, max(fixed_s, min_interval_s), rtt_s, min_sweep_s)
        if self._tunes_pause:
            self.min_sweep_s = min_sweep_s
            interval_s = max(min_interval_s, min_sweep_s * self.count / self._num_parameters)
            margin = PAUSE_HYSTERESIS_FACTOR_LARGE_MODEL if is_prefetch_limited else math.sqrt(HYSTERESIS_FACTOR)
            self._tune_pause(interval_s, round_s=fixed_s + per_byte_s * self.round_bytes, margin=margin)

    def _find_affordable_sweep_s(self, speeds: Collection[WorkerSpeedEstimator], step_s: float) -> float:
        """Return the duration of a sweep that leaves the CPUs to the training, or 0 if all workers train on GPUs."""
        steps = max((speed.steps for speed in speeds if speed.trains_on_cpu), default=0)
        # Sweeps vary, so those of embedding tables stay well below the length at which further workers get no work.
        trains_tables = any(has_only_tables(speed.tables, self._num_parameters) for speed in speeds)
        max_steps = MAX_TABLE_SWEEP_STEPS / 2 if trains_tables else MAX_SWEEP_STEPS
        longest_s = min(MAX_SWEEP_FRACTION_OF_RUN * steps, max_steps) * step_s
        cpu_s = CPU_S_PER_SWEEP + CPU_S_PER_VALUE * self._num_parameters
        # Top-k needs several sweeps to send each weight once.
        return min(cpu_s / MAX_CPU_FRACTION, longest_s, MAX_DRAINING_SWEEP_S) / max(1, self.encoding.top_k_ratio)

    def _suits_large_rounds(self, per_byte_s: float, fixed_s: float, sweep_s: float) -> bool:
        """Return whether a sweep is so short that it should have fewer rounds, and the links are fast enough."""
        is_tunable = self._training_policy.saves_cpu_time and self._tunes_density and self._tunes_pause
        if not is_tunable or self._memory_policy.works_in_ranges:
            return False
        # As in any sweep, a coordinate should be in flight for at most a quarter of the time.
        margin = HYSTERESIS_FACTOR if self.sweep_length == SHORT_SWEEP_LENGTH else 1.0
        round_s = fixed_s + per_byte_s * self.encoding.num_bytes(self._num_parameters) / SHORT_SWEEP_LENGTH
        return MIN_SWEEP_LENGTH * round_s / margin <= sweep_s <= MAX_SHORT_SWEEP_S * margin

    def _min_interval_s(self, speeds: Collection[WorkerSpeedEstimator], step_s: float) -> float:
        """Return the shortest time between rounds that keeps the workers' sync overhead acceptable."""
        fraction = MAX_OVERHEAD_FRACTION_LARGE_MODEL if self._memory_policy.works_in_ranges else MAX_OVERHEAD_FRACTION
        for_overhead_s = statistics.median([speed.overhead_s for speed in speeds] or [0.0]) / fraction
        for_longest_sweep_s = MAX_SWEEP_STEPS * step_s * self.count / self._num_parameters
        return max(MIN_ROUND_INTERVAL_S, min(for_overhead_s, for_longest_sweep_s))

    def _tune_density(self, per_byte_s: float, fixed_s: float, rtt_s: float, min_sweep_s: float) -> None:
        """Move the number of rounds that cover the model once towards the value that minimizes the workers' drift.

        More rounds pay the fixed latency `fixed_s` more often, and fewer rounds keep each update in flight for
        longer.
        """
        model_s = per_byte_s * self.encoding.num_bytes(self._num_parameters)
        length = math.sqrt(TRANSFER_TIME_COST_WEIGHT * model_s / fixed_s)
        if self._tunes_pause:
            # Smaller rounds save memory. Use them if the sweep has time to spare, or if their round trips cost little.
            spare = (min_sweep_s - model_s) / max(rtt_s, MIN_ROUND_INTERVAL_S) / HYSTERESIS_FACTOR
            cheap = model_s / max(rtt_s / MAX_LATENCY_FRACTION, MIN_ROUND_INTERVAL_S / HYSTERESIS_FACTOR)
            if self._memory_policy.spills_to_disk:  # Memory is so scarce that it is worth a sweep of `MAX_SWEEP_STEPS`.
                longest_s = min_sweep_s * MAX_SWEEP_STEPS / MIN_SWEEP_STEPS_LARGE_MODEL
                cheap = max(cheap, (longest_s - model_s) / max(rtt_s, MIN_ROUND_INTERVAL_S))
            affordable = max(spare, min(cheap, PREFERRED_SWEEP_LENGTH_LARGE_MODEL))
            length = max(length, min(self._memory_policy.preferred_sweep_length, affordable))
        length = min(MAX_SWEEP_LENGTH, max(self._memory_policy.min_sweep_length, length))
        if not is_within(length / self.sweep_length, HYSTERESIS_FACTOR):
            self._set_sweep_length(max(_nearest_power_of_two(length), self.sweep_length / MAX_PAYLOAD_GROWTH_FACTOR))

    def _tune_pause(self, interval_s: float, round_s: float, margin: float) -> None:
        """Set the pause so that rounds that take `round_s` open every `interval_s`, within a factor of `margin`."""
        pause_s = max(0.0, interval_s - round_s)
        previous_interval_s = round_s + self.pause_s
        if pause_s == 0 or not previous_interval_s / margin < round_s + pause_s < previous_interval_s * margin:
            self.pause_s = pause_s

    def _describe(self, round_s: float, fixed_s: float, step_s: float | None) -> str:
        density = f"1/{self.sweep_length}" if self._tunes_density else f"{self.count / self._num_parameters:.3g}"
        top_k = f", top {self.top_k / self.count:.0%} of that" if self.top_k else ""
        replies = f" (replies {self.replies.dtype.value})" if self.replies.dtype else ""
        replies += f" in {self.turns.count} turns" if self.turns.count > 1 else ""
        pause = f", pause {_format_seconds(self.pause_s)}" if self.pause_s else ""
        round_text, fixed_text = _format_seconds(round_s), _format_seconds(fixed_s)
        fixed = "all of it fixed latency" if fixed_text == round_text else f"fixed latency {fixed_text}"
        step = "" if step_s is None else f", step time {_format_seconds(step_s)}"
        return (
            f"auto-tuning: density {density}{top_k}, wire dtype {self.encoding.wire_dtype.value}{replies}{pause} "
            f"(round time {round_text}, {fixed}{step})"
        )


def _format_seconds(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 0.9995 else f"{1000 * seconds:.3g} ms"


def _nearest_power_of_two(length: float) -> int:
    """Round a sweep length to a power of two, so that different sweeps stay aligned."""
    return 1 << max(0, round(math.log2(max(1.0, length))))
