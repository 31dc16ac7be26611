"""Runs the trainings of the learning benchmarks on all cores, and saves each result so that it is computed once."""

from __future__ import annotations

import argparse
import copy
import json
import math
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks import _bench
from benchmarks.learning import _scripts
from benchmarks.learning._runs import FLEETS, train_once
from benchmarks.learning._simulation import LOCAL_LINK, simulate, train_data_parallel
from loscar_core.compression.codecs import load_kernels

MAX_RATE_FACTOR = 64

PACE_S = 10.0
"""A run on k machines takes k times as long as this, so that real machines can share a core."""


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data-dir", type=Path, help="directory of the datasets")
    parser.add_argument("--runs", type=Path, default=Path("runs", f"quality-{_bench.commit()}"), help="%(default)s")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="simultaneous runs (default %(default)s)")


def find_best_rate(measure_loss: Callable[[float], float], rate: float = 1.0) -> float:
    """Return a factor for a script's rate at which the loss is lower than at half and at twice that factor."""
    while 1 / MAX_RATE_FACTOR < rate < MAX_RATE_FACTOR:
        best = min(rate, rate / 2, rate * 2, key=lambda factor: np.nan_to_num(measure_loss(factor), nan=math.inf))
        if best == rate:
            break
        rate = best
    return rate


def _prepare_process() -> None:
    threadpool_limits(1)  # The rounding of a sum depends on the number of threads.
    load_kernels()


def _call(function: Callable[[], Any]) -> Any:
    return function()


class Trainings:
    """Trains the scripts of `_scripts.py`. In all methods, `rate` multiplies a script's learning rate.

    Several threads may call the methods, but not for the same unsaved result.

    Args:
        arguments: The options of `add_options`.
        data: The result of `quality.prepare_data`.
    """

    def __init__(self, arguments: argparse.Namespace, data: Path) -> None:
        self._data = data.absolute()
        self._runs: Path = arguments.runs
        self._runs.mkdir(parents=True, exist_ok=True)
        self._jobs = arguments.jobs
        self._prefix = ""
        self._wrap: Callable[[Callable[[], Any]], Any] = _call
        self._pool = ProcessPoolExecutor(self._jobs, multiprocessing.get_context("spawn"), _prepare_process)

    def variant(self, name: str, wrap: Callable[[Callable[[], Any]], Any]) -> Trainings:
        """Return trainings with results of their own, each of which is computed by `wrap(function)`."""
        variant = copy.copy(self)
        variant._prefix = f"{name}-"
        variant._wrap = wrap
        return variant

    def map(self, function: Callable[..., Any], cases: Iterable[tuple[Any, ...]]) -> list[Any]:
        """Return `function(*case)` for each case, with as many calls at a time as `--jobs` allows."""
        with ThreadPoolExecutor(self._jobs) as threads:
            return list(threads.map(lambda case: function(*case), cases))

    def compute(self, name: str, function: Callable[[], Any]) -> Any:
        """Return the saved result with this name, or else call `function` in another process and save its result."""
        saved = self._runs / f"{self._prefix}{name}.json"
        if not saved.exists():
            saved.write_text(json.dumps(self._pool.submit(self._wrap, function).result()))
            print(saved.stem, saved.read_text(), file=sys.stderr)
        return json.loads(saved.read_text())

    def train_baseline(self, script: str, rate: float, seed: int, *, length: float = 1.0, machines: int = 1) -> float:
        """Return the loss of the script alone, or on several machines with synchronous data parallelism."""
        make_recipe = partial(_scripts.make_recipe, script, self._data, rate, length)
        name = f"baseline-{script}-{rate:g}-{machines}-{length:g}-{seed}"
        return float(self.compute(name, partial(train_data_parallel, make_recipe, machines, seed)))

    def tune(self, script: str, machines: int = 1) -> float:
        """Return the best rate for `train_baseline` with seed 0."""
        first = 1.0 if machines == 1 else 2 * self.tune(script)
        return find_best_rate(lambda rate: self.train_baseline(script, rate, 0, machines=machines), first)

    def simulate(self, script: str, rate: float, fleet: str, seed: int, run_s: float = 0.0, link: str = "") -> Any:
        """Return the result of `_simulation.simulate` on a fleet of `FLEETS`, by default with its own link."""
        machines = FLEETS[fleet]
        run_s = run_s or PACE_S * len(machines.speeds)
        link = link or (machines.describe_link(run_s) if machines.rtt_ms else LOCAL_LINK)
        make_recipe = partial(_scripts.make_recipe, script, self._data, rate)
        name = f"simulated-{script}-{rate:g}-{fleet}-{seed}-{run_s:g}-{link}"
        return self.compute(name, partial(simulate, make_recipe, machines.speeds, seed, run_s, link))

    def launch(
        self, script: str, rate: float, fleet: str, seed: int, run_s: float = 0.0, options: Sequence[str] = ()
    ) -> Any:
        """Return the result of real processes under `loscar launch`, which gets `options`, and `loscar join`."""
        run_s = run_s or PACE_S * len(FLEETS[fleet].speeds)
        directory = self._runs / "".join([f"launched-{script}-{rate:g}-{fleet}-{seed}-{run_s:g}", *options])
        command = [sys.executable, _scripts.__file__, script, *map(str, (self._data, seed, rate, 1.0))]
        return train_once(command, FLEETS[fleet], options, directory, run_s)
