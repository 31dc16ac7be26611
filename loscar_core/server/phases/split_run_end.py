"""Ends a run that splits a script's work, without letting another worker make it longer than the script alone.

Once the main worker's loop has ended, the run waits for the micro-batches that the others are still computing, and its
final rounds wait for their updates. Each worker gets a deadline for both. It follows from the time that this worker has
saved, so a machine that has done little of the work cannot cost much time either.
"""

from __future__ import annotations

import math

from loscar_core.data.micro_batch_schedule import SLOW_PASS_FACTOR, ScheduledWorker
from loscar_core.server.membership.member import Member
from loscar_core.server.phases.base import ServerState
from loscar_core.server.rounds.sync_aggregator import SyncAggregator

ALL_WORKERS_DONE, LOOP_HAS_ENDED = "all workers have finished training", "the script's loop has ended"
"""The stop reasons of a run that has ended with its script."""

GRACE_HEARTBEATS, GRACE_RUN_FRACTION = 1.25, 0.025
"""Every worker may show no progress for this many heartbeat intervals plus this fraction of the run's time."""

MAX_SPENT_SAVINGS = 0.5
"""Fraction of the time that a worker has saved for which the end of the run may wait beyond that."""


def find_deadlines(server: ServerState, aggregator: SyncAggregator) -> dict[bytes, float]:
    """Return the server time until which the end waits for each worker, by incarnation; none before the loop's end."""
    scheduler = server.micro_batches
    if not scheduler.loop_end:
        return {}
    members = {member.incarnation: member for member in server.members.workers()}
    # A worker without a report has not begun to train, unless it has returned to a restarted server.
    deadlines = {
        incarnation: member.stats.joined_s + server.limits.round_timeout_s * member.hello.has_model_state
        for incarnation, member in members.items()
    }
    for incarnation, worker in scheduler.workers.items():
        deadlines[incarnation] = _find_deadline(server, aggregator, worker, members.get(incarnation))
        if worker is scheduler.ended_worker:  # Only the general timeouts apply to the worker that ends the run.
            del deadlines[incarnation]
    return deadlines


def _find_deadline(
    server: ServerState, aggregator: SyncAggregator, worker: ScheduledWorker, member: Member | None
) -> float:
    scheduler, limits = server.micro_batches, server.limits
    is_done = member is not None and member.stats.report.done
    has_sent_all = not worker.has_trained or (
        member is not None and not is_done and aggregator.has_sent_all_steps(member)
    )
    if has_sent_all and not scheduler.has_work_left(worker):
        return -math.inf
    run_s = server.handler.elapsed_s(server.now) - (server.now - scheduler.loop_ended_s)
    grace_s = min(GRACE_HEARTBEATS * limits.heartbeat_s + GRACE_RUN_FRACTION * max(0.0, run_s), limits.round_timeout_s)
    budget_s = grace_s + MAX_SPENT_SAVINGS * scheduler.estimate_saved_s(worker)
    if member is None:
        return worker.reported_s + budget_s
    if is_done or member.is_sending_final_update:  # Only the network is in the way.
        return member.last_seen_s + budget_s
    due_s = worker.advanced_s + SLOW_PASS_FACTOR * scheduler.estimate_pass_s(worker) + grace_s
    if member.last_seen_s < due_s - grace_s / 2:  # Its loop has not been seen to stand still, so this may be an outage.
        due_s = member.last_seen_s + budget_s
    return min(due_s, scheduler.loop_ended_s + budget_s)


def are_last_batches_trained(server: ServerState, aggregator: SyncAggregator) -> bool:
    """Return whether the script's loop has ended, and no worker within its deadline has a micro-batch left."""
    scheduler = server.micro_batches
    awaited = (member for member in server.members.workers() if member.incarnation not in aggregator.abandoned)
    loops = (scheduler.workers.get(member.incarnation) for member in awaited)
    return scheduler.loop_end > 0 and not any(loop is None or scheduler.has_work_left(loop) for loop in loops)
