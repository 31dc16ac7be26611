"""Passes the reports of the workers' loops to the scheduler, sends its plans, and tells the users what they show."""

from __future__ import annotations

from dataclasses import replace

from loscar_core.errors import ConfigError
from loscar_core.protocol.messages import LogMessage
from loscar_core.server.coordination import link_verdict
from loscar_core.server.coordination.surplus_workers import averages_tables_rarely, find_surplus_reason
from loscar_core.server.coordination.turns import assign_turns
from loscar_core.server.membership.member import Member, OneTimeWarning
from loscar_core.server.membership.participation import Participation
from loscar_core.server.rounds.straggler_aggregator import StragglerAggregator
from loscar_core.server.state import ServerPhase, ServerState
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchReceipt,
    MicroBatchReport,
)
from loscar_core.split_work.scheduled_worker import ScheduledWorker


def on_micro_batch_report(server: ServerState, member: Member, report: MicroBatchReport) -> MicroBatchReceipt:
    """Record the state of a worker's loop, and plan the next window if that is due.

    Raises:
        ConfigError: If the loop differs from those of the other workers.
    """
    scheduler = server.split_run.scheduler
    if server.phase is ServerPhase.FINISHED:  # Whatever the loop has trained since then is not in the model.
        server.send(
            member, MicroBatchAssignment(report.position, trained_end=scheduler.ledger.end, loop_end=scheduler.end.tick)
        )
        return MicroBatchReceipt()

    # Record the report.
    server.split_run.check_position(member.incarnation, report, member.stats.report.steps)
    known = scheduler.workers.get(member.incarnation)
    if known is None and server.replica is not None:
        # A worker that returns late to a restarted server knows of steps that the model lacks. They are not done.
        lost_ticks = max(0, member.hello.steps - server.replica.steps) * TICKS_PER_STEP
        report = replace(report, watermark=replace(report.watermark, tick=max(0, report.watermark.tick - lost_ticks)))
    num_trained = known.num_trained if known else report.num_omitted
    was_failing = known is not None and known.report.is_failing
    is_main = member.name == server.config.main_worker
    scheduler.end.expected_steps = server.total_steps or 0
    worker = scheduler.record(
        member.incarnation, member.name, report, server.now, is_main=is_main, own_steps=member.stats.report.steps
    )
    worker.rtt_s = member.stats.speed.usual_rtt_s

    # Check that this loop does the same training as the run, and so do the loops that have waited for it.
    _compare_with_run(server, member, worker)
    if is_main and known is None:
        _compare_waiting_loops(server)

    # Decide whether the worker still helps the run.
    if server.is_quarantined(member):
        scheduler.ledger.drop(worker.num_trained - num_trained)
    if report.is_failing and not was_failing and len(server.members) > 1:
        _explain_failure(server, member, worker)
    if not is_main:
        # A worker that has missed a round or is catching up would train an outdated model.
        straggler = member.straggler_aggregator
        is_in_rounds = not straggler.is_catching_up if isinstance(straggler, StragglerAggregator) else member.is_ready
        is_too_slow = link_verdict.participation_of(server, member) is Participation.NONE
        worker.had_rare_averages = worker.had_rare_averages or averages_tables_rarely(server, worker)
        surplus_reason = find_surplus_reason(server, worker)
        worker.is_excluded = is_too_slow or not is_in_rounds or surplus_reason is not None
        if surplus_reason and member.should_warn_once(OneTimeWarning.SURPLUS):
            _explain_surplus(server, member, worker, surplus_reason)

    plan_if_due(server)
    return MicroBatchReceipt(worker.num_trained, tuple(sorted(worker.data.different_tensors)), server.checkpoint_step)


