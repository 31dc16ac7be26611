"""Measure what further machines gain if their links carry only a few bits per parameter during the whole run.

The first machine runs `loscar launch`. Each other machine has its own emulated link, with three times as much download
as upload. Everything crosses that link, including TLS, the link's measurement and the heartbeats, and is counted there.

The speedup to an equal loss is f / s if the script alone needs the fraction f of its steps for the run's loss, and the
first machine has computed the fraction s of the batches. Unlike in `quality.py`, the seeds' spread is not allowed for.
It excludes the time for skipping, synchronizing and the end, which `speedup/headline.py` includes.

    python benchmarks/learning/thin_link.py            the table for 8 bits, with SparseLoCo at its own best rate
    python benchmarks/learning/thin_link.py --sweep --scripts mixer ngram --seeds 0      speedup against bandwidth
"""

from __future__ import annotations

import argparse
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from benchmarks import _bench
from benchmarks.learning import _scripts, _sparseloco, quality
from benchmarks.learning._runs import Fleet, train_once
from benchmarks.learning._trainings import add_options, find_best_rate

DEFAULT_SCRIPTS = ["gpt", "finetune", "mixer", "ngram"]
"""These have at least 100,000 parameters. The budget of a smaller model would not even cover the heartbeats."""

BITS, DOWNLOAD_FACTOR = 8, 3
OVERHEAD_FACTOR = 1.25
"""A run takes about this much longer than its share of the script, which must not raise its budget of bits."""

SWEPT_BITS = 2, 8, 32, 128


class Setup(NamedTuple):
    """A fleet whose links can upload `bits` bits per parameter in the whole run."""

    machines: int = 2
    bits: float = BITS
    selection: str = "auto"
    joins_at: float = 0.0


SETUPS = {"two": Setup(), "four": Setup(machines=4), "late": Setup(joins_at=0.3)}
LABELS = {
    "two": "Two machines",
    "four": "Four machines",
    "late": "Second joins at 30%",
    "sparseloco": "SparseLoCo, two",
}


class Script:
    """Trains one script at its best learning rate, alone and on fleets."""

    def __init__(self, name: str, arguments: argparse.Namespace) -> None:
        self.name = name
        self._arguments = arguments
        self._data = quality.prepare_data(arguments.data_dir).absolute()
        self._seeds = _bench.parse_seeds(arguments)
        parameters = _scripts.make_recipe(name, self._data).model.parameters()
        self.num_parameters = sum(p.numel() for p in parameters if p.requires_grad)
        self._rate = find_best_rate(lambda rate: self._train_alone(rate, 1.0, 0)["loss"])
        alone = [[self._train_alone(self._rate, length, seed) for seed in self._seeds] for length in quality.LENGTHS]
        self._curve = [statistics.fmean(run["loss"] for run in runs) for runs in alone]
        self._steps = alone[0][0]["steps"]
        self._compute_s = alone[0][0]["seconds"]

    def _command(self, file: str, *values: float) -> list[str]:
        return [sys.executable, file, self.name, str(self._data), *map(str, values)]

    def _train_alone(self, rate: float, length: float, seed: int) -> Any:
        directory = self._arguments.runs / f"{self.name}-{rate:g}-alone-{length:g}-{seed}"
        return train_once(self._command(_scripts.__file__, seed, rate, length), None, [], directory, 0.0)

    def measure(self, setup: Setup) -> dict[str, Any]:
        """Return the speedups of a fleet, and the mean bits per parameter that a link has carried in each direction."""
        sleep_s = self._arguments.seconds
        run_s = OVERHEAD_FACTOR * (sleep_s + self._compute_s / setup.machines)
        upload = setup.bits * self.num_parameters / run_s
        link = f"rtt=10ms,up={upload:.0f}bit,down={DOWNLOAD_FACTOR * upload:.0f}bit"
        fleet = Fleet("", speeds=(1,) * setup.machines, joins_at=setup.joins_at, link=link)
        # Without the script's length, a machine would wait long before it is allowed to send dense messages.
        options = [] if setup.selection == "auto" else ["--selection", setup.selection, "--steps", str(self._steps)]
        runs = []
        for seed in self._seeds:
            directory = self._arguments.runs / "-".join(map(str, (self.name, "thin", *setup, sleep_s, seed)))
            command = self._command(_scripts.__file__, seed, self._rate, 1.0)
            runs.append(train_once(command, fleet, options, directory, float(sleep_s)))

        means = {name: statistics.fmean(run[name] for run in runs) for name in ("loss", "share")}
        length = quality.equivalent_length(means["loss"], self._curve)
        link_bytes = [totals for run in runs for totals in run["link_bytes"]]
        return {
            "speedup": length / means["share"],
            "bits": [8 * statistics.fmean(totals) / self.num_parameters for totals in zip(*link_bytes, strict=True)],
            "runs": runs,
        }

    def measure_sparseloco(self) -> dict[str, Any]:
        def train(factor: float, seed: int) -> float:
            directory = self._arguments.runs / f"{self.name}-{factor * self._rate:g}-sparseloco-{seed}"
            command = self._command(_sparseloco.__file__, seed, factor * self._rate, 2, BITS)
            return float(train_once(command, None, [], directory, 0.0)["loss"])

        factor = find_best_rate(partial(train, seed=0))
        losses = [train(factor, seed) for seed in self._seeds]
        speedup = 2 * quality.equivalent_length(statistics.fmean(losses), self._curve)
        return {"speedup": speedup, "bits": [BITS, BITS], "rate_factor": factor, "losses": losses}


