"""Turn off each part of the default training rule in turn, and simulate what changes.

For machines that split a script's work, the first two columns are changes of the speedup to an equal loss. Unlike in
`quality.py`, that speedup may exceed the number of machines. The other columns are changes of the loss: for scripts of
the stability table on four machines, and for an MLP on machines that train at their own pace. A part that belongs to
one kind of run is not measured in the other. The worst case is in parentheses. The first row changes one constant by
0.1%, to show the noise.

No held-out script is used. The rates and the losses alone are those that `quality.py` has recorded. Parts that serve
rare cases, such as sparse rows or outages, are turned off in tests/protocol/test_aggregation_rules.py.

    python benchmarks/learning/ablation.py      a quarter of an hour per seed on two cores
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from enum import Flag, auto
from functools import partial
from statistics import fmean, geometric_mean
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from benchmarks import _bench
from benchmarks.learning import _stability, _trainings, quality
from benchmarks.learning._trainings import Trainings
from loscar._sync.splitting import step_scaling
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.server.aggregation import gain_control, outer_step, update_rule, weighting
from loscar_core.server.aggregation.gain_control import CAUTIOUS_SETTINGS, GainController
from loscar_core.server.aggregation.outer_step import OuterStep
from loscar_core.server.aggregation.step_tracker import WorkerStepTracker
from loscar_core.server.aggregation.weighting import ContributionWeighting
from tests.harness.protocol.fleets import FaultyFleet, Imitation

SCRIPTS = "lstm", "lenet", "short_lora"

STABILITY_SCRIPTS = (
    "teacher+sgd+constant",
    "teacher+sgd+one_cycle",
    "teacher_batchnorm+sgd+one_cycle",
    "teacher+adam+one_cycle",
    "teacher+rmsprop_momentum+constant",
    "teacher+unknown+step_decay",
)

OWN_PACE_CASES = (
    ("sgd", 3.0, (1, *[0.1] * 10)),
    ("sgd", 1.0, (1, 0.25, 0.1, 0.1)),
    ("adam", 1.0, (1, 0.25, 0.1, 0.1)),
    ("adam", 0.1, (1, 1, 1, 1)),
)
"""The optimizer, a factor for its rate, and the machines' speeds."""


class Runs(Flag):
    SPLIT = auto()
    OWN_PACE = auto()
    ALL = SPLIT | OWN_PACE


class Part(NamedTuple):
    """A part of the rule, the runs that have it, and the attributes that turn it off in each of their `owners`."""

    label: str
    runs: Runs
    owners: Sequence[object]
    attributes: dict[str, Any]


_after, _at_level = OuterStep.after, OuterStep.at_level


def change(label: str, runs: Runs, *owners: object, **attributes: Any) -> Part:
    return Part(label, runs, owners, attributes)


def change_step(label: str, runs: Runs, **fields: Any) -> Part:
    """Return a part that these fields of each `OuterStep` turn off."""
    return change(label, runs, OuterStep, at_level=lambda step, level: _at_level(replace(step, **fields), level))


def _perturb_step(step: OuterStep, level: float) -> OuterStep:
    return _at_level(replace(step, momentum_rate=1.001 * step.momentum_rate), level)


PARTS = {
    "noise": change("Nothing (the noise)", Runs.ALL, OuterStep, at_level=_perturb_step),
    "speeds": change("Aggregation: all of it", Runs.OWN_PACE, WorkerStepTracker, recent_work=lambda *_: None),
    "direction": change("Aggregation: the weights √s", Runs.OWN_PACE, update_rule, DIRECTION_EXPONENT=0),
    "norm": change("Aggregation: the powers in L", Runs.OWN_PACE, update_rule, weighting, UPDATE_NORM_EXPONENT=1),
    "rate": change("Rates: the factor g", Runs.SPLIT, TrainingPolicy, learning_rate_factor=lambda *_: 1.0),
    "beta": change("Rates: the shorter momentum βˢ", Runs.SPLIT, step_scaling, MAX_SCALED_WORKERS=1.0),
    "oscillation": change("Rates: the back-off on oscillation", Runs.SPLIT, step_scaling, OSCILLATION_COSINE=-2),
    "spike": change("Rates: SGD's back-off on a spike", Runs.SPLIT, step_scaling, SPIKE_FACTOR=math.inf),
    "backoff": change("Rates: SGD's g follows the level", Runs.SPLIT, ContributionWeighting, rate_backoff=0.0),
    "whitening": change_step("Whitening: all of it", Runs.ALL, matrices=()),
    "gain": change_step("Whitening: the gain b", Runs.ALL, max_gain=1.0),
    "steps": change(
        "Whitening: a lower b for few steps", Runs.ALL, OuterStep, after=lambda _, *rest: _after(16, *rest)
    ),
    "long_rows": change_step("Whitening: the exponents of long rows", Runs.SPLIT, min_long_row=math.inf),
    "short_rows": change_step("Whitening: the exponents of short rows", Runs.ALL, min_long_row=0),
    "fade": change_step("Whitening: the fade-in", Runs.ALL, strength=1.0),
    "momentum": change_step("Momentum: all of it", Runs.ALL, momentum_gain=0.0),
    "slope": change_step("Momentum: the slope q", Runs.SPLIT, slope=1.0),
    "length": change("Momentum: its limited length", Runs.ALL, outer_step, _find_shortening=lambda *_: 1),
    "signs": change("Momentum: only equal signs", Runs.ALL, outer_step, _have_same_sign=lambda x, *_, **__: x != 0),
    "steady": change_step("Momentum: the weight F", Runs.SPLIT, steady_cosine=math.inf),
    "floor": change_step("Momentum: the threshold A₀", Runs.SPLIT, noise_cosine=0.0),
    "control": change("Gain control: all of it", Runs.ALL, OuterStep, at_level=lambda step, _: step),
    "adam": change("Gain control: Adam's settings", Runs.ALL, GainController, set_optimizers=lambda *_, **__: None),
    "window": change(
        "Gain control: SGD's half sweeps",
        Runs.ALL,
        gain_control,
        CAUTIOUS_SETTINGS=CAUTIOUS_SETTINGS._replace(window_sweeps=gain_control.ADAM_SETTINGS.window_sweeps),
    ),
    "lag": change("Gain control: the lag", Runs.ALL, gain_control, LAG_STEPS=0),
    "rise": change("Gain control: the limited rise", Runs.ALL, gain_control, MAX_COSINE=math.inf),
    "negative": change("Gain control: negative levels", Runs.ALL, gain_control, MIN_LEVEL=0.0),
}