def plan_if_due(server: ServerState) -> None:
    """Plan the next window once its time has come, and send each worker its own micro-batches."""
    scheduler, aggregator = server.split_run.scheduler, server.handler.aggregator
    if server.now < server.plan_due_s:
        return
    for name, count in scheduler.release_departed(server.now):
        server.log(f"reassigning the {count} micro-batches of worker {name} to the workers that have not passed them")
    scheduler.plan(server.now)

    # Turns have no outer step, whose cosines would show whether a higher rate is safe.
    turns = assign_turns(server)
    rate_backoff = 1.0 if aggregator is None or turns else aggregator.weighting.rate_backoff
    for worker, share in scheduler.shares.items():
        if worker.is_on_hold:
            continue
        assignment = scheduler.make_assignment(worker, rate_backoff)
        if turn := turns.get(worker.name):
            assignment = replace(assignment, turn=turn.number, num_turns=turn.num_turns)
        server.send(server.members.names.by_name[worker.name], assignment)
        if aggregator is not None:
            # A worker takes only the steps in which it computes at least one micro-batch.
            aggregator.weighting.on_step_size(worker.name, max(share, 1 / scheduler.shape.cells_per_step))


def _compare_with_run(server: ServerState, member: Member, worker: ScheduledWorker) -> None:
    """Refuse a loop that differs from the run's, or give it no work."""
    split_run, by_name = server.split_run, server.members.names.by_name
    main = by_name.get(server.config.main_worker)
    reference = split_run.choose_reference(worker, awaits_main_worker=main not in (None, member))
    worker.is_on_hold = reference is None
    if reference is None:
        return

    was_idle = bool(worker.difference)
    warning = split_run.compare(worker, reference, has_trained=member.stats.report.steps > 0)
    if worker.difference and not was_idle:
        text = f"worker {worker.name} gets no work, so the run takes longer: {worker.difference}"
        server.warn_while(lambda: server.takes_part(member) and bool(worker.difference), text, member, main)
    if warning and member.should_warn_once(OneTimeWarning.INCOMPARABLE_DATA):
        server.warn(warning, *server.members.workers())
    if member is main and worker.has_trained and reference is not worker:
        split_run.replace_reference(worker, reference)


def _compare_waiting_loops(server: ServerState) -> None:
    for member in list(server.members.workers()):
        worker = server.split_run.scheduler.workers.get(member.incarnation)
        if worker is not None and worker.is_on_hold:
            try:
                _compare_with_run(server, member, worker)
            except ConfigError as error:
                server.reject_peer(member.peer, error)


def _explain_failure(server: ServerState, member: Member, worker: ScheduledWorker) -> None:
    server.warn_while(
        lambda: server.takes_part(member) and worker.report.is_failing,
        f"worker {worker.name} gets no work that another can take, because its losses are not finite or its script "
        "leaves out every batch. Check the data and the hardware of that machine",
        member,
        server.members.names.by_name.get(server.config.main_worker)
        if worker is not server.split_run.scheduler.main
        else None,
    )


def _explain_surplus(server: ServerState, member: Member, worker: ScheduledWorker, reason: str) -> None:
    """Tell a worker that the script is better off without it. The status names only the latest such worker."""
    server.warn_while(
        lambda: server.takes_part(member) and find_surplus_reason(server, worker) is not None,
        f"worker {worker.name} gets no work while the others train, because it would probably raise the loss: {reason} "
        "(docs/speedup.md)",
        member,
        topic=OneTimeWarning.SURPLUS,
    )


def report_counts(server: ServerState, complete_workers: set[bytes]) -> None:
    """Log the account of the run's micro-batches, on the server and on all workers.

    Args:
        complete_workers: IDs of the workers whose last update is in the model, even if they have disconnected since.
    """
    for incarnation, worker in server.split_run.scheduler.workers.items():
        server.split_run.scheduler.close_account(worker, is_complete=incarnation in complete_workers)

    idle = {worker.name for worker in server.split_run.scheduler.workers.values() if not worker.has_trained}
    server.split_run.scheduler.ledger.is_estimate |= bool(server.ending.lost_progress.keys() - idle)
    for member in server.members.workers():
        if member.name in server.ending.lost_progress:
            server.split_run.scheduler.ledger.drop(server.count_unsent_micro_batches(member))

    counts = server.split_run.scheduler.counts
    text = f"micro-batches: {counts.describe()}"
    if not server.split_run.scheduler.end.tick:
        text += " up to the run's early end; the rest of the script's loop is skipped"
    (server.warn if counts.is_incomplete else server.log)(text)
    for member in server.members.workers():
        server.send(member, LogMessage(text, is_informational=not counts.is_incomplete))
