"""Finds the workers that would make the result of a split script worse, and that therefore get no work."""

from __future__ import annotations

import math
from itertools import takewhile

from loscar_core.protocol.model_size_policy import MIN_SWEEP_LENGTH
from loscar_core.protocol.training_policy import MAX_SCALED_WORKERS, TrainingPolicy
from loscar_core.server.aggregation.autotune import MAX_TABLE_SWEEP_STEPS, MIN_ROUND_INTERVAL_S, has_only_tables
from loscar_core.server.state import ServerState
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.split_work.scheduled_worker import ScheduledWorker
from loscar_core.split_work.script_comparison import list_allowed_keys

MIN_UPDATES_PER_WORKER = 32
"""With fewer optimizer steps on each machine, a further one may not reach a loss sooner."""

TABLES_KEY = "embeddings"
"""The key with which a user accepts rare averages of a model that consists of embedding tables."""


def find_surplus_reason(server: ServerState, worker: ScheduledWorker) -> str | None:
    """Return why the work of another worker than the main one would raise the loss, with the remedy, or None."""
    if worker.had_rare_averages:
        return (
            "a model that consists of embedding tables trains worse on several machines if more than "
            f"{MAX_TABLE_SWEEP_STEPS} steps lie between two averages, as with these short steps or this connection. "
            f"To use this machine, choose a larger batch, or accept the loss with --metadata {TABLES_KEY}="
        )
    if _exceeds_useful_workers(server, worker):
        return (
            f"this script can use about {_count_useful_workers(server)} machines like its fastest, each of which "
            f"should take at least {MIN_UPDATES_PER_WORKER} of its steps and one in {MAX_SCALED_WORKERS:.0f}. To use "
            "more, choose a smaller micro-batch with more gradient accumulation, or ask for them with --min-workers"
        )
    return None


def averages_tables_rarely(server: ServerState, worker: ScheduledWorker) -> bool:
    """Return whether the model is a set of embedding tables whose averages span many of the main worker's steps.

    No outer step makes up for that: graph embeddings and sparse recommenders end about a quarter above their loss.
    """
    config, main, aggregator = server.config, server.split_run.scheduler.main, server.handler.aggregator
    if main is None or aggregator is None or not TrainingPolicy.for_run(config).scales_optimizer:
        return False
    # One of several servers may hold only the tables of a larger model.
    if config.shard.count > 1 or not has_only_tables(aggregator.weighting.tables, aggregator.replica.vector.size):
        return False
    if TABLES_KEY in list_allowed_keys(worker.settings, main.settings):
        return False

    # The shortest tuned sweep is known before any round has been measured.
    step_s = main.compute_s_for(TICKS_PER_STEP)
    shortest_sweep_s = MIN_SWEEP_LENGTH * (config.sync_interval_s or MIN_ROUND_INTERVAL_S)
    if not config.has_fixed_sync_schedule and 0 < MAX_TABLE_SWEEP_STEPS * step_s < shortest_sweep_s:
        return True

    # Until this worker trains too, the rounds may still have the slow pace of a lone worker.
    num_steps = aggregator.weighting.work.usual_update_steps(main.name)
    return min(num_steps, worker.own_steps) > MAX_TABLE_SWEEP_STEPS


def _count_useful_workers(server: ServerState) -> int:
    """Return how many equal machines do not raise the script's loss, or `--min-workers` if the user wants more."""
    scheduler = server.split_run.scheduler
    # Machines that share a step's micro-batches omit no step, and even a short script gains from a second machine.
    stride = max(2.0, (scheduler.end.expected_steps or math.inf) / MIN_UPDATES_PER_WORKER)
    return max(int(min(stride, MAX_SCALED_WORKERS) * scheduler.shape.cells_per_step), server.limits.min_workers or 0)


def _exceeds_useful_workers(server: ServerState, worker: ScheduledWorker) -> bool:
    """Return whether a worker, the earlier ones and the main worker do the work of more machines than are useful."""
    scheduler, num_useful = server.split_run.scheduler, _count_useful_workers(server)
    if len(scheduler.workers) <= num_useful or not worker.report.compute_s:  # Its first steps show its speed.
        return False
    others = {*takewhile(lambda other: other is not worker, scheduler.workers.values()), scheduler.main or worker}
    working = {other for other in others if other.disconnected_s is None and not other.is_excluded} | {worker}
    speeds = [1 / step_s for other in working if (step_s := other.compute_s_for(TICKS_PER_STEP))]
    return round(math.fsum(speeds) / max(speeds, default=1.0)) > num_useful
