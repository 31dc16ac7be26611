"""The server's part in a run that splits a script's work: it compares the loops, assigns their work, and ends the run.

The loop of the worker that has been connected longest is the reference for all others.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from math import isfinite

from loscar_core.data.micro_batch_schedule import ScheduledWorker
from loscar_core.data.micro_batches import TICKS_PER_STEP, MicroBatchAssignment, MicroBatchReport, StepFingerprint
from loscar_core.errors import ConfigError
from loscar_core.protocol.messages import LogMessage
from loscar_core.server.membership.member import RECENT_LATENCY_SAMPLES, Member, OneTimeWarning
from loscar_core.server.phases.base import ServerState

NUM_DIFFERING_STEPS = 3
"""A worker is stopped if this many steps in a row differ. A single step may differ through a random augmentation."""

MAX_REPORTED_DIFFERENCES = 8

TRAINING_SETTINGS = "the optimizer", "the scheduler", "the trainer"
"""Prefixes of the settings that certainly change the training. Others, such as arguments, may only be paths."""

MAX_HARMLESS_UNTRAINED_FRACTION = 0.02
"""Fraction of untrained micro-batches above which the run warns. Every worker that leaves takes a few with it."""

ALL_WORKERS_DONE, ALL_BATCHES_DONE = "all workers have finished training", "all micro-batches are trained"
"""The stop reasons of a run that has ended with its script."""

HUNG_STEP_FACTOR = 4.0
"""A loop is not considered hung before it has stood still for this many times the duration of a computed step."""

LONGER_SCRIPT_FACTOR = 30.0
"""A script that trains on after another has stopped early gets this much more time, because it may be evaluating."""

MIN_AVERAGES_PER_RUN = 8
"""With fewer averages of each weight, a second machine makes the model worse (docs/development/design.md)."""

MIN_SLOW_SWEEP_S = 2.0
"""A link that averages the model faster is never too slow. Only a trial run of seconds has too few averages with it."""


def on_micro_batch_report(server: ServerState, member: Member, report: MicroBatchReport) -> MicroBatchAssignment:
    """Record the state of a worker's loop, and return its assignment.

    Raises:
        ConfigError: If the loop differs from those of the other workers, or the run was rolled back.
    """
    scheduler = server.micro_batches
    if report.generation < server.config.generation:
        raise ConfigError(
            f"the run was rolled back to step {scheduler.ledger.end // TICKS_PER_STEP}, and a running script cannot go "
            "back. Start the script again, from its first step or an earlier checkpoint, so that the undone steps are "
            "trained again"
        )
    is_new = member.incarnation not in scheduler.workers
    scheduler.record(member.incarnation, member.name, report, server.now)
    for name, count in scheduler.release_departed(server.now):
        server.log(f"reassigning the {count} micro-batches of worker {name} to the workers that have not passed them")
    worker = scheduler.workers[member.incarnation]
    reference = next(other for other in scheduler.workers.values() if other.disconnected_s is None)
    if reference is not worker:
        if is_new:
            _compare_settings(server, worker, reference)
        _require_same_loop(worker, reference)
        _exclude_if_link_is_too_slow(server, member, worker)

    assignment = scheduler.assign(member.incarnation, server.now)
    shares = scheduler.shares()
    if server.handler.aggregator is not None:
        # A worker takes only the steps in which it computes at least one micro-batch.
        work = max(shares.get(member.incarnation, 0.0), 1 / assignment.cells_per_step)
        server.handler.aggregator.weighting.work.work_per_step[member.name] = work
    return replace(assignment, loss=_loss_of_others(server, member, shares))


def _exclude_if_link_is_too_slow(server: ServerState, member: Member, worker: ScheduledWorker) -> None:
    """Give a worker no work while its link allows too few averages in the run, and tell the user."""
    sync, stats = server.handler.aggregator, member.stats
    total_steps = worker.report.total_steps or (stats.report.work.total_steps if stats.report.work else 0)
    if sync is None or sync.is_final_round or len(stats.sweep_estimates_s) < RECENT_LATENCY_SAMPLES:
        return
    sweep_s = min(stats.sweep_estimates_s)
    if not total_steps:
        needed_s = MIN_AVERAGES_PER_RUN * sweep_s
        may_harm = sweep_s > MIN_SLOW_SWEEP_S and needed_s > server.handler.elapsed_s(server.now)
        if may_harm and member.should_warn_once(OneTimeWarning.RARE_AVERAGES):
            server.warn(
                f"the connection of worker {member.name} needs {sweep_s:.0f} s to average the model. Stop that worker "
                f"if the run will take less than {needed_s:.0f} s, because it would make the model worse",
                *server.members.workers(),
            )
        return
    reports = (other.report for other in server.micro_batches.workers.values() if other.disconnected_s is None)
    run_s = total_steps / sum(1 / max(1e-6, report.compute_s * report.per_step) for report in reports)
    max_sweep_s = max(MIN_SLOW_SWEEP_S, run_s / MIN_AVERAGES_PER_RUN)
    if worker.is_excluded and 2 * sweep_s < max_sweep_s:
        worker.is_excluded = False
        server.log(f"the connection of worker {member.name} has become faster, so it gets work again")
    elif not worker.is_excluded and sweep_s > max_sweep_s:
        worker.is_excluded = True
        server.warn(
            f"worker {member.name} gets no more work, because it would make the model worse: its connection needs "
            f"{sweep_s:.0f} s to average the model, and a run of about {run_s:.0f} s needs {MIN_AVERAGES_PER_RUN} "
            "averages. Use a faster connection, a longer run, or fewer trainable parameters, as with LoRA",
            *server.members.workers(),
        )


def _loss_of_others(server: ServerState, member: Member, shares: dict[bytes, float]) -> float | None:
    """Return the mean of the other workers' recent losses, weighted by their shares of the work."""
    total = total_share = 0.0
    for other in server.members.workers():
        loss, share = other.stats.report.loss, shares.get(other.incarnation, 0.0)
        if other is not member and loss is not None and isfinite(total + share * loss):
            total += share * loss
            total_share += share
    return total / total_share if total_share and isfinite(total / total_share) else None


