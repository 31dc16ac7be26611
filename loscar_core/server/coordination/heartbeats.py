"""Records what a worker reports in its heartbeats, and replies to them."""

from __future__ import annotations

from dataclasses import replace

from loscar_core.protocol.messages import (
    Heartbeat,
    HeartbeatReply,
    WorkerReport,
)
from loscar_core.server.coordination.loop_reports import on_micro_batch_report
from loscar_core.server.coordination.site_pacing import choose_min_step_s
from loscar_core.server.coordination.worker_warnings import warn_about_batches
from loscar_core.server.membership.member import Member
from loscar_core.server.state import ServerPhase, ServerState


def reply_to_heartbeat(server: ServerState, member: Member, heartbeat: Heartbeat) -> None:
    """Record a member's progress, and send it the run's progress.

    Raises:
        ConfigError: If the member's training loop differs from the run's.
    """
    report = heartbeat.report
    is_discarded = server.is_quarantined(member)
    run_round, upload_dtype = 0, None
    if (aggregator := server.handler.aggregator) is not None:
        aggregator.weighting.work.on_heartbeat(member.name, report.steps)
        aggregator.weighting.record_ranges(report.constrained, report.tables)
        committed_round = aggregator.aggregator_for(member).replica.position.round
        member.stats.staleness = max(0, committed_round - heartbeat.round)
        if member.straggler_aggregator is not None:  # It has round numbers of its own, so it is sent the run's too.
            run_round = aggregator.replica.position.round
        elif not member.hello.is_bandwidth_limited:
            upload_dtype = aggregator.planner.tuner.choose_own_dtype(member.stats.min_link_rate)
    has_new_fingerprint = report.batch_fingerprint != 0 and member.stats.report.batch_fingerprint == 0
    member.stats.record_heartbeat(heartbeat)
    if has_new_fingerprint:
        warn_about_batches(server, member)

    # Before a worker has caught up, its count may include steps that a restart has lost.
    if server.phase is ServerPhase.RUNNING and member.replication.snapshot_acked and not is_discarded:
        server.reported_steps = max(server.reported_steps, report.run_steps)

    num_pending = server.handler.num_workers_awaited_by(member)
    receipt = None
    # No run is recovered from a straggler, so its report may cover steps that the recovered model will lack.
    is_premature = server.replica is None and member.hello.steps > 0 and not member.hello.has_model_state
    if heartbeat.micro_batches is not None and server.config.split_work and not is_premature:
        if heartbeat.rate_decisions is not None and member.name == server.config.main_worker:
            server.split_run.scheduler.record_rates(heartbeat.rate_decisions)
        receipt = on_micro_batch_report(server, member, heartbeat.micro_batches)

    # The account gives the status its shares, losses and estimates.
    if server.has_opened_round:
        elapsed_s = max(0.0, server.handler.elapsed_s(server.now))
        server.accountant.on_run_step(max(server.run_steps, server.replica.steps if server.replica else 0))
        server.accountant.record(member.name, member.incarnation, _for_account(server, member, report), elapsed_s)
        server.accountant.progress_rate.add(elapsed_s, server.progress(server.now) or 0.0)

    reply = HeartbeatReply(
        timestamp_ns=heartbeat.timestamp_ns,
        pending_workers=num_pending,
        steps=server.run_steps,
        round=run_round,
        micro_batches=receipt,
        is_discarded=is_discarded,
        min_step_s=choose_min_step_s(server, member),
        data_are_alike=aggregator is not None and aggregator.weighting.data_are_alike,
        upload_dtype=upload_dtype,
    )
    server.send(member, reply)


def _for_account(server: ServerState, member: Member, report: WorkerReport) -> WorkerReport:
    """Return a report without the time and the evaluations that belong only to the worker's own script."""
    if not server.config.split_work:
        return report
    if server.phase is ServerPhase.FINISHED:  # A loop that finishes in its own time does not prolong the run.
        report = replace(report, elapsed_s=0.0)
    work = report.work
    if work and work.validation and not work.validation.is_final and member.name != server.config.main_worker:
        report = replace(report, work=replace(work, validation=None))
    return report
