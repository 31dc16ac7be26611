"""Compare the divergence guard with clipping, on healthy fleets and on fleets with a diverging worker.

Clipping limits an update to a multiple of the other workers' recent updates, and needs no losses. *Steep* clipping
squares its factor, so that a far too large update has almost no weight. A non-finite update is rejected in all cases.

Each entry is the change of an MLP's test loss. A healthy fleet is compared with the same run without any protection,
and a fleet with a fault with the run in which the diverging worker leaves when its fault begins.

    python benchmarks/learning/clipping.py      two minutes on two cores
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import fmean, median
from typing import Any
from unittest import mock

from benchmarks import _bench, _simulated
from benchmarks._fleet import Fleet
from loscar_core.errors import ConfigError
from loscar_core.protocol.buckets import Bucket
from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.server.aggregation.update_rule import BucketWeights
from loscar_core.server.aggregation.weighting import ContributionWeighting
from loscar_core.server.config import ServerLimits
from loscar_core.server.rounds import sync_aggregator
from tests.harness.protocol.fleets import FaultyFleet, Imitation

RateFactor = Callable[[int, float], float]

HEALTHY: dict[str, tuple[Fleet, RateFactor]] = {
    "Equal workers": (Fleet((1, 1)), lambda *_: 1),
    "A slow worker warms up for longer": (Fleet((1, 0.1)), lambda i, done: min(1, 0.02 + 5 * done / (10 if i else 1))),
    "The fast worker raises its rate first": (Fleet((1, 0.3)), lambda i, done: 1 if done > 0.2 + 0.5 * i else 0.02),
    "A newcomer warms up": (Fleet((1, 1), pause=(0, 0.7)), lambda i, done: 0.01 if i and done < 0.74 else 1),
    "Rates that differ 40-fold": (Fleet((1, 1)), lambda i, _: 0.05 if i else 2),
}
"""Fleets that use Adam, with the factor for a worker's rate at each fraction of the run."""

FAULTS = {
    f"{name}: {factor} times the rate on one of {count} workers, from {start:.0%} on": (name, factor, count, start)
    for name, factor, count, start in (
        ("SGD", 15, 2, 0.05),
        ("SGD", 100, 2, 0.6),
        ("Adam", 100, 2, 0.05),
        ("Adam", 1000, 2, 0.6),
        ("Adam", 100, 4, 0.6),
    )
}

GUARD, REFERENCE = "Guard", "Reference"
CLIPPINGS = {"Clipping at 3": (3, 1), "Clipping at 10": (10, 1), "Steep at 3": (3, 2), "Steep at 10": (10, 2)}


class ClippingWeighting(ContributionWeighting):
    """Scales down an update that exceeds `multiple` times the median of the other workers' recent sizes."""

    def __init__(self, multiple: float, exponent: int, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._multiple = multiple
        self._exponent = exponent
        self._recent_sizes: dict[str, float] = {}

    def compute_weights(
        self,
        plan: RoundPlan,
        workers: Sequence[str],
        stragglers: Collection[str],
        bucket: Bucket,
        rms_by_worker: Mapping[str, float],
    ) -> BucketWeights:
        # Noise dominates an update, so it grows with the root of its steps. A recent size halves in each sweep.
        steps = {name: self.work.records[name].update_steps for name in rms_by_worker}
        sizes = {name: rms / math.sqrt(max(1, steps[name])) for name, rms in rms_by_worker.items()}
        decay = 0.5 ** (bucket.size / self._num_parameters)
        for name in filter(steps.get, sizes):
            self._recent_sizes[name] = max(sizes[name], decay * self._recent_sizes.get(name, 0.0))

        weights = super().compute_weights(plan, workers, stragglers, bucket, rms_by_worker)
        scales = []
        for (name, size), scale in zip(sizes.items(), weights.scales, strict=True):
            others = [recent for other, recent in self._recent_sizes.items() if other != name and other in workers]
            bound = self._multiple * median(others or [math.inf])
            scales.append(scale * (bound / size) ** self._exponent if size > bound else scale)
        return replace(weights, scales=tuple(scales))


def train(_: object, case: str, rule: str, seed: int) -> float:
    """Return the test loss of one run, or NaN if all of its workers have failed."""
    if case in HEALTHY:
        optimizer = "Adam"
        fleet, lr_factor = HEALTHY[case]
    else:
        optimizer, factor, count, start = FAULTS[case]
        fleet = Fleet((1,) * count, leaves_at=start if rule == REFERENCE else None)

        def lr_factor(index: int, done: float) -> float:
            return factor if index == count - 1 and done >= start else 1

    limits = ServerLimits(len(fleet.speeds))
    if rule != GUARD:
        limits = replace(limits, divergence_factor=math.inf)
    weighting = partial(ClippingWeighting, *CLIPPINGS[rule]) if rule in CLIPPINGS else ContributionWeighting
    run = FaultyFleet(Imitation(optimizer.lower()), fleet, lr_factor=lr_factor, config={"seed": seed}, limits=limits)
    try:
        with mock.patch.object(sync_aggregator, "ContributionWeighting", weighting):
            return run.loss()
    except ConfigError:  # The simulation stalls without workers.
        return math.nan


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.parse_seeds(arguments)
    cases, rules = [*HEALTHY, *FAULTS], [GUARD, *CLIPPINGS]
    keys = list(product(cases, [REFERENCE, *rules], seeds))
    losses = dict(zip(keys, _simulated.run_cases(train, keys, arguments), strict=True))

    def compare(case: str, rule: str) -> str:
        return f"{fmean(losses[case, rule, seed] / losses[case, REFERENCE, seed] for seed in seeds) - 1:+.1%}"

    rows = [[case, *(compare(case, rule) for rule in rules)] for case in cases]
    return _bench.finish("clipping", arguments, {"seeds": seeds}, ["Fleet", *rules], rows)


if __name__ == "__main__":
    sys.exit(main())
