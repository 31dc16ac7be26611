"""Answers the reports of the workers' loops with their next micro-batches, and tells the users what they show."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import takewhile

from loscar_core.errors import ConfigError
from loscar_core.protocol.messages import LogMessage
from loscar_core.protocol.training_policy import MAX_SCALED_WORKERS
from loscar_core.server.membership.member import Member, OneTimeWarning
from loscar_core.server.phases.base import ServerPhase, ServerState
from loscar_core.split_work import link_verdict
from loscar_core.split_work.micro_batch_schedule import MicroBatchScheduler, ScheduledWorker
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchReport,
    Uncertainty,
)

MIN_UPDATES_PER_WORKER = 32
"""With fewer optimizer steps on each machine, a further one may not reach a loss sooner (benchmarks/RESULTS.md)."""


def on_micro_batch_report(server: ServerState, member: Member, report: MicroBatchReport) -> MicroBatchAssignment:
    """Record the state of a worker's loop, and return its assignment.

    Raises:
        ConfigError: If the loop differs from those of the other workers, or the run was rolled back.
    """
    scheduler = server.split_run.scheduler
    if report.generation < server.config.generation:
        raise ConfigError(
            f"the run was rolled back to step {scheduler.ledger.end // TICKS_PER_STEP}, and a running script cannot go "
            "back. Start the script again, from its first step or an earlier checkpoint, so that the undone steps are "
            "trained again"
        )
    if server.phase is ServerPhase.FINISHED:  # Whatever the loop has trained since then is not in the model.
        return MicroBatchAssignment(report.position, ledger=scheduler.ledger, loop_end=scheduler.loop_end)

    # Record the report.
    split_run, by_name = server.split_run, server.members.names.by_name
    split_run.check_position(member.incarnation, report, member.stats.report.steps)
    known = scheduler.workers.get(member.incarnation)
    num_trained = known.num_trained if known else 0
    is_main = member.name == server.config.main_worker
    scheduler.expected_steps = server.total_steps or 0
    scheduler.record(
        member.incarnation, member.name, report, server.now, is_main=is_main, own_steps=member.stats.report.steps
    )
    for name, count in scheduler.release_departed(server.now):
        server.log(f"reassigning the {count} micro-batches of worker {name} to the workers that have not passed them")

    # Check that this loop does the same training as the run.
    worker = scheduler.workers[member.incarnation]
    awaits_main_worker = not is_main and server.config.main_worker in by_name
    if (reference := split_run.choose_reference(worker, awaits_main_worker=awaits_main_worker)) is None:
        return MicroBatchAssignment(report.position)
    differences = split_run.compare(worker, reference, has_trained=member.stats.report.steps > 0)
    for text in differences.settings:
        server.warn_while(lambda: server.takes_part(member), text, member, by_name.get(reference.name))
    if differences.batches and member.should_warn_once(OneTimeWarning.BATCH_ORDER):
        server.warn(differences.batches[0], *server.members.workers())

    # Decide whether the worker still helps the run.
    if server.is_quarantined(member):
        scheduler.drop(worker.num_trained - num_trained)
    if not is_main:
        link_verdict.review(server, member, worker)
        if worker.num_trained and num_trained < MIN_UPDATES_PER_WORKER:  # Its first steps show its speed.
            _warn_if_surplus(server, member, worker)
    elif worker.has_trained and reference is not worker:
        split_run.replace_reference(worker, reference)

    assignment = scheduler.assign(member.incarnation, server.now)
    shares = scheduler.shares()
    if server.handler.aggregator is not None:
        server.handler.aggregator.on_work_assigned(member, assignment, shares.get(member.incarnation, 0.0))
        assignment = replace(assignment, rate_backoff=server.handler.aggregator.weighting.rate_backoff)
    return replace(assignment, has_other_values=differences.has_other_values, checkpoint_step=server.checkpoint_step)


def _count_useful_workers(scheduler: MicroBatchScheduler) -> int:
    """Return how many equal machines reach the script's loss sooner than fewer machines would."""
    # Machines that share a step's micro-batches omit no step, and even a short script gains from a second machine.
    stride = max(2.0, (scheduler.expected_steps or math.inf) / MIN_UPDATES_PER_WORKER)
    return int(min(stride, MAX_SCALED_WORKERS) * scheduler.cells_per_step)


def _is_surplus(scheduler: MicroBatchScheduler, worker: ScheduledWorker) -> bool:
    """Return whether a worker, the earlier ones and the main worker do the work of more machines than are useful."""
    workers = [*takewhile(lambda other: other is not worker, scheduler.workers.values()), worker]
    if scheduler.main is not None and all(other is not scheduler.main for other in workers):
        workers.append(scheduler.main)
    working = (other for other in workers if other.disconnected_s is None and not other.is_excluded)
    speeds = [1 / step_s for other in working if (step_s := other.compute_s_for(TICKS_PER_STEP))]
    return round(sum(speeds) / max(speeds, default=1.0)) > _count_useful_workers(scheduler)


def _warn_if_surplus(server: ServerState, member: Member, worker: ScheduledWorker) -> None:
    """Tell a new worker once if the script has enough machines without it. The status names only the latest."""
    scheduler = server.split_run.scheduler
    if not (_is_surplus(scheduler, worker) and member.should_warn_once(OneTimeWarning.SURPLUS)):
        return
    text = (
        f"worker {worker.name} will shorten the run, but probably raise its loss: this script can use about "
        f"{_count_useful_workers(scheduler)} machines like its fastest, because each should take at least "
        f"{MIN_UPDATES_PER_WORKER} of its steps and one in {MAX_SCALED_WORKERS:.0f}. To use more, choose a smaller "
        "micro-batch with more gradient accumulation (docs/speedup.md)"
    )
    server.warn_while(
        lambda: server.takes_part(member) and _is_surplus(scheduler, worker), text, member, topic=OneTimeWarning.SURPLUS
    )


def report_counts(server: ServerState, complete_workers: set[bytes]) -> None:
    """Log the account of the run's micro-batches, on the server and on all workers.

    Args:
        complete_workers: IDs of the workers whose last update is in the model, even if they have disconnected since.
    """
    for incarnation, worker in server.split_run.scheduler.workers.items():
        server.split_run.scheduler.close_account(worker, is_complete=incarnation in complete_workers)

    # Both conditions also cover a worker that only a previous server has seen.
    idle = {worker.name for worker in server.split_run.scheduler.workers.values() if not worker.has_trained}
    ledger = server.split_run.scheduler.ledger
    if server.ending.lost_progress.keys() - idle or ledger.num_departures < ledger.num_arrivals:
        server.split_run.scheduler.add_uncertainty(Uncertainty.LOST_WORKER)
    for member in server.members.workers():
        if member.name in server.ending.lost_progress:
            server.split_run.scheduler.drop(server.count_unsent_micro_batches(member))

    counts = server.split_run.scheduler.counts
    text = "micro-batches: " + ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.known.items())
    if not server.split_run.scheduler.loop_end:
        text += " up to the run's early end; the rest of the script's loop is skipped"
    if counts.note:
        text += f". {counts.note}"
    (server.warn if counts.is_incomplete else server.log)(text)
    for member in server.members.workers():
        server.send(member, LogMessage(text, is_informational=not counts.is_incomplete))
