"""Fills in the status of a run (status.py) from the server's state machine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace

from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.messages import WorkerReport
from loscar_core.protocol.round_plan import resolve_num_coordinates, resolve_selection
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.accounting import finite_or_none
from loscar_core.server.ending.run_ending import ALL_WORKERS_DONE, LOOP_HAS_ENDED
from loscar_core.server.equal_loss import Averaging
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.server.status import (
    QUARANTINED,
    DepartureStatus,
    MemberStatus,
    RejectionStatus,
    RunStatus,
    ShareStatus,
    config_to_dict,
)
from loscar_core.split_work.ledger import ESTIMATE_NOTE
from loscar_core.split_work.micro_batches import TICKS_PER_STEP

MAX_TIMELINES = 8
"""Number of workers whose timeline a status contains."""

JOIN_AND_LEAVE_S = 0.7
"""Usual time that a script needs to join and leave a run. The run's duration omits it, but the speedup must not.

On a fast machine and link, this time is almost 0, so the highest possible speedup leaves it out.
"""

MIN_BUSY_SERVER_FRACTION = 0.5
"""A server that computes or waits for a core during this part of the time sets the pace of the rounds."""

MAX_THROUGHPUT_SPREAD = 1.3
"""The middle of a range of throughputs up to this ratio is about as exact as the estimate of the useful fraction."""


def build_status(
    machine: ServerStateMachine,
    now: float,
    *,
    bytes_in: int = 0,
    bytes_out: int = 0,
    first_round: int = 0,
    busy_s: float = 0.0,
    phase: str | None = None,
    rejections: Sequence[RejectionStatus] = (),
) -> RunStatus:
    """Return the status of the run on `machine`, combined with values that only the transport layer knows.

    Args:
        first_round: First round that this server process committed; 0 if there is none yet.
        busy_s: Seconds in which this server process has computed or waited for a core.
        phase: Phase to report in place of the machine's.
    """
    phase = phase or machine.phase.value
    finished = phase == ServerPhase.FINISHED.value
    has_script_ended = (
        machine.ending.stop_reason in (ALL_WORKERS_DONE, LOOP_HAS_ENDED) or machine.run_steps == machine.total_steps
    )
    aggregator, members = machine.handler.aggregator, machine.members.workers()
    work_fractions = aggregator.weighting.work_fractions([member.name for member in members]) if aggregator else {}
    main_first = sorted(members, key=lambda member: member.name != machine.config.main_worker)
    policy = TrainingPolicy.for_run(machine.config)
    rejection_counts: Counter[str] = Counter()
    for rejection in rejections:
        rejection_counts[rejection.kind] += rejection.count

    status = RunStatus(
        run_id=machine.run_id.hex(),
        run_name=machine.config.name or machine.run_id.hex()[:8],
        phase=phase,
        stop_reason=machine.ending.stop_reason or "",
        lost_progress=machine.ending.all_lost_progress,
        ended_early=finished and machine.config.split_work and not has_script_ended,
        progress=1.0 if finished and has_script_ended else machine.progress(now),
        step=machine.run_steps,
        total_steps=machine.total_steps,
        elapsed_s=machine.handler.elapsed_s(now),
        term=machine.term,
        num_parameters=machine.layout.num_parameters if machine.layout else 0,
        bytes_in=bytes_in,
        bytes_out=bytes_out,
        first_round=first_round,
        min_workers=machine.limits.min_workers,
        main_worker=machine.config.main_worker,
        reserved_name=machine.limits.main_worker or "",
        heartbeat_s=machine.limits.heartbeat_s,
        protocol_version=PROTOCOL_VERSION,
        method=policy.method,
        selection=_name_selection(machine),
        merge=policy.merge,
        config=config_to_dict(machine.config) | {"accumulation_factor": machine.limits.accumulation_factor or 1},
        members=tuple(_member_status(member, machine, now, work_fractions) for member in members),
        timelines={member.name: member.stats.timeline for member in main_first[:MAX_TIMELINES]},
        departure_counts={reason.value: count for reason, count in machine.members.departures.counts.items()},
        departures=tuple(
            DepartureStatus(
                name=departure.name,
                slot=departure.slot,
                reason=departure.reason.value,
                detail=departure.detail,
                ago_s=now - departure.left_at_s,
            )
            for departure in machine.members.departures.recent
        ),
        rejection_counts=dict(sorted(rejection_counts.items())),
        rejections=tuple(rejections),
    )

    # Some fields exist only with a global model, or after the end of the run.
    if aggregator is not None:
        status = _with_rounds(status, aggregator, now)
    if finished and machine.split_run.scheduler.ledger.done:
        counts = machine.split_run.scheduler.counts
        status = replace(status, micro_batches=counts.known, micro_batches_note=ESTIMATE_NOTE * counts.is_estimate)
    return _with_equal_loss(_with_account(status, machine), machine, busy_s)


def _with_rounds(status: RunStatus, aggregator: SyncAggregator, now: float) -> RunStatus:
    """Add the position of the global model, and the settings of the open round if there is one."""
    replica = aggregator.replica
    status = replace(
        status,
        round=replica.position.round,
        digest=replica.digest,
        top_k_workers=tuple(aggregator.top_k_senders.values()),
        steps_per_average=aggregator.updates.steps_per_average,
        top_k_fraction=aggregator.updates.top_k_fraction,
        memory_policy=aggregator.memory_policy.name,
        sync_interval_s=aggregator.planner.tuner.pause_s,
    )
    if aggregator.open_round is None:
        return status
    plan = aggregator.open_round.plan
    return replace(
        status,
        coordinates=plan.count,
        top_k=plan.top_k,
        density=plan.count / replica.vector.size,
        wire_dtype=plan.wire_dtype.value,
        upload_dtype=plan.contribution_dtype.value,
        round_open_s=now - aggregator.opened_s,
    )


def _name_selection(machine: ServerStateMachine) -> str:
    """Return the selection that the training rounds really use, which may depend on the model's size."""
    config = machine.config
    if machine.layout is None or config.selection is SelectionKind.TOPK:
        return "auto" if config.selection is None else config.selection.value
    num_parameters = machine.layout.num_parameters
    if resolve_num_coordinates(config, num_parameters, machine.limits.sizes) == num_parameters:
        return SelectionKind.ALL.value
    return resolve_selection(config, num_parameters, machine.limits.sizes).value


