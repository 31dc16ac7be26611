"""The server's part in a run that splits a script's work: it compares the loops, and assigns their work.

The main worker's loop is the reference for all others. Checkpoints describe it, so a restarted script is compared too.
"""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import chain, islice, takewhile
from statistics import mode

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
    StepFingerprint,
    Uncertainty,
    behind_run_error,
)

NUM_COMPARED_STEPS = 4
"""Loops differ if this many steps in a row do. A single step may differ by chance."""

MAX_SCHEDULE_LAG_STEPS, RATE_TOLERANCE = 8, 0.05
"""Some loops omit their scheduler's step after an overflow, which only the machine that computes the step notices."""

MAX_REPORTED_DIFFERENCES = 8

MIN_UPDATES_PER_WORKER = 32
"""With fewer optimizer steps on each machine, a further one may not reach a loss sooner (benchmarks/RESULTS.md)."""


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
    if server.phase is ServerPhase.FINISHED:  # Whatever the loop has trained since then is not in the model.
        return MicroBatchAssignment(report.position, ledger=scheduler.ledger, loop_end=scheduler.loop_end)
    known = scheduler.workers.get(member.incarnation)
    num_trained = known.num_trained if known else 0
    run_position = min(scheduler.loop_end or scheduler.ledger.end, scheduler.ledger.end)
    # A worker that returns to a restarted server has trained, although this server has not seen it.
    has_trained = num_trained or report.trained or member.stats.report.steps
    if report.has_ended and report.position < run_position and not has_trained:
        raise behind_run_error(f"has ended at step {report.position // TICKS_PER_STEP}")
    is_main = member.name == server.config.main_worker
    scheduler.expected_steps = server.total_steps or 0
    scheduler.record(
        member.incarnation, member.name, report, server.now, is_main=is_main, own_steps=member.stats.report.steps
    )
    for name, count in scheduler.release_departed(server.now):
        server.log(f"reassigning the {count} micro-batches of worker {name} to the workers that have not passed them")
    worker = scheduler.workers[member.incarnation]
    reference = scheduler.reference
    if reference is None or (reference.disconnected_s is not None and not scheduler.ledger.done):
        if server.members.names.by_name.get(server.config.main_worker) not in (None, member):
            worker.is_excluded = True  # The main worker reports next, and this worker may then be refused.
            return MicroBatchAssignment(report.position)
        reference = scheduler.reference = worker
    if not worker.are_settings_checked:
        _compare_settings(server, member, worker, reference)
        worker.are_settings_checked = True
        worker.is_excluded = False
    _compare_batches(scheduler, worker, reference)
    has_other_values = reference is not worker and _compare_steps(server, member, worker, reference)
    if server.is_quarantined(member):
        scheduler.drop(worker.num_trained - num_trained)
    if not is_main:
        link_verdict.review(server, member, worker)
        if worker.num_trained and num_trained < MIN_UPDATES_PER_WORKER:  # Its first steps show its speed.
            _warn_if_surplus(server, member, worker)
    elif worker.has_trained and reference is not worker:
        # A script that has resumed from its own checkpoint cannot tell its initial settings.
        initial = {name: setting for name, setting in reference.settings.items() if setting.must_match}
        worker.settings = initial | worker.settings
        worker.is_excluded = False
        scheduler.reference = worker
        for other in scheduler.workers.values():  # They may have trained on without the main worker.
            other.compare_batches(worker, worker.steps)

    assignment = scheduler.assign(member.incarnation, server.now)
    shares = scheduler.shares()
    if server.handler.aggregator is not None:
        server.handler.aggregator.on_work_assigned(member, assignment, shares.get(member.incarnation, 0.0))
        assignment = replace(assignment, rate_backoff=server.handler.aggregator.weighting.rate_backoff)
    return replace(assignment, has_other_values=has_other_values, checkpoint_step=server.checkpoint_step)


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
    scheduler = server.micro_batches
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


