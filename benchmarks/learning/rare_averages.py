"""Simulate models of real size on home lines, where one average of the model takes hundreds of steps.

The long scripts stand for a model of 100 million parameters: the links and the CPUs are charged for that many values.
The first machine is beside the server. Each other one has 10 Mbit/s of upload and 50 of download, so one average in
int2 takes 21 s. A case sets the duration of a step, and thereby the steps in that time. LOSCAR has its default
settings, except that all machines start together, and that the rounds and buckets are scaled to these tiny models.

DiLoCo averages in float32 after that many steps, which needs 15 times the upload. SparseLoCo gets the bits that the
line could carry. For each case, the first seed chooses the outer rate and momentum of DiLoCo, and the learning rate of
SparseLoCo. The speedup to an equal loss is defined as in `thin_link.py`, and excludes the time for the final exchange.

    python benchmarks/learning/rare_averages.py                       over two hours on two cores
    python benchmarks/learning/rare_averages.py --peers 2:256         DiLoCo and SparseLoCo only in this case
    python benchmarks/learning/rare_averages.py --reuse-baselines     LOSCAR, and the baselines that are not recorded
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from benchmarks import _bench, _tables
from benchmarks.learning import _diloco, _simulation, _sparseloco, _trainings, quality
from benchmarks.learning._scripts import LONG_SCRIPTS, Recipe, make_recipe
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.protocol import round_plan
from loscar_core.protocol.buckets import Bucket, make_buckets
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.server.aggregation import autotune
from loscar_core.server.coordination import link_verdict

NUM_PARAMETERS, UPLOAD_BITS_PER_S, DOWNLOAD_FACTOR = 100_000_000, 10_000_000, 5
BITS_PER_AVERAGE = 8 * payload_size(WireDtype.INT2, NUM_PARAMETERS)
MAX_SWEEP_LENGTH = 8
PEERS = {"diloco": "DiLoCo", "sparseloco": "SparseLoCo"}
HELD_OUT = "long_ngram"
"""Never choose a rule or a constant by the results of this script."""


class Case(NamedTuple):
    """A number of equal machines, and the steps that each of them takes while its line carries one average in int2."""

    machines: int
    interval: int

    def __str__(self) -> str:
        return f"{self.machines}:{self.interval}"


CASES = {str(case): case for case in (Case(2, 64), Case(2, 256), Case(2, 512), Case(4, 128), Case(8, 64))}


@contextmanager
def divide_like_large_model(size: int) -> Iterator[None]:
    """Give the rounds of a model with `size` parameters the structure that a large model's have.

    The outer step needs whole rows, so a round is one bucket. Turns have no outer step, and need many buckets.
    """

    def make_small_buckets(count: int, buffer_size: int, sizes: TransferSizes, large: int | None) -> tuple[Bucket, ...]:
        return make_buckets(count, buffer_size, sizes, large or sizes.alignment)

    has_large_buckets = property(lambda tuner: tuner.turns.count == 1, lambda _tuner, _value: None)
    first_bytes = payload_size(WireDtype.INT4, size) / MAX_SWEEP_LENGTH
    with (
        mock.patch.multiple(autotune, MAX_SWEEP_LENGTH=MAX_SWEEP_LENGTH, INITIAL_ROUND_BYTES=first_bytes),
        mock.patch.object(autotune.AutoTuner, "has_large_buckets", has_large_buckets, create=True),
        mock.patch.object(round_plan, "make_buckets", make_small_buckets),
    ):
        yield


def simulate(make: Callable[[], Recipe], case: Case, seed: int) -> dict[str, float]:
    """Return the result of `_simulation.simulate`, with the fraction of the last machine's upload that it has used."""
    recipe = make()
    run_s = BITS_PER_AVERAGE / UPLOAD_BITS_PER_S / case.interval * recipe.steps / case.machines
    link = f"rtt=40ms,up={UPLOAD_BITS_PER_S}bit,down={DOWNLOAD_FACTOR * UPLOAD_BITS_PER_S}bit"
    size = sum(parameter.numel() for parameter in recipe.model.parameters())
    with divide_like_large_model(size), mock.patch.object(link_verdict, "must_wait", return_value=False):
        result = _simulation.simulate(make, (1,) * case.machines, seed, run_s, link, NUM_PARAMETERS / size)
    return result | {"use": 8 * result["upload_bytes"] / UPLOAD_BITS_PER_S / (result["seconds"] or math.inf)}


