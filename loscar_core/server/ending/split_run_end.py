"""Ends a run that splits a script's work, without letting another worker make it longer than the script alone.

Once the main worker's loop has ended, the run waits for the micro-batches that the others are still computing, and its
final rounds wait for their updates. Each worker gets a deadline for both. It follows from the time that this worker has
saved, so a machine that has done little of the work cannot cost much time either.
"""

from __future__ import annotations

import math

from loscar_core.server.equal_loss import CALIBRATION
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerState
from loscar_core.split_work.loop_end import MAX_SPENT_SAVINGS
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.window_planner import SLOW_PASS_FACTOR

GRACE_HEARTBEATS, GRACE_RUN_FRACTION = 1.25, 0.025
"""Every worker may show no progress for this many heartbeat intervals plus this fraction of the run's time."""

MINOR_SHARE, MINOR_GRACE_FRACTION = 0.1, 0.25
"""A worker with less than this share of the work delays the end by only this fraction of that time."""

MIN_DELIVERY_S = 1.5
"""Seconds that every worker gets to receive the final model, even if it has saved no time."""


class EndDeadlines:
    """The time that the end of a run may spend on each worker other than the one whose loop has ended it."""

    def __init__(self, server: ServerState, aggregator: SyncAggregator) -> None:
        self._server = server
        self._aggregator = aggregator
        self._delay_s = 0.0  # How long committed rounds have waited for other workers since the script's loop ended.

    def find_deadlines(self) -> dict[bytes, float]:
        """Return until when the end waits for each worker, by incarnation. This is empty before the loop's end."""
        scheduler = self._server.split_run.scheduler
        if not scheduler.end.tick:
            return {}
        members = self._server.members.names.by_incarnation
        # A worker without a report has not begun to train, unless it has returned to a restarted server.
        deadlines = {
            incarnation: member.stats.joined_s + self._server.limits.round_timeout_s * member.hello.has_model_state
            for incarnation, member in members.items()
        }
        for incarnation, worker in scheduler.workers.items():
            deadlines[incarnation] = self._find_deadline(worker, members.get(incarnation))
            if worker is scheduler.end.worker:  # Only the general timeouts apply to the worker that ends the run.
                del deadlines[incarnation]
        return deadlines

    def _find_deadline(self, worker: ScheduledWorker, member: Member | None) -> float:
        scheduler = self._server.split_run.scheduler
        is_done = member is not None and member.stats.report.done
        has_sent_all = not worker.has_trained or (
            member is not None and not is_done and self._aggregator.has_sent_all_steps(member)
        )
        if has_sent_all and not scheduler.has_work_left(worker):
            return -math.inf

        # The end may spend a part of the time that this worker has saved.
        grace_s = self._grace_s()
        saved_s = scheduler.end.estimate_saved_s(worker)
        assert scheduler.end.worker is not None
        is_minor = saved_s < MINOR_SHARE * scheduler.end.worker.compute_s_for(scheduler.end.tick)
        budget_s = (MINOR_GRACE_FRACTION if is_minor else 1.0) * grace_s + MAX_SPENT_SAVINGS * saved_s
        silent_s = max(grace_s, budget_s)  # A heartbeat interval may be longer than the budget.
        if member is None:
            return worker.reported_s + budget_s

        # The worker only has to send its update. Heartbeats prove little, since they also pass a very slow link.
        if is_done or member.is_sending_final_update:
            left_s = budget_s - self._delay_s
            return min(member.last_seen_s + silent_s, self._waiting_since() + left_s) if left_s > 0 else -math.inf

        # The worker is still computing. Without a recent heartbeat, a loop that seems stuck may only be cut off.
        due_s = worker.advanced_s + SLOW_PASS_FACTOR * scheduler.estimate_pass_s(worker) + grace_s
        if member.last_seen_s < due_s - grace_s / 2:
            due_s = member.last_seen_s + silent_s

        # After an outage, a loop that has paused may hold much of the run's training, which is worth waiting for.
        unsent_s = self._server.count_unsent_micro_batches(member) * scheduler.end.worker.report.compute_s
        due_s = max(due_s, scheduler.end.known_s + MAX_SPENT_SAVINGS * unsent_s)
        return min(due_s, scheduler.end.known_s + budget_s)

    def _grace_s(self) -> float:
        limits = self._server.limits
        run_s = self._server.handler.elapsed_s(self._server.now) - (
            self._server.now - self._server.split_run.scheduler.end.known_s
        )
        return min(GRACE_HEARTBEATS * limits.heartbeat_s + GRACE_RUN_FRACTION * max(0.0, run_s), limits.round_timeout_s)

    def _waiting_since(self) -> float:
        """Return since when the open round has had the update of the worker that has ended the run, or infinity."""
        scheduler, open_round = self._server.split_run.scheduler, self._aggregator.open_round
        member = self._server.members.names.by_name.get(scheduler.end.worker.name) if scheduler.end.worker else None
        if member is None or open_round is None or member.slot not in open_round.fully_contributed_slots():
            return math.inf
        return max(member.stats.last_contribution_s, scheduler.end.known_s)

    def record_round_delay(self) -> None:
        """Add the time for which the other workers have delayed the round that is about to be committed."""
        self._delay_s += max(0.0, self._server.now - self._waiting_since())

    def delivery_timeout_s(self, member: Member, worth: float = 1.0) -> float:
        """Return the seconds after the run's end for which an exiting server still sends a worker the model.

        Args:
            worth: The fraction of the worker's batches that counts as saved time.
        """
        scheduler = self._server.split_run.scheduler
        worker = scheduler.workers.get(member.incarnation)
        is_main = member.name == self._server.config.main_worker or worker is scheduler.end.worker
        if not scheduler.end.tick or is_main:
            return math.inf
        is_silent = self._server.now > member.last_seen_s + GRACE_HEARTBEATS * self._server.limits.heartbeat_s
        if worker is None or (is_silent and member.incarnation in self._aggregator.abandoned):
            return MIN_DELIVERY_S
        saved_s = worth * scheduler.end.estimate_saved_s(worker)
        return MIN_DELIVERY_S + max(0.0, MAX_SPENT_SAVINGS * saved_s - self._delay_s)

    def download_budget_s(self, member: Member) -> float:
        """Return the seconds that a worker with top-k messages may spend on the final model, or 0 after a stop."""
        # Its batches lower the loss less than others do, so a longer download could take all that the run has gained.
        has_ended = self._server.split_run.scheduler.end.tick > 0
        return self.delivery_timeout_s(member, CALIBRATION.top_k_worth) if has_ended else 0.0

    def are_last_batches_trained(self) -> bool:
        """Return whether the script's loop has ended, and no worker within its deadline has a micro-batch left."""
        scheduler = self._server.split_run.scheduler
        awaited = self._server.members.names.by_incarnation.keys() - self._aggregator.abandoned
        loops = (scheduler.workers.get(incarnation) for incarnation in awaited)
        return scheduler.end.tick > 0 and not any(loop is None or scheduler.has_work_left(loop) for loop in loops)
