"""The stability table of `quality.py`: several machines against a script alone, at and above its best learning rate."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks import _bench
from benchmarks.learning._trainings import Trainings

CASES = {
    "teacher+sgd+constant": ("MLP, SGD, constant rate", 4),
    "teacher+sgd+step_decay": ("MLP, SGD, step decay", 1),
    "teacher+sgd+one_cycle": ("MLP, SGD, one cycle", 2),
    "teacher_batchnorm+sgd+step_decay": ("MLP with BatchNorm, SGD, step decay", 4),
    "teacher_batchnorm+sgd+one_cycle": ("MLP with BatchNorm, SGD, one cycle", 1),
    "teacher+adam+constant": ("MLP, Adam, constant rate", 2),
    "teacher+adam+one_cycle": ("MLP, Adam, one cycle", 4),
    "teacher+rmsprop+step_decay": ("MLP, RMSprop, step decay", 2),
    "teacher+rmsprop_momentum+constant": ("MLP, RMSprop with momentum, constant rate", 4),
    "teacher+muon+constant": ("MLP, Muon, constant rate", 2),
    "teacher+unknown+step_decay": ("MLP, unknown optimizer, step decay", 2),
    "lenet": ("LeNet, Nesterov's SGD, step decay", 4),
}
"""Each script's description, and the multiple of its best rate at which it runs."""

FLEETS = "two", "four"


def describe(results: list[Any], loss_alone: float) -> str:
    losses = [result["loss"] for result in results]
    if num_diverged := np.isnan(losses).sum():
        return f"{num_diverged} of {len(losses)} seeds diverged"
    return f"{fmean(losses) / loss_alone - 1:+.1%}"


def run(arguments: argparse.Namespace, trainings: Trainings, train: Callable[[str, float, str, int], Any]) -> int:
    """Measure all cases, write the table, and return the exit status. `train` simulates or launches a fleet."""
    seeds = {"alone": [0, 1, 2]} | dict.fromkeys(FLEETS, _bench.parse_seeds(arguments))

    def measure_case(script: str) -> dict[str, list[Any]]:
        rate = trainings.tune(script) * CASES[script][1]
        alone = [{"loss": trainings.train_baseline(script, rate, seed)} for seed in seeds["alone"]]
        return {"alone": alone} | {f: [train(script, rate, f, seed) for seed in seeds[f]] for f in FLEETS}

    results = dict(zip(CASES, trainings.map(measure_case, zip(CASES)), strict=True))

    rows = []
    for script, runs in results.items():
        alone = [result["loss"] for result in runs["alone"]]
        rows.append([*CASES[script], _bench.spread(alone), *(describe(runs[fleet], fmean(alone)) for fleet in FLEETS)])
    headings = ["Script", "Multiple of its best rate", "Loss alone", "Two machines", "Four machines"]
    return _bench.finish("quality_stability", arguments, {"seeds": seeds, "cases": results}, headings, rows)
