"""Measures the time that a real worker on this machine would spend on a round.

The auto-tuner chooses the size and the frequency of rounds from these times. A synthetic worker therefore waits as
long, but leaves the CPU to the others.
"""

from __future__ import annotations

import time
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import numpy as np

from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.units import ceil_div
from loscar_core.worker.current_round import WorkerRound

MAX_MEASURED_PARAMETERS = 1 << 22
"""The times of a larger model are extrapolated, because a measurement blocks all synthetic workers."""

NUM_MEASUREMENTS = 3

STEP_OVERHEAD_S = 0.0005
"""Rough time that a worker spends on synchronization after each step of its script, whatever the model's size."""


class RoundCost(NamedTuple):
    """CPU seconds for each part of a round. The training thread copies and merges, and the I/O thread does the rest."""

    copy_s: float = 0.0
    encode_s: float = 0.0
    decode_s: float = 0.0
    merge_s: float = 0.0

    def estimate_overhead_s(self, script_steps: float, *, prefetches: bool) -> float:
        """Return the training thread's seconds for a round during which it computes or skips `script_steps` steps."""
        num_copies = 2 * script_steps if prefetches else 1  # After each step, it copies two rounds in advance.
        return script_steps * STEP_OVERHEAD_S + num_copies * self.copy_s + self.merge_s


@cache
def measure_round_cost(plan: RoundPlan, num_parameters: int) -> RoundCost:
    """Return the cost of a round for a model with `num_parameters` parameters, with a real worker's codec."""
    scale = ceil_div(num_parameters, MAX_MEASURED_PARAMETERS)
    plan = replace(plan, count=ceil_div(plan.count, scale), top_k=ceil_div(plan.top_k, scale))
    model = np.random.default_rng(0).standard_normal(ceil_div(num_parameters, scale), np.float32)
    replica = model / 2
    durations_s = []
    for _ in range(NUM_MEASUREMENTS):
        round_ = WorkerRound(plan, 0, model.size, 0)
        started_s = time.thread_time()
        delta = np.array(model[round_.indexer])
        copied_s = time.thread_time()
        delta -= replica[round_.indexer]
        record = round_.contribute(delta, None)
        encoded_s = time.thread_time()
        # A worker decodes the aggregate, for which the contribution stands here, and then the contribution itself.
        before = np.array(replica[record.indexer])
        after = before + record.sent
        correction = after - before - record.sent
        decoded_s = time.thread_time()
        model[record.indexer] += correction
        durations_s.append(np.diff([started_s, copied_s, encoded_s, decoded_s, time.thread_time()]))
    return RoundCost(*(scale * np.median(durations_s, axis=0)).tolist())