def _refusal(reference: ScheduledWorker, difference: str, remedy: str = "Use the same command") -> ConfigError:
    if reference.disconnected_s is None:
        return ConfigError(
            f"cannot split the work with worker {reference.name}: {difference}. {remedy} on all machines"
        )
    return ConfigError(f"cannot continue this run: {difference}. {remedy} as before, or give a new --run-name")


def _compare_settings(server: ServerState, member: Member, worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Raise ConfigError if a joining script trains in another way, and warn both workers of other differences."""
    ours, theirs = worker.settings, reference.settings
    if not (ours and theirs):
        return
    refused: list[str] = []
    tolerated: list[str] = []
    for name, setting in (ours | theirs).items():
        our_value = ours[name].value if name in ours else "not given"
        their_value = theirs[name].value if name in theirs else "not given"
        is_comparable = setting.is_argument or (name in ours and name in theirs)
        if is_comparable and our_value != their_value:
            (refused if setting.must_match else tolerated).append(f"{name} is {our_value} instead of {their_value}")
    differences = refused + tolerated
    if refused:
        raise _refusal(
            reference, "; ".join(differences[:MAX_REPORTED_DIFFERENCES]), "Use the same command and settings"
        )
    other = f"worker {reference.name}" if reference.disconnected_s is None else "the run so far"
    for difference in differences[:MAX_REPORTED_DIFFERENCES]:
        text = f"worker {worker.name} differs from {other}: {difference}"
        concerned = map(server.members.names.by_name.get, (worker.name, reference.name))
        server.warn_while(lambda: server.takes_part(member), text, *concerned)


def _compare_batches(scheduler: MicroBatchScheduler, worker: ScheduledWorker, reference: ScheduledWorker) -> None:
    """Record in the ledger if the steps that `worker` has just reported may hold other samples on another machine."""
    reference.comparison = reference.comparison or Uncertainty.NONE
    steps = [fingerprint.step for fingerprint in worker.report.steps]
    compared = scheduler.workers.values() if worker is reference else [worker]
    for other in compared:
        other.compare_batches(reference, steps)
        if other.has_trained and other.comparison:
            scheduler.add_uncertainty(other.comparison)


def _compare_steps(server: ServerState, member: Member, worker: ScheduledWorker, reference: ScheduledWorker) -> bool:
    """Warn if a loop reads its samples in another order, and return whether the same samples have other values.

    Raises:
        ConfigError: If the loop has another length, dataset or batch size, has changed its rate while skipping, or
            reads other samples with another size of micro-batches.
    """
    ours, theirs = worker.report.total_steps, reference.report.total_steps
    if ours and theirs and ours != theirs:
        raise _refusal(reference, f"this script takes {ours} steps instead of {theirs}")
    common = ((worker.steps[step], reference.steps[step]) for step in reversed(worker.steps) if step in reference.steps)
    pairs = list(islice(common, NUM_COMPARED_STEPS))
    if len(pairs) < NUM_COMPARED_STEPS:
        return False
    own, other = pairs[0]

    def always_differ(field: str) -> bool:
        values = ((getattr(first, field), getattr(second, field)) for first, second in pairs)
        return all(first and second and first != second for first, second in values)  # 0 means unknown.

    if always_differ("dataset_size"):
        difference = f"this script's dataset has {own.dataset_size} samples instead of {other.dataset_size}"
        raise _refusal(reference, difference, "Use the same data")
    has_fixed_sizes = len({(first.num_samples, second.num_samples) for first, second in pairs}) == 1
    if has_fixed_sizes and always_differ("num_samples"):
        difference = f"this script has {own.num_samples} samples in step {own.step + 1} instead of {other.num_samples}"
        raise _refusal(reference, difference, "Use the same product of batch size, accumulation and GPUs per worker")
    if not member.stats.report.steps and _has_other_rate(own, reference):
        raise behind_run_error(f"has set a learning rate of {own.learning_rate:.3g}, not {other.learning_rate:.3g},")
    if always_differ("num_micro_batches"):
        # The last step of an epoch may have another number.
        own_count, other_count = mode((first.num_micro_batches, second.num_micro_batches) for first, second in pairs)
        division = f"{own_count} micro-batches per step instead of {other_count}"
        if always_differ("first_sample"):
            difference = (
                f"with {division}, this script reads other samples in step {own.step + 1}, so its epochs have another "
                "number of steps or another order"
            )
            remedy = "Cut the dataset to a multiple of the samples per step, or use the same batch size"
            raise _refusal(reference, difference, remedy)
        has_indices = any(first.first_sample and second.first_sample for first, second in pairs)
        if not has_indices and member.should_warn_once(OneTimeWarning.BATCH_ORDER):
            server.warn(
                f"worker {worker.name} has {division}, and its samples cannot be compared with the run's. Unless its "
                "epochs have the same order and number of steps, samples are repeated and missed",
                *server.members.workers(),
            )
    if any(first.num_micro_batches != second.num_micro_batches for first, second in pairs):
        return False
    if any(first.order == second.order != 0 for first, second in pairs):
        is_same_order = all(first.order == second.order for first, second in pairs)
        differ = (a.digest != b.digest for a, b in chain(pairs, common) if a.digest and b.digest)  # Both have loaded.
        return is_same_order and sum(islice(differ, NUM_COMPARED_STEPS)) == NUM_COMPARED_STEPS and all(differ)
    if (always_differ("order") or always_differ("digest")) and member.should_warn_once(OneTimeWarning.BATCH_ORDER):
        # With independent orders and equal shares, a sample is in both halves, or in neither, with probability 1/4.
        count = f"about {own.dataset_size // 4} of the {own.dataset_size}" if own.order else "about 25% of the"
        cause = "" if own.order else "Check that it has the same data. Unless only its augmentation differs, "
        server.warn(
            f"worker {worker.name} reads other batches than the run from step {pairs[-1][0].step + 1} on or earlier. "
            f"{cause or 'In that order, '}{count} samples of each shared epoch are repeated, and as many are missed. "
            "To avoid that, seed the shuffle with the epoch's number, and let a parallel loader keep the order",
            *server.members.workers(),
        )
    return False


def _has_other_rate(own: StepFingerprint, reference: ScheduledWorker) -> bool:
    nearby = range(own.step - MAX_SCHEDULE_LAG_STEPS, own.step + MAX_SCHEDULE_LAG_STEPS + 1)
    rates = [reference.steps[step].learning_rate for step in nearby if step in reference.steps]
    margin = max(rates) - min(rates) + RATE_TOLERANCE * max(rates)
    are_known = own.learning_rate > 0 and max(rates) > 0
    return are_known and abs(own.learning_rate - reference.steps[own.step].learning_rate) > margin


def report_counts(server: ServerState, complete_workers: set[bytes]) -> None:
    """Log the account of the run's micro-batches, on the server and on all workers.

    Args:
        complete_workers: IDs of the workers whose last update is in the model, even if they have disconnected since.
    """
    for incarnation, worker in server.micro_batches.workers.items():
        server.micro_batches.close_account(worker, is_complete=incarnation in complete_workers)
    # Both conditions also cover a worker that only a previous server has seen.
    idle = {worker.name for worker in server.micro_batches.workers.values() if not worker.has_trained}
    ledger = server.micro_batches.ledger
    if server.ending.lost_progress.keys() - idle or ledger.num_departures < ledger.num_arrivals:
        server.micro_batches.add_uncertainty(Uncertainty.LOST_WORKER)
    for member in server.members.workers():
        if member.name in server.ending.lost_progress:
            server.micro_batches.drop(server.count_unsent_micro_batches(member))
    counts = server.micro_batches.counts
    text = "micro-batches: " + ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.known.items())
    if not server.micro_batches.loop_end:
        text += " up to the run's early end; the rest of the script's loop is skipped"
    if counts.note:
        text += f". {counts.note}"
    (server.warn if counts.is_incomplete else server.log)(text)
    for member in server.members.workers():
        server.send(member, LogMessage(text, is_informational=not counts.is_incomplete))