def _compare_settings(server: ServerState, worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Raise ConfigError if a joining script trains in another way, and warn both workers of other differences."""
    ours, theirs = worker.settings, reference.settings
    # A setting that one worker cannot determine is left out, but an argument may be missing on purpose.
    names = [name for name in ours | theirs if (name in ours and name in theirs) or name.startswith("argument ")]
    differences = [
        f"{name} is {ours.get(name, 'not given')} instead of {theirs.get(name, 'not given')}"
        for name in names
        if ours and theirs and ours.get(name) != theirs.get(name)
    ]
    if any(difference.startswith(TRAINING_SETTINGS) for difference in differences):
        raise ConfigError(
            f"cannot split the work with worker {reference.name}: {'; '.join(differences[:MAX_REPORTED_DIFFERENCES])}. "
            "Use the same command on all machines"
        )
    for difference in differences[:MAX_REPORTED_DIFFERENCES]:
        text = f"worker {worker.name} differs from worker {reference.name}: {difference}"
        server.warn(text, *map(server.members.names.by_name.get, (worker.name, reference.name)))


def _require_same_loop(worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Raise ConfigError if the worker's script takes other steps than the reference, or reads other batches in them."""
    prefix = f"cannot split the work with worker {reference.name}: this script"
    ours, theirs = worker.report.total_steps, reference.report.total_steps
    if ours and theirs and ours != theirs:
        raise ConfigError(f"{prefix} takes {ours} steps instead of {theirs}. Use the same command on all machines")
    common = (step for step in reversed(worker.steps) if step in reference.steps)
    pairs = [(worker.steps[step], reference.steps[step]) for step in islice(common, NUM_DIFFERING_STEPS)]
    if len(pairs) < NUM_DIFFERING_STEPS:
        return
    own, other = pairs[-1]
    if all(_have_different_sizes(*pair) for pair in pairs):
        raise ConfigError(
            f"{prefix} has {own.num_samples} samples in step {own.step + 1} instead of {other.num_samples}. Use the "
            "same batch size and accumulation on all machines, or at least the same product of the two"
        )
    if all(_have_different_batches(*pair) for pair in pairs):
        raise ConfigError(
            f"{prefix} reads different batches from step {own.step + 1} on or earlier. Use the same fixed seed, data "
            "and number of loader processes on all machines. A loop that drops some batches, as after a NaN, needs "
            "`if not loscar.should_compute(): continue`"
        )


def _have_different_sizes(first: StepFingerprint, second: StepFingerprint) -> bool:
    """Compare only loops with different accumulations, because in others a differing size means a differing batch."""
    is_comparable = first.num_micro_batches != second.num_micro_batches and first.num_samples and second.num_samples
    return bool(is_comparable) and first.num_samples != second.num_samples


def _have_different_batches(first: StepFingerprint, second: StepFingerprint) -> bool:
    is_comparable = first.num_micro_batches == second.num_micro_batches and first.digest and second.digest
    return bool(is_comparable) and first.digest != second.digest


def find_reason_to_end(server: ServerState) -> str | None:
    """Return why the run can end although some scripts have not ended, or None if it cannot."""
    hung = []
    for member in server.members.workers():
        worker = server.micro_batches.workers.get(member.incarnation)
        is_downloading = worker is None and not member.hello.has_model_state and server.micro_batches.loop_end > 0
        has_no_work = is_downloading or (worker is not None and not server.micro_batches.has_work_left(worker))
        if member.stats.report.done or has_no_work:
            continue
        if worker is None:
            return None
        step_s = worker.report.compute_s * worker.report.per_step
        timeout_s = max(server.limits.round_timeout_s, HUNG_STEP_FACTOR * step_s)
        if worker.report.position > server.micro_batches.loop_end:
            timeout_s *= LONGER_SCRIPT_FACTOR
        if server.now - worker.advanced_s < timeout_s:
            return None
        hung.append(f"the script of worker {member.name} has stood still for {server.now - worker.advanced_s:.0f} s")
    return ", and ".join(hung) or ALL_BATCHES_DONE


def report_counts(server: ServerState) -> None:
    """Log the account of the run's micro-batches, on the server and on all workers."""
    counts = server.micro_batches.counts
    text = f"micro-batches: {counts.trained} trained, {counts.repeated} repeated, {counts.never_trained} never trained"
    if not server.micro_batches.loop_end:
        text += " up to the run's early end; the rest of the script's loop is skipped"
    is_harmful = counts.never_trained > MAX_HARMLESS_UNTRAINED_FRACTION * counts.trained
    (server.warn if is_harmful else server.log)(text)
    for member in server.members.workers():
        server.send(member, LogMessage(text, is_informational=not is_harmful))