def _with_account(status: RunStatus, machine: ServerStateMachine) -> RunStatus:
    """Return `status` with the losses, the warnings, the remaining time and the gain."""
    accountant = machine.accountant
    account, validation = accountant.account, accountant.account.validation
    is_finished = status.phase == ServerPhase.FINISHED.value
    duration_s = max(0.0, status.elapsed_s) + account.outage_s
    trained_steps = machine.split_run.scheduler.ledger.trained_steps if machine.config.split_work else None
    # Until a resumed run trains again, its clock and its account are from different times.
    gain = accountant.estimate_gain(duration_s if machine.has_opened_round else 0, trained_steps, is_final=is_finished)

    # Extrapolate the recent rate of progress, or the mean rate until a recent one is known.
    eta_s = alone_eta_s = None
    if status.progress and not is_finished:
        rate = accountant.progress_rate.per_s
        eta_s = (1 - status.progress) / rate if rate else duration_s * (1 / status.progress - 1)
        alone_eta_s = gain.alone_s and gain.alone_s * (1 / status.progress - 1)

    shares = (
        ShareStatus(
            name=name, share_fraction=fraction, relative_speed=speed, saved_s=saved_s, helps=helps, alone_s=alone_s
        )
        for name, (fraction, speed, saved_s, helps, alone_s) in gain.shares.items()
    )
    total_s = duration_s + JOIN_AND_LEAVE_S
    if gain.alone_range_s is not None:
        lowest_s, highest_s = gain.alone_range_s
        status = replace(status, min_speedup=lowest_s / total_s, max_speedup=highest_s / duration_s)
    if validation is not None:
        step = None if validation.is_final else validation.step
        status = replace(status, validation_loss=finite_or_none(validation.loss), validation_step=step)
    return replace(
        status,
        script=account.script,
        warnings=accountant.warnings,
        loss=accountant.loss,
        eta_s=eta_s,
        duration_s=duration_s,
        fastest_worker=gain.fastest,
        alone_s=gain.alone_s,
        alone_eta_s=alone_eta_s,
        speedup=gain.alone_s and gain.alone_s / total_s,
        shares=tuple(sorted(shares, key=lambda share: -share.share_fraction)),
    )