def measure_peers(
    trainings: _trainings.Trainings, data: Path, seeds: list[int], script: str, case: Case
) -> dict[str, Any]:
    """Return the losses of DiLoCo and SparseLoCo at their best settings, and those settings."""
    make = partial(make_recipe, script, data)
    bits = BITS_PER_AVERAGE / NUM_PARAMETERS * make().steps / case.machines / case.interval

    def train_diloco(settings: _diloco.Settings, seed: int = 0) -> float:
        function = partial(_diloco.train, make, seed, *case, settings)
        loss = trainings.compute("-".join(map(str, ("diloco", script, *case, *settings, seed))), function)
        return float(np.nan_to_num(loss, nan=math.inf))

    def train_sparseloco(rate: float, seed: int = 0) -> float:
        function = partial(_sparseloco.train, script, data, seed, rate, case.machines, bits)
        return float(trainings.compute("-".join(map(str, ("sparseloco", script, *case, rate, seed))), function))

    settings, rate = _diloco.find_best_settings(train_diloco), _trainings.find_best_rate(train_sparseloco)
    return {
        "diloco": {"settings": settings, "losses": [train_diloco(settings, seed) for seed in seeds]},
        "sparseloco": {"settings": [rate], "losses": [train_sparseloco(rate, seed) for seed in seeds]},
    }


def find_speedups(result: dict[str, Any], case: Case, curve: list[float]) -> list[float]:
    """Return the speedups to an equal loss of LOSCAR and of the result's peers, given the script's losses alone."""
    loss, share = (fmean(run[name] for run in result["loscar"]) for name in ("loss", "share"))
    others = (quality.equivalent_length(fmean(result[name]["losses"]), curve) for name in PEERS if name in result)
    return [quality.equivalent_length(loss, curve) / share, *(case.machines * length for length in others)]


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--scripts", nargs="+", choices=LONG_SCRIPTS, default=list(LONG_SCRIPTS))
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="MACHINES:STEPS")
    parser.add_argument("--peers", nargs="*", choices=CASES, default=list(CASES), help="cases that also run the peers")
    parser.add_argument("--reuse-baselines", action="store_true", help="keep the recorded runs without LOSCAR")
    _trainings.add_options(parser)
    arguments = parser.parse_args()
    seeds = _bench.parse_seeds(arguments)
    data = quality.prepare_data(arguments.data_dir)
    trainings = _trainings.Trainings(arguments, data)
    recorded = _tables.load("rare_averages") if arguments.reuse_baselines else {"alone": {}, "cases": {}}

    def measure_curve(script: str) -> Any:
        if script in recorded["alone"]:
            return recorded["alone"][script]
        train = partial(trainings.train_baseline, script, 1.0)
        return [fmean(train(seed, length=length) for seed in quality.SEEDS_ALONE) for length in quality.LENGTHS]

    def measure(name: str, script: str) -> dict[str, Any]:
        case, peers = CASES[name], recorded["cases"].get(name, {}).get(script, {})
        if name in arguments.peers and not PEERS.keys() <= peers.keys():
            peers = measure_peers(trainings, data, seeds, script, case)
        run = partial(simulate, partial(make_recipe, script, data), case)
        prefix = f"rare-{script}-{case.machines}-{case.interval}"
        return {**peers, "loscar": [trainings.compute(f"{prefix}-{seed}", partial(run, seed)) for seed in seeds]}

    scripts = arguments.scripts
    curves = dict(zip(scripts, trainings.map(measure_curve, zip(scripts)), strict=True))
    results = iter(trainings.map(measure, product(arguments.cases, scripts)))
    cases = {name: {script: next(results) for script in scripts} for name in arguments.cases}

    rows = []
    for name, by_script in cases.items():
        speedups = [find_speedups(result, CASES[name], curves[script]) for script, result in by_script.items()]
        uses = [fmean(run["use"] for run in result["loscar"]) for result in by_script.values()]
        labels = [str(LONG_SCRIPTS[s].__doc__).partition(",")[0] + " (held out)" * (s == HELD_OUT) for s in scripts]
        means = "Geometric mean", map(geometric_mean, zip(*speedups, strict=True)), fmean(uses)
        for label, values, use in (*zip(labels, speedups, uses, strict=True), means):
            own, *others = (f"{value:.2f}" for value in values)
            rows.append([*CASES[name], label, own, *(others or ["–"] * len(PEERS)), f"{use:.0%}"])
    headings = ["Machines", "Steps for each average", "Script", "LOSCAR", *PEERS.values(), "Upload in use"]
    return _bench.finish("rare_averages", arguments, {"seeds": seeds, "alone": curves, "cases": cases}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
