"""Generates the fault schedule of a chaos run from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

from tests.harness.processes.chaos_run.options import KINDS, ChaosOptions

LEASE_S = 5.0
"""Worker timeout of the run. A few faults last longer."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A planned fault.

    Attributes:
        at_s: Seconds from the start of the run.
        kind: A key of `KINDS`.
        worker: Index of the affected worker, if the fault affects one.
        duration_s: Length of a pause, link cut or slowdown, or the time until a killed process restarts.
        up: Whether a cut blocks traffic to the server.
        down: Whether a cut blocks traffic from the server.
        rounds: Number of further rounds that the server commits before it is killed.
    """

    at_s: float
    kind: str
    worker: int
    duration_s: float
    up: bool
    down: bool
    rounds: int


def plan_faults(options: ChaosOptions) -> list[Fault]:
    """Return the schedule: each kind once if time permits, then kinds drawn at random by weight."""
    rng, kinds = random.Random(f"chaos/{options.seed}"), options.kinds or tuple(KINDS)
    at_s, faults, unused_kinds = 0.0, list[Fault](), rng.sample(kinds, len(kinds))
    while (at_s := at_s + rng.expovariate(options.fault_rate)) < options.faulty_s:
        kind = unused_kinds.pop() if unused_kinds else rng.choices(kinds, [KINDS[kind] for kind in kinds])[0]
        victims = killable_workers(options) if "worker killed" in kind else range(options.workers)
        directions = rng.choice(((True, True), (True, True), (True, False), (False, True)))
        faults.append(Fault(at_s, kind, rng.choice(victims), _duration(rng, kind), *directions, rng.randint(1, 8)))
    return faults


def _duration(rng: random.Random, kind: str) -> float:
    """Draw a duration that is usually short, sometimes causes a suspension, and rarely exceeds the lease."""
    if kind == "link thin":
        return rng.uniform(8.0, 16.0)
    if "killed" in kind:
        return rng.uniform(1.0, 3.0) if "ahead" in kind else rng.choice((0.0, rng.uniform(0.0, 3.0)))
    return rng.choices((rng.uniform(0.02, 0.6), rng.uniform(0.6, 3.0), LEASE_S * rng.uniform(1.1, 1.5)), (50, 35, 15))[
        0
    ]


def killable_workers(options: ChaosOptions) -> range:
    """Return the indices of the workers that may be killed, which are the first half.

    They restart as new workers. The audit logs of the second half cover the entire run.
    """
    return range(max(1, options.workers // 2))