@contextmanager
def without(name: str) -> Iterator[None]:
    """Turn off one of `PARTS` in this process."""
    with ExitStack() as patches:
        for owner in PARTS[name].owners:
            patches.enter_context(mock.patch.multiple(owner, **PARTS[name].attributes))
        yield


def call_without(name: str, function: Callable[[], Any]) -> Any:
    with without(name):
        return function()


def train_at_own_pace(optimizer: str, rate: float, speeds: Sequence[float], seed: int) -> float:
    return FaultyFleet(Imitation(optimizer), speeds, lr_factor=lambda *_: rate, config={"seed": seed}).loss()


class Ablation:
    """Measures variants of the rule. Each method returns one mean over the seeds for each of its cases."""

    def __init__(self, default: Trainings, seeds: Sequence[int]) -> None:
        self._default = default
        self._seeds = seeds
        self._recorded = quality.load_recorded_cases()

    def _simulate(self, rule: Trainings, script: str, rate: float, fleet: str) -> float:
        return fmean(rule.simulate(script, rate, fleet, seed)["loss"] for seed in self._seeds)

    def measure_lengths(self, rule: Trainings, fleet: str) -> list[float]:
        """Return the fraction of its steps that each script needs alone for the fleet's loss, which may exceed 1."""

        def measure(script: str) -> float:
            case = self._recorded[script, False]
            curve = [fmean(losses) for losses in case.alone]
            doubled = [2 * curve[0] - curve[1], *curve[:-1]]
            return 2 * quality.equivalent_length(self._simulate(rule, script, case.rate, fleet), doubled)

        return rule.map(measure, zip(SCRIPTS))

    def measure_high_rates(self, rule: Trainings) -> list[float]:
        def measure(script: str) -> float:
            _, factor = _stability.CASES[script]
            return self._simulate(rule, script, factor * self._default.tune(script), "four")

        return rule.map(measure, zip(STABILITY_SCRIPTS))

    def measure_own_pace(self, rule: Trainings) -> list[float]:
        def measure(*case: Any) -> float:
            return fmean(rule.compute(f"{case}-{s}", partial(train_at_own_pace, *case, s)) for s in self._seeds)

        return rule.map(measure, OWN_PACE_CASES)

    def make_row(self, name: str) -> list[str]:
        part, rule = PARTS[name], self._default.variant(f"without-{name}", partial(call_without, name))

        def compare(runs: Runs, measure: Callable[[Trainings], list[float]], find_worst: Callable[..., float]) -> str:
            if runs not in part.runs:
                return ""
            ratios = np.divide(measure(rule), measure(self._default))
            if not np.isfinite(ratios).all():
                return "diverges"
            return f"{geometric_mean(ratios) - 1:+.1%} ({find_worst(ratios) - 1:+.0%})"

        return [
            part.label,
            *(compare(Runs.SPLIT, partial(self.measure_lengths, fleet=fleet), min) for fleet in ("two", "eight")),
            compare(Runs.SPLIT, self.measure_high_rates, max),
            compare(Runs.OWN_PACE, self.measure_own_pace, max),
        ]


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    _trainings.add_options(parser)
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    trainings = Trainings(arguments, quality.prepare_data(arguments.data_dir))
    ablation = Ablation(trainings, seeds)
    noise = ablation.make_row("noise")  # This also computes the results of the complete rule, which all rows share.
    rows = [noise, *trainings.map(ablation.make_row, [(name,) for name in arguments.parts if name != "noise"])]
    headings = ["Turned off", "Speedup on two", "Speedup on eight", "Loss at high rates", "Loss at their own pace"]
    return _bench.finish("ablation", arguments, {"seeds": seeds}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
