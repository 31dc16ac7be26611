"""Tests of the assignment of micro-batches, with simulated workers whose heartbeats take a round trip."""

from __future__ import annotations

import math
import random
from collections import Counter
from dataclasses import replace
from fractions import Fraction
from functools import partial
from itertools import pairwise

import pytest

from loscar_core.errors import MalformedMessageError
from loscar_core.split_work.ledger import MAX_OLD_GAPS, MicroBatchCounts
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler
from loscar_core.split_work.micro_batches import (
    MAX_HELD_MICRO_BATCHES,
    TICKS_PER_STEP,
    WINDOW_S,
    MicroBatchAssignment,
    MicroBatchReport,
    PauseForecast,
    StepFingerprint,
    TickRange,
)
from loscar_core.split_work.ranges import (
    add_range,
    find_gaps,
    merge_ranges,
    split_ranges,
    subtract_ranges,
    total_length,
)
from tests.harness.protocol.scheduled_fleet import ScheduledFleet, SimulatedLoop

STEPS = 400
EVALUATION_STEPS = 50
SKIP_S = 0.002
GUESSED_PASS_S = 0.1
HEARTBEAT_S = 2.0


class SimulatedWorker(SimulatedLoop):
    """A loop of `STEPS` steps. `lengths` gives the numbers of micro-batches of the steps that have no `per_step`."""

    def __init__(
        self,
        compute_s: float = 0.1,
        *,
        per_step: int = 3,
        joins_s: float = 0.0,
        fails_s: float = math.inf,
        lengths: dict[int, int] | None = None,
        evaluation_s: float = 0.0,
        skip_s: float = SKIP_S,
        leaves_s: float = math.inf,
        breaks_s: float = math.inf,
    ) -> None:
        super().__init__()
        self.compute_s = compute_s
        self.per_step = per_step
        self.skip_s = skip_s
        self.joins_s = joins_s
        self.fails_s = fails_s
        self.leaves_s = leaves_s
        self.breaks_s = breaks_s
        self.is_broken = False
        self.trained: list[tuple[int, int]] = []
        self.wait_times: list[float] = []
        self.step_times = [0.0]
        self.num_timed = 0
        self._evaluation_s = evaluation_s
        self._pauses = PauseForecast()
        self._lengths = lengths or {}
        self._step = self._index = 0
        self._begun: list[tuple[int, int]] = []

    def report(self) -> MicroBatchReport:
        return replace(
            self.cursor.make_report(self.per_step),
            next_pause=self._pauses.next_after(self.cursor.position),
            compute_s=self.compute_s if self.num_timed else GUESSED_PASS_S,
            num_timed=self.num_timed,
            skip_s=self.skip_s,
            has_ended=self.finished_s is not None,
            is_failing=self.is_broken,
        )

    def advance(self, now: float) -> float:
        """Begin the next micro-batch, and return how long it takes."""
        self.num_timed = len(self.trained) + len(self._begun)
        self.is_broken = now >= self.breaks_s
        self.cursor.is_leaving = now >= self.leaves_s
        if self._index == self._lengths.get(self._step, self.per_step):
            self.cursor.on_update(applies=True)
            self.trained += [] if self.is_broken else self._begun
            self._begun = []
            self._step, self._index = self._step + 1, 0
            self.cursor.pass_empty_ticks(self._step * TICKS_PER_STEP)
            self.step_times.append(now)
            if self._evaluation_s and self._step % EVALUATION_STEPS == 0:
                self._pauses.record(self.cursor.position)
                return self._evaluation_s
        if self._step == STEPS:
            self.finished_s = now
            return math.inf
        is_own = self.cursor.is_own(self._step, self._index, self.per_step)
        self.began_s = math.inf if is_own is None else now
        if is_own is None:
            self.wait_times.append(now)
            return 0.05
        self.cursor.begin(self._step, self._index, self.per_step, is_own=is_own)
        self._begun += [(self._step, self._index)] * is_own
        self._index += 1
        return self.compute_s if is_own else self.skip_s


