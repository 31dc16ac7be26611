"""The schedule of faults of a chaos run, made from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

from chaos_run.options import KINDS, ChaosOptions

LEASE_S = 5.0
"""The run's lease; a few faults last longer than that."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault.

    Attributes:
        at_s: when, from the run's start.
        kind: see `KINDS`.
        worker: the number of the worker, for faults that hit one.
        duration_s: length of a pause or cut, time until a killed process is restarted, or until a link is good again.
        up, down: directions of a cut.
        rounds: a server is killed once it has closed so many.
    """

    at_s: float
    kind: str
    worker: int
    duration_s: float
    up: bool
    down: bool
    rounds: int


def plan_faults(options: ChaosOptions) -> list[Fault]:
    """Make the schedule: every kind once, if there is time, then at random by weight."""
    rng, kinds = random.Random(f"chaos/{options.seed}"), options.kinds or tuple(KINDS)
    at_s, faults, once = 0.0, list[Fault](), rng.sample(kinds, len(kinds))
    while (at_s := at_s + rng.expovariate(options.fault_rate)) < options.faulty_s:
        kind = once.pop() if once else rng.choices(kinds, [KINDS[kind] for kind in kinds])[0]
        victims = killable_workers(options) if "worker killed" in kind else range(options.workers)
        ways = rng.choice(((True, True), (True, True), (True, False), (False, True)))
        faults.append(Fault(at_s, kind, rng.choice(victims), _duration(rng, kind), *ways, rng.randint(1, 8)))
    return faults


def _duration(rng: random.Random, kind: str) -> float:
    """Mostly short; sometimes long enough for a suspension, rarely longer than a lease."""
    if kind == "link thin":
        return rng.uniform(8.0, 16.0)
    if "killed" in kind:
        return rng.uniform(1.0, 3.0) if "ahead" in kind else rng.choice((0.0, rng.uniform(0.0, 3.0)))
    return rng.choices((rng.uniform(0.02, 0.6), rng.uniform(0.6, 3.0), LEASE_S * rng.uniform(1.1, 1.5)), (50, 35, 15))[
        0
    ]


def killable_workers(options: ChaosOptions) -> range:
    """The workers that may be killed: half of them. Every second one is resumed from its saved state, the others start
    as new workers. The ledgers of the other half cover the whole run."""
    return range(max(1, options.workers // 2))