def compare_fleets(scripts: list[Script], pool: ThreadPoolExecutor, arguments: argparse.Namespace) -> int:
    def measure(fleet: str, script: Script) -> dict[str, Any]:
        return script.measure(SETUPS[fleet]) if fleet in SETUPS else script.measure_sparseloco()

    rows, cases, means = [], {}, {}
    for fleet in arguments.fleets:
        cases[fleet] = dict(zip(arguments.scripts, pool.map(partial(measure, fleet), scripts), strict=True))
        for name, case in cases[fleet].items():
            label = str(_scripts.SCRIPTS[name].__doc__).partition(",")[0] + " (held out)" * (name in _scripts.HELD_OUT)
            rows.append([LABELS[fleet], label, f"{case['speedup']:.2f}", *(f"{x:.1f}" for x in case["bits"])])
        means[fleet] = statistics.geometric_mean(case["speedup"] for case in cases[fleet].values())
        rows.append([LABELS[fleet], "**Geometric mean**", f"**{means[fleet]:.2f}**", "", ""])
    headings = ["Fleet", "Script", "Speedup to an equal loss", "Bits up", "Bits down"]
    record = {"seeds": _bench.parse_seeds(arguments), "means": means, "cases": cases}
    return _bench.finish("thin_link", arguments, record, headings, rows)


def sweep_bandwidth(scripts: list[Script], pool: ThreadPoolExecutor, arguments: argparse.Namespace) -> int:
    selections = {"range": "Dense messages only", "topk": "Top-k messages only"}
    futures = {
        (selection, bits): [pool.submit(script.measure, Setup(bits=bits, selection=selection)) for script in scripts]
        for selection, bits in product(selections, SWEPT_BITS)
    }
    curves = {
        label: [
            statistics.geometric_mean(f.result()["speedup"] for f in futures[selection, bits]) for bits in SWEPT_BITS
        ]
        for selection, label in selections.items()
    }
    rows = [[label, *(f"{speedup:.2f}" for speedup in curve)] for label, curve in curves.items()]
    record = {
        "scripts": arguments.scripts,
        "seeds": _bench.parse_seeds(arguments),
        "bits": SWEPT_BITS,
        "curves": curves,
    }
    return _bench.finish("bandwidth", arguments, record, ["Bits of upload per parameter", *map(str, SWEPT_BITS)], rows)


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--scripts", nargs="+", choices=_scripts.SCRIPTS, default=DEFAULT_SCRIPTS)
    parser.add_argument("--fleets", nargs="+", choices=LABELS, default=list(LABELS))
    parser.add_argument("--sweep", action="store_true", help="measure two machines at several bandwidths instead")
    add_options(parser)
    parser.set_defaults(jobs=2)
    parser.add_argument("--seconds", type=int, default=30, help="sleep per machine in a run (default %(default)s)")
    arguments = parser.parse_args()
    scripts = [Script(name, arguments) for name in arguments.scripts]
    with ThreadPoolExecutor(arguments.jobs) as pool:
        return (sweep_bandwidth if arguments.sweep else compare_fleets)(scripts, pool, arguments)


if __name__ == "__main__":
    sys.exit(main())