def simulate(
    *workers: SimulatedWorker, restart_s: float = math.inf, seed: int = 0, expected_steps: int = 0, rtt_s: float = 1.0
) -> MicroBatchScheduler:
    """Run the workers' loops to their end. The first one is the main worker."""
    fleet = ScheduledFleet(MicroBatchScheduler(HEARTBEAT_S), workers, rtt_s)
    fleet.scheduler.end.expected_steps = expected_steps
    events, generator = fleet.events, random.Random(seed)

    def advance(index: int) -> None:
        worker = workers[index]
        cursor = worker.cursor
        has_reached_pause = index > 0 or cursor.position >= cursor.assignment.frontier
        if cursor.is_leaving and cursor.has_trained_all and has_reached_pause:
            fleet.send_last_report(index)
            worker.fails_s = events.now
        if events.now >= worker.fails_s:
            # The server cannot tell a crash from a broken connection. The rounds have all of the loop's steps.
            fleet.disconnect(index, len(worker.step_times) - 1, may_return=not cursor.is_leaving)
            return
        fleet.report_early(index)
        if (duration_s := worker.advance(events.now)) < math.inf:
            events.call_later(duration_s, partial(advance, index))

    for index, worker in enumerate(workers):
        events.call_at(worker.joins_s + generator.random(), partial(advance, index))
    while events:
        events.advance()()
        assert events.now < 10_000, "the loops do not end"
        if events.now >= restart_s:
            fleet.scheduler, restart_s = MicroBatchScheduler(HEARTBEAT_S), math.inf
            for worker in workers:
                worker.cursor.on_disconnect()
    for record in fleet.scheduler.workers.values():
        if record.unreported:
            fleet.scheduler.close_account(record, is_complete=False)
    return fleet.scheduler


def count_trained(*workers: SimulatedWorker) -> Counter[tuple[int, int]]:
    return Counter(batch for worker in workers for batch in worker.trained)