def _with_equal_loss(status: RunStatus, machine: ServerStateMachine, busy_s: float) -> RunStatus:
    """Return `status` with the speedup to an equal loss. It is calibrated only for split work with the default rule."""
    has_default_rule = machine.config.split_work and TrainingPolicy.for_run(machine.config).whitens
    if not has_default_rule or status.steps_per_average is None:
        return status
    if status.min_speedup is None or status.max_speedup is None:
        return status
    largest = status.shares[0]
    averaging = Averaging(largest.share_fraction, status.steps_per_average, status.top_k_fraction)
    useful_fraction = averaging.estimate_useful_fraction()
    if status.speedup is None and status.max_speedup > MAX_THROUGHPUT_SPREAD * status.min_speedup:
        return replace(status, useful_fraction=useful_fraction)

    assert machine.handler.aggregator is not None
    throughput = status.speedup or (status.min_speedup + status.max_speedup) / 2
    limit = averaging.find_limit(
        throughput,
        num_steps=max(1, machine.accountant.workers[largest.name].steps),
        is_server_busy=busy_s > MIN_BUSY_SERVER_FRACTION * machine.handler.aggregator.updates.duration_s,
    )
    return replace(
        status,
        useful_fraction=useful_fraction,
        equal_loss_speedup=throughput * useful_fraction,
        limited_by="" if limit is None else limit.value,
    )


_REPORT_FIELDS = {spec.name for spec in fields(WorkerReport)} & {spec.name for spec in fields(MemberStatus)}


def _find_catch_up_step(member: Member, machine: ServerStateMachine) -> int | None:
    worker = machine.split_run.scheduler.workers.get(member.incarnation)
    if worker is None or worker.has_trained or worker.is_excluded:
        return None
    step = worker.report.position // TICKS_PER_STEP
    return step if step < machine.run_steps and not worker.report.has_ended else None


def _member_status(
    member: Member, machine: ServerStateMachine, now: float, work_fractions: Mapping[str, float]
) -> MemberStatus:
    report = replace(member.stats.report, loss=finite_or_none(member.stats.report.loss))
    batch_rate = machine.accountant.batch_rates.get(member.name)
    return MemberStatus(
        name=member.name,
        slot=member.slot,
        state=QUARANTINED if machine.is_quarantined(member) else member.state.value,
        batches_per_second=batch_rate.per_s if batch_rate else None,
        steps_per_second=member.stats.speed.steps_per_s,
        work_fraction=work_fractions.get(member.name, 0.0),
        idle_fraction=report.idle_s / report.elapsed_s if report.elapsed_s > 0 else 0.0,
        staleness=member.stats.staleness,
        missed=member.stats.rounds_missed,
        local_steps=member.stats.local_steps,
        overlap_steps=member.stats.overlap_steps,
        last_seen_s=now - member.last_seen_s,
        latency_s=member.stats.latency_s,
        deadline_s=member.deadline_s(machine.limits),
        contributed_ago_s=now - member.stats.last_contribution_s if member.stats.last_contribution_s else None,
        contributed=member.stats.rounds_contributed,
        catch_up_step=_find_catch_up_step(member, machine),
        merged_round=member.stats.merged_round,
        address=member.caller.address,
        join_url_name=member.caller.join_url_name,
        **{name: getattr(report, name) for name in _REPORT_FIELDS},
    )