@pytest.mark.parametrize("speeds", [(1, 1, 1), (1, 0.5, 0.25), (1, 0.05)])
def test_each_micro_batch_is_computed_once_in_about_the_ideal_time(speeds: tuple[float, ...]) -> None:
    workers = [SimulatedWorker(0.3 / speed) for speed in speeds]
    scheduler = simulate(*workers)
    assert count_trained(*workers) == Counter((step, index) for step in range(STEPS) for index in range(3))
    assert scheduler.counts == MicroBatchCounts(3 * STEPS, 0, 0)
    assert max(worker.finished_s or 0.0 for worker in workers) < 1.1 * 3 * STEPS * 0.3 / sum(speeds)
    _, midway = workers[0].assignments[len(workers[0].assignments) // 2]
    assert midway.largest_share == pytest.approx(1 / sum(speeds), abs=0.1)


def test_assignments_are_interleaved_although_a_round_trip_takes_ten_micro_batches() -> None:
    workers = [SimulatedWorker() for _ in range(3)]
    simulate(*workers)
    for worker in workers:
        gaps = Counter(later - earlier for earlier, later in pairwise(3 * step + i for step, i in worker.trained[100:]))
        assert gaps[2] + gaps[3] + gaps[4] > 0.9 * gaps.total()
        assert worker.cursor.stride == pytest.approx(3, abs=0.3)


def test_late_worker_starts_at_the_position_of_the_others() -> None:
    first, late = SimulatedWorker(), SimulatedWorker(joins_s=40.0)
    assert simulate(first, late).counts == MicroBatchCounts(3 * STEPS, 0, 0)
    assert min(late.trained) > (120, 0)
    assert len(late.trained) > 300


@pytest.mark.parametrize("sizes", [(4, 8), (8, 4), (3, 4), (6, 4), (1, 5)])
def test_loops_with_unequal_micro_batches_cover_every_step_once(sizes: tuple[int, int]) -> None:
    workers = [SimulatedWorker(0.4 / sizes[0], per_step=sizes[0]), SimulatedWorker(0.4 / sizes[1], per_step=sizes[1])]
    workers[1].joins_s = 10.0
    counts = simulate(*workers).counts
    parts = sorted(
        (step + Fraction(index, w.per_step), Fraction(1, w.per_step)) for w in workers for step, index in w.trained
    )
    assert [start for start, _ in parts[1:]] + [STEPS] == [start + length for start, length in parts]
    assert counts == MicroBatchCounts(len(parts), 0, 0)
    assert all(len(worker.trained) > 0.4 * STEPS * worker.per_step for worker in workers)


def test_short_and_long_steps_are_trained_and_counted_exactly() -> None:
    lengths = {step: 1 + step % 7 for step in range(0, STEPS, 5)}
    workers = [SimulatedWorker(lengths=lengths) for _ in range(3)]
    counts = simulate(*workers).counts
    expected = Counter((step, index) for step in range(STEPS) for index in range(lengths.get(step, 3)))
    assert count_trained(*workers) == expected
    assert counts == MicroBatchCounts(len(expected), 0, 0)


def make_crashing_fleet(seed: int) -> list[SimulatedWorker]:
    """Return two to four workers, of which the second crashes after about 10 s."""
    generator = random.Random(seed)
    workers = [SimulatedWorker(generator.choice([0.1, 0.2, 0.4])) for _ in range(generator.randint(2, 4))]
    workers[1].fails_s = generator.uniform(8, 12)
    return workers


@pytest.mark.parametrize("rtt_s", [0.02, 1.0])
@pytest.mark.parametrize("seed", range(6))
def test_crash_loses_only_the_batches_passed_before_its_news_and_these_are_counted(seed: int, rtt_s: float) -> None:
    workers = make_crashing_fleet(seed)
    counts = simulate(*workers, seed=seed, rtt_s=rtt_s).counts
    trained = count_trained(*workers)
    assert (counts.trained, counts.never_trained) == (len(trained), 3 * STEPS - len(trained))
    assert trained.total() == len(trained)
    # Its last step is lost, and what the others pass while the news travels to the server and on to them.
    assert counts.never_trained <= workers[1].per_step + 2 * rtt_s / workers[1].compute_s


@pytest.mark.parametrize("restart_s", [math.inf, 22.0], ids=["one server", "two servers"])
@pytest.mark.parametrize("seed", range(6))
def test_machine_that_joins_after_a_crash_trains_each_lost_batch_once(seed: int, restart_s: float) -> None:
    workers = make_crashing_fleet(seed)
    workers.append(SimulatedWorker(joins_s=workers[1].fails_s + 0.5 + seed))
    counts = simulate(*workers, seed=seed, rtt_s=0.3, expected_steps=STEPS, restart_s=restart_s).counts
    assert count_trained(*workers) == Counter((step, index) for step in range(STEPS) for index in range(3))
    # A second server does not know what the crashed worker has sent after its last report.
    assert counts.never_trained <= (0 if restart_s == math.inf else WINDOW_S / workers[1].compute_s)


@pytest.mark.parametrize(("joins_s", "expected_steps"), [(75.0, STEPS), (15.0, 0)], ids=["late", "unknown length"])
def test_lost_batches_stay_lost_if_their_learning_rate_may_be_too_high(joins_s: float, expected_steps: int) -> None:
    workers = SimulatedWorker(), SimulatedWorker(fails_s=10.0), SimulatedWorker(joins_s=joins_s)
    assert simulate(*workers, expected_steps=expected_steps).counts.never_trained > 0
    assert min(workers[2].trained) > (max(workers[1].trained)[0] + 10, 0)


def test_machine_that_skips_too_slowly_gives_the_lost_batches_up_and_does_not_delay_the_end() -> None:
    workers = SimulatedWorker(), SimulatedWorker(fails_s=20.0), SimulatedWorker(joins_s=25.0, skip_s=0.5)
    assert simulate(*workers, expected_steps=STEPS).counts.never_trained > 0
    assert any(assignment.held for _, assignment in workers[2].assignments)
    assert not workers[2].trained


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("leaving", [{0}, {1}, {1, 2}, {0, 2}], ids=str)
def test_leaving_workers_train_their_micro_batches_and_the_others_the_rest(leaving: set[int], seed: int) -> None:
    workers = [SimulatedWorker(0.1 * (1 + i), leaves_s=30.0 if i in leaving else math.inf) for i in range(3)]
    assert simulate(*workers, seed=seed).counts == MicroBatchCounts(3 * STEPS, 0, 0)
    assert count_trained(*workers) == Counter((step, index) for step in range(STEPS) for index in range(3))
    assert all(workers[index].fails_s < 38.0 for index in leaving)


@pytest.mark.parametrize("seed", range(3))
def test_workers_that_all_leave_have_trained_all_steps_up_to_the_main_workers_last(seed: int) -> None:
    workers = [SimulatedWorker(0.1 * (1 + index), leaves_s=30.0 + index) for index in range(3)]
    simulate(*workers, seed=seed)
    num_steps = len(workers[0].step_times) - 1
    assert count_trained(*workers) == Counter((step, index) for step in range(num_steps) for index in range(3))


@pytest.mark.parametrize("broken", [0, 1], ids=["main", "other"])
def test_healthy_worker_takes_over_from_a_failing_one(broken: int) -> None:
    workers = [SimulatedWorker(breaks_s=3.0 if index == broken else math.inf) for index in range(2)]
    assert simulate(*workers, rtt_s=0.02).counts.is_estimate
    assert len(count_trained(*workers)) >= 3 * STEPS - 6


def test_workers_that_are_all_failing_keep_their_work() -> None:
    assert simulate(SimulatedWorker(breaks_s=3.0), SimulatedWorker(breaks_s=3.0)).counts.trained == 3 * STEPS


@pytest.mark.parametrize("seed", range(12))
def test_account_survives_a_server_without_a_checkpoint(seed: int) -> None:
    workers = [SimulatedWorker() for _ in range(3)]
    counts = simulate(*workers, restart_s=20.0, seed=seed).counts
    trained = count_trained(*workers)
    assert counts.never_trained == 3 * STEPS - len(trained)
    assert counts.trained == len(trained)
    assert "repeated" not in counts.known
    assert counts.never_trained + trained.total() - len(trained) <= 2 * HEARTBEAT_S * 3 / 0.1


def assign(scheduler: MicroBatchScheduler, key: bytes, now: float) -> MicroBatchAssignment:
    scheduler.plan(now)
    return scheduler.make_assignment(scheduler.workers[key])


def request(scheduler: MicroBatchScheduler, key: bytes, now: float, **fields: object) -> list[float]:
    """Report a loop with four micro-batches per step, and return the bounds of its ranges, in micro-batches."""
    report = replace(MicroBatchReport(4, compute_s=1.0, num_timed=1, is_early=True), **fields)  # type: ignore[arg-type]
    scheduler.record(key, key.decode(), report, now)
    scheduler.release_departed(now)
    return [4 * tick / TICKS_PER_STEP for ticks in assign(scheduler, key, now).held for tick in ticks]


def test_disconnected_worker_keeps_its_assignments_for_one_window() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    assert request(scheduler, b"a", 0.0) == [0, 3]
    scheduler.on_leave(b"a", 0.0, may_return=True)
    assert request(scheduler, b"b", 0.5) == [3, 6]
    assert request(scheduler, b"a", 0.5) == [0, 3]
    scheduler.on_leave(b"a", 0.5, may_return=True)
    assert request(scheduler, b"b", 0.5 + WINDOW_S) == [0, 6]
    assert request(scheduler, b"a", 0.5 + WINDOW_S, held=((0, TICKS_PER_STEP // 2),))[0] == 6


def test_other_loops_wait_at_the_ticks_of_a_disconnected_worker_until_these_are_free() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    assert (request(scheduler, b"a", 0.0), request(scheduler, b"b", 0.0)) == ([0, 3], [3, 6])
    scheduler.on_leave(b"b", 0.0, may_return=True)
    assert assign(scheduler, b"a", 0.0).frontier == 3 * TICKS_PER_STEP // 4
    assert scheduler.plan_due_s == HEARTBEAT_S / 2
    assert request(scheduler, b"a", HEARTBEAT_S / 2) == [0, 6]


def test_loop_does_not_skip_the_ticks_taken_from_it_until_their_new_owner_has_confirmed_them() -> None:
    """An older assignment may still be queued on the new owner's link, and let it skip these ticks."""
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    assert request(scheduler, b"asleep", 0.0) == [0, 3]
    assert request(scheduler, b"awake", 5.0, position=TICKS_PER_STEP // 4) == [1, 4]
    assert assign(scheduler, b"asleep", 5.0).frontier == TICKS_PER_STEP // 4
    request(scheduler, b"awake", 5.0, position=TICKS_PER_STEP // 4, held=((TICKS_PER_STEP // 4, TICKS_PER_STEP),))
    assert assign(scheduler, b"asleep", 5.0).frontier >= TICKS_PER_STEP


def lose_micro_batches(start: int, stop: int) -> MicroBatchScheduler:
    """Return a run of 100 steps at its tenth step, whose micro-batches [start, stop) nobody has trained."""
    scheduler, size = MicroBatchScheduler(HEARTBEAT_S), TICKS_PER_STEP // 4
    scheduler.end.expected_steps = 100
    trained = tuple((index * size, (index + 1) * size) for index in range(40) if not start <= index < stop)
    request(scheduler, b"survivor", 0.0, position=40 * size, trained=trained)
    return scheduler


def test_lost_batch_is_retried_once_because_it_may_have_caused_the_crash() -> None:
    scheduler = lose_micro_batches(5, 7)
    assert request(scheduler, b"second", 0.0)[:2] == [5, 7]
    assert scheduler.ledger.watermark.tick == 10 * TICKS_PER_STEP
    scheduler.on_leave(b"second", 0.0, may_return=False)
    assert min(request(scheduler, b"third", 0.0), default=40) >= 40
    assert scheduler.ledger.watermark.tick == 10 * TICKS_PER_STEP


def test_quick_restart_retries_the_batch_that_its_crashed_process_still_holds() -> None:
    scheduler, quarter = MicroBatchScheduler(HEARTBEAT_S), TICKS_PER_STEP // 4
    scheduler.end.expected_steps = 100
    assert request(scheduler, b"crashed", 0.0) == [0, 3]
    request(scheduler, b"main", 0.0, position=8 * quarter, trained=((3 * quarter, 4 * quarter),))
    scheduler.on_leave(b"crashed", 0.1, may_return=True)
    request(scheduler, b"main", 0.1, position=8 * quarter)
    request(scheduler, b"restart", 0.2)
    assert request(scheduler, b"restart", 0.1 + WINDOW_S)[:3] == [0, 3, 4]


def test_loop_with_larger_micro_batches_retries_only_those_that_are_lost_entirely() -> None:
    assert request(lose_micro_batches(3, 9), b"large", 0.0, per_step=1)[:2] == [4, 8]


def test_pause_counts_what_a_crashed_worker_has_sent_and_has_failed_to_send() -> None:
    scheduler, size = MicroBatchScheduler(HEARTBEAT_S), TICKS_PER_STEP // 4
    request(scheduler, b"survivor", 0.0, position=5 * size)
    request(scheduler, b"victim", 0.0, position=size, trained=((0, size),), held=((size, 5 * size),))
    scheduler.on_leave(b"victim", 0.0, num_unsent=1, sent_steps=1, may_return=True)
    request(scheduler, b"survivor", 5.0, position=6 * size, trained=((5 * size, 6 * size),))
    scheduler.request_pause()
    assert scheduler.counts == MicroBatchCounts(trained=4, never_trained=2, is_estimate=True)


def test_joining_worker_of_unknown_speed_gets_little_although_another_looks_far_ahead() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    request(scheduler, b"new", 0.0, num_timed=0, compute_s=0.1)
    request(scheduler, b"old", 0.0, compute_s=0.5, num_prefetched=100)
    assert 4 * total_length(scheduler.workers[b"new"].held) / TICKS_PER_STEP == 2


def test_queue_is_bounded_for_a_worker_that_reports_no_duration() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    for _ in range(3):
        assert request(scheduler, b"a", 0.0, compute_s=0.0, num_timed=1000) == [0, MAX_HELD_MICRO_BATCHES]


@pytest.mark.parametrize("order", [(1, 8), (8, 1)])
def test_count_of_missing_micro_batches_is_their_share_of_the_steps_whoever_reports_last(
    order: tuple[int, int],
) -> None:
    """Two workers train ten steps each, with one and with eight micro-batches per step. Two steps are missing."""
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    for per_step in order:
        first_step, size = 2 if per_step == 1 else 12, TICKS_PER_STEP // per_step
        starts = range(first_step * TICKS_PER_STEP, (first_step + 10) * TICKS_PER_STEP, size)
        trained = tuple((start, start + size) for start in starts)
        request(scheduler, b"%d" % per_step, 0.0, per_step=per_step, position=22 * TICKS_PER_STEP, trained=trained)
    assert scheduler.counts == MicroBatchCounts(trained=90, never_trained=9)


def test_ledger_stays_short_and_keeps_counting_old_gaps() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    for step in range(1000):
        trained = ((step * TICKS_PER_STEP, step * TICKS_PER_STEP + TICKS_PER_STEP // 4),)
        request(scheduler, b"a", 0.0, position=trained[0][1], trained=trained, num_omitted=step)
    assert len(scheduler.ledger.done) <= MAX_OLD_GAPS + 2
    assert scheduler.counts == MicroBatchCounts(1000, 0, 3 * 999)


def test_invalid_reports_are_rejected() -> None:
    with pytest.raises(MalformedMessageError, match="counts"):
        MicroBatchReport(0)
    with pytest.raises(MalformedMessageError, match="durations"):
        MicroBatchReport(1, skip_s=float("nan"))


def test_loop_that_waits_at_a_released_micro_batch_gets_it_although_its_queue_is_full() -> None:
    scheduler = MicroBatchScheduler(heartbeat_s=2.0)
    later = ((10 * TICKS_PER_STEP, 20 * TICKS_PER_STEP),)
    scheduler.record(
        b"a",
        "a",
        MicroBatchReport(per_step=1, held=later, frontier=TICKS_PER_STEP, compute_s=1.0, num_timed=1, is_early=True),
        now=0.0,
    )
    assert assign(scheduler, b"a", now=2 * HEARTBEAT_S).held == ((0, TICKS_PER_STEP), *later)


def test_run_waits_for_the_first_micro_batches_of_a_slow_worker() -> None:
    scheduler = MicroBatchScheduler(heartbeat_s=2.0)
    scheduler.record(b"slow", "slow", MicroBatchReport(per_step=1, compute_s=9.0, num_timed=1, is_early=True), now=0.0)
    assert assign(scheduler, b"slow", now=0.0).held[0][0] == 0
    ended = MicroBatchReport(per_step=1, position=2 * TICKS_PER_STEP, trained=((TICKS_PER_STEP, 2 * TICKS_PER_STEP),))
    scheduler.record(b"fast", "fast", replace(ended, has_ended=True), now=1.0)
    scheduler.plan(now=1.0)
    assert scheduler.has_work_left(scheduler.workers[b"slow"])


def test_slow_worker_gets_no_micro_batch_that_it_would_finish_after_the_others() -> None:
    fast, slow = SimulatedWorker(), SimulatedWorker(25.0)
    assert simulate(fast, slow, expected_steps=STEPS).counts.never_trained == 0
    assert slow.trained
    assert (slow.finished_s or math.inf) < (fast.finished_s or 0.0) + HEARTBEAT_S


def test_worker_that_falls_behind_in_its_evaluations_loses_its_work_to_the_main_worker() -> None:
    main, slow = SimulatedWorker(evaluation_s=2.0), SimulatedWorker(1.0, evaluation_s=60.0)
    assert simulate(main, slow).counts.never_trained == 0
    assert max(slow.trained) < (2 * EVALUATION_STEPS, 0)


def test_others_train_while_the_main_worker_evaluates_but_not_far_beyond_its_next_evaluation() -> None:
    main, other = SimulatedWorker(1.0, evaluation_s=400.0), SimulatedWorker(1.0)
    assert simulate(main, other).counts.never_trained == 0
    assert len(other.trained) > 0.8 * 3 * STEPS
    for step in range(EVALUATION_STEPS, STEPS, EVALUATION_STEPS):
        assert other.step_times[step + 10] > main.step_times[step], "the evaluation would see much later steps"


def test_silent_worker_loses_the_micro_batches_that_another_loop_has_not_passed() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    assert request(scheduler, b"asleep", 0.0) == [0, 3]
    assert request(scheduler, b"awake", 5.0, position=TICKS_PER_STEP // 4) == [1, 4]


def test_forecast_of_a_resumed_trainer_follows_its_evaluations_and_not_a_busy_machine() -> None:
    forecast = PauseForecast()
    forecast.start_at(1000)
    forecast.record(1050, is_announced=True)
    forecast.record(1070)
    assert forecast.next_after(1080) == 1100


def test_each_group_of_steps_goes_to_one_worker() -> None:
    class GeneratingWorker(SimulatedWorker):
        def report(self) -> MicroBatchReport:
            return replace(super().report(), takes_whole_steps=True, steps_per_group=4)

    workers = GeneratingWorker(0.1), GeneratingWorker(0.17)
    simulate(*workers)
    for worker in workers:
        assert set(Counter(step // 4 for step, _ in worker.trained).values()) == {4 * worker.per_step}
    assert sum(len(worker.trained) for worker in workers) == 3 * STEPS


@pytest.mark.parametrize("delay_s", [0, 10])
def test_restarted_server_assigns_the_ticks_whose_assignment_never_arrived(delay_s: int) -> None:
    """The old server gave step 10 to `behind` in reply to `ahead`, which has therefore skipped it."""

    def report(step: int) -> MicroBatchReport:
        tick = step * TICKS_PER_STEP
        return MicroBatchReport(per_step=1, position=tick, frontier=tick, compute_s=1.0, num_timed=1, is_early=True)

    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    scheduler.record(b"a", "ahead", report(11), 0.0, own_steps=5)
    assign(scheduler, b"a", 0.0)
    for now in range(delay_s, delay_s + 6):
        scheduler.record(b"b", "behind", report(10), now, own_steps=5)
        assignment = assign(scheduler, b"b", now)
        if assignment.frontier > 10 * TICKS_PER_STEP:  # Its loop goes on.
            break
    assert assignment.held[0][0] == 10 * TICKS_PER_STEP


def test_gaps_between_overlapping_ranges_equal_their_subtraction() -> None:
    generator = random.Random(0)
    for _ in range(2000):
        whole, *ranges = (tuple(sorted(generator.sample(range(20), 2))) for _ in range(generator.randint(1, 6)))
        assert find_gaps(ranges, *whole) == subtract_ranges([whole], ranges)


def test_micro_batches_taken_from_a_worker_before_its_first_update_are_assigned_again() -> None:
    scheduler = MicroBatchScheduler(heartbeat_s=2.0)

    def request(name: str, step: int, now: float, trained: tuple[TickRange, ...] = ()) -> tuple[TickRange, ...]:
        report = MicroBatchReport(
            1, position=step * TICKS_PER_STEP, compute_s=1.0, num_timed=1, is_early=True, trained=trained
        )
        scheduler.record(name.encode(), name, report, now, is_main=name == "main")
        return assign(scheduler, name.encode(), now).held

    first_steps = request("slow", 0, now=0.0)
    trained = request("main", 0, now=0.0)
    request("main", trained[-1][1] // TICKS_PER_STEP, now=3.0, trained=trained)
    request("main", trained[-1][1] // TICKS_PER_STEP, now=5.0)
    taken_over = request("new", 0, now=5.0)

    assert not scheduler.workers[b"slow"].held  # It has been silent for too long.
    assert taken_over[0] == first_steps[0]


@pytest.mark.parametrize("size", [16, 64])
def test_workers_report_once_per_window_and_their_assignments_do_not_grow_with_the_fleet(size: int) -> None:
    workers = [SimulatedWorker(per_step=size // 2, skip_s=0.0) for _ in range(size)]
    assert simulate(*workers, rtt_s=0.2).counts == MicroBatchCounts(STEPS * size // 2)
    for worker in workers:
        assert sum(8 <= time_s < 18 for time_s in worker.report_times) == 10 / WINDOW_S
        assert not [time_s for time_s in worker.wait_times if time_s > 8]
        assert (
            max(len(assignment.held) for time_s, assignment in worker.assignments if time_s < 18)
            <= 4 * WINDOW_S / worker.compute_s
        )


def test_loop_that_waits_for_the_main_workers_evaluation_does_not_poll() -> None:
    main, other = SimulatedWorker(evaluation_s=200.0), SimulatedWorker()
    simulate(main, other, rtt_s=0.01)
    assert any(100 < time_s < 200 for time_s in other.wait_times)
    assert sum(100 <= time_s < 200 for time_s in other.report_times) == 100 / WINDOW_S


@pytest.mark.parametrize("change", ["throttled", "stalled", "dead"])
@pytest.mark.parametrize("seed", range(4))
def test_work_moves_away_from_a_delayed_worker_within_two_windows(change: str, seed: int) -> None:
    changed_s = 60.0

    class DelayedWorker(SimulatedWorker):
        def advance(self, now: float) -> float:
            if change == "throttled" and now > changed_s:
                self.compute_s = 1.0
            is_stalled = change == "stalled" and changed_s < now < changed_s + 10
            return 10.0 if is_stalled else super().advance(now)

    main = SimulatedWorker(per_step=4)
    delayed = DelayedWorker(per_step=4, fails_s=changed_s if change == "dead" else math.inf)
    counts = simulate(main, delayed, rtt_s=0.2, seed=seed).counts

    # The main worker gets all micro-batches that are planned from then on, and it waits only for a return.
    first = next(assignment for time_s, assignment in main.assignments if time_s > changed_s + 2 * WINDOW_S)
    second = next(assignment for _, assignment in main.assignments if assignment.frontier > first.frontier)
    assert not subtract_ranges([(first.frontier, second.frontier)], second.held)
    assert max(main.wait_times) < changed_s + (1.5 * WINDOW_S if change == "dead" else 0)
    assert counts.repeated == 0
    assert counts.never_trained <= (2 * WINDOW_S / main.compute_s if change == "dead" else 0)


def test_slow_main_worker_of_unknown_speed_hardly_delays_a_fast_worker() -> None:
    main, fast = SimulatedWorker(1.0, per_step=1), SimulatedWorker(0.1, per_step=1)
    simulate(main, fast, rtt_s=0.2, expected_steps=STEPS)
    assert max(main.step_times + fast.step_times) < STEPS / 11 + 4


def test_first_steps_stay_comparable_in_a_long_run() -> None:
    scheduler = MicroBatchScheduler(HEARTBEAT_S)
    for first in range(0, 5000, 100):
        request(
            scheduler, b"a", 0.0, steps=tuple(StepFingerprint(step, b"", 4, 32) for step in range(first, first + 100))
        )
    steps = scheduler.workers[b"a"].steps
    assert {0, 6, 4999} <= steps.keys()
    assert len(steps) < 1100


def test_adding_and_splitting_ranges_equal_the_general_operations() -> None:
    generator = random.Random(0)
    for _ in range(500):
        merged: list[TickRange] = []
        for _ in range(5):
            start, stop = sorted(generator.sample(range(20), 2))
            assert split_ranges(merged, start) == (
                subtract_ranges(merged, [(start, 20)]),
                subtract_ranges(merged, [(0, start)]),
            )
            expected = merge_ranges([*merged, (start, stop)])
            add_range(merged, start, stop)
            assert merged == expected


@pytest.mark.parametrize(("never_trained", "is_incomplete"), [(12, False), (13, True)])
def test_run_is_incomplete_only_above_two_percent_of_all_batches(never_trained: int, is_incomplete: bool) -> None:
    assert MicroBatchCounts(600 - never_trained, never_trained=never_trained).is_incomplete == is_incomplete


@pytest.mark.parametrize("has_work", [True, False])
def test_run_ends_without_a_main_worker_that_catches_up_unless_it_has_work(has_work: bool) -> None:
    """The main worker's script must pass its micro-batches anyway, so giving them up would save the user no time."""
    scheduler, end = MicroBatchScheduler(heartbeat_s=2.0), 100 * TICKS_PER_STEP
    scheduler.end.expected_steps = 100
    held = ((80 * TICKS_PER_STEP, 81 * TICKS_PER_STEP),) * has_work
    scheduler.record(b"main", "main", MicroBatchReport(per_step=1, held=held), now=0.0, is_main=True)
    scheduler.record(b"other", "other", MicroBatchReport(per_step=1, position=end, has_ended=True), now=0.0)
    scheduler.plan(now=0.0)
    assert scheduler.end.tick == (0 if has_work else end)
