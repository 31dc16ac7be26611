"""Measure the speedup to an equal loss of several machines, against each script alone at its best learning rate.

If one machine needs the fraction f of a script's steps, with a complete schedule, to end as low as k machines, their
speedup to an equal loss is k f. It excludes all overhead. The benchmark runs each script alone at 1, ½, ¼ and ⅛ of its
steps, and interpolates in log f. A lower loss than the script's counts as k, and so does a difference within the range
of one machine's seeds.

The first seed selects each script's rate from a grid with factors of two. Three scripts also run at a tenth of that
rate, and three others are held out from all tuning. The last column is synchronous data parallelism at its own best
rate, or at a tenth of it. It shows what the larger batch of several machines costs without any delay.

The fleets run in the simulator, so the same arguments give the same table. With `--launch`, they are real processes
that emulate machines by sleeping. Lower `--jobs` if the cores are then never idle: machines that wait for a core report
a high sync overhead, so the server averages less often, and the losses rise.

Each run saves its result in `--runs`, and is not repeated while that file exists. The benchmark downloads CIFAR-10,
MNIST, tiny Shakespeare and Pythia-14M.

    python benchmarks/learning/quality.py                                  25 minutes on two cores
    python benchmarks/learning/quality.py --reuse-baselines                only the fleets, after a change of the rule
    python benchmarks/learning/quality.py --stability                      up to four times the best rate
    python benchmarks/learning/quality.py --launch --fleets topk join50    other fleets, with a result of their own
"""

from __future__ import annotations

import argparse
import math
import shlex
import statistics
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from benchmarks import _bench, _tables
from benchmarks.learning import _stability, _trainings
from benchmarks.learning._runs import FLEETS, Fleet
from benchmarks.learning._scripts import HELD_OUT, SCRIPTS, VOCABULARY
from loscar_lab.tasks import load_task
from loscar_lab.tasks.charlm import CharLm
from loscar_lab.tasks.download import resolve_data_dir
from loscar_lab.tasks.registry import download_task

PRETRAINED = "EleutherAI/pythia-14m"
LENGTHS = 1.0, 0.5, 0.25, 0.125
SEEDS_ALONE = 0, 1, 2
"""The runs alone always have these seeds, because they are cheap and measure the spread."""

LOW_RATE_SCRIPTS = "cnn", "gpt", "finetune"
LOW_RATE_FACTOR = 0.1
MAX_SHARE_EXCESS = 1.25

DEFAULT_FLEETS = ["two", "four", "eight"]
DATA_PARALLEL, NUM_PARALLEL_MACHINES = "data_parallel", 8
COLUMNS = FLEETS | {DATA_PARALLEL: Fleet("Eight, data parallelism", (1,) * NUM_PARALLEL_MACHINES)}


def prepare_data(data_dir: Path | None) -> Path:
    """Write images of half the size, tokenized text, and Pythia with only the text's most frequent tokens."""
    directory = resolve_data_dir(data_dir) / "quality"
    if (directory / "pythia").exists():
        return directory
    from transformers import AutoModelForCausalLM, AutoTokenizer

    directory.mkdir(parents=True, exist_ok=True)
    for name in ("cifar10", "mnist"):
        download_task(name, data_dir)
        task = load_task(name, data_dir=data_dir)
        images = {
            split: (functional.avg_pool2d(dataset.inputs[:20_000].float(), 2).byte(), dataset.targets[:20_000].clone())
            for split, dataset in (("train", task.train), ("validation", task.test))
        }
        torch.save(images, directory / f"{name}.pt")

    download_task("charlm", data_dir)
    text = CharLm.files[0].find(data_dir).read_text(encoding="ascii")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False)["input_ids"])
    frequent = tokens.bincount().argsort(descending=True, stable=True)[:VOCABULARY].sort().values
    ranks = torch.searchsorted(frequent, tokens[torch.isin(tokens, frequent)])
    for name, codes in (("tokens", ranks.short()), ("characters", torch.tensor(list(text.encode())).short())):
        is_validation = torch.arange(len(codes)) // 256 % 10 == 0
        torch.save({"train": codes[~is_validation], "validation": codes[is_validation]}, directory / f"{name}.pt")
    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype="float32", use_cache=False)
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight.data = layer.weight.data[frequent]
    model.config.vocab_size = VOCABULARY
    model.save_pretrained(directory / "pythia")
    return directory


def equivalent_length(loss: float, losses_alone: Sequence[float]) -> float:
    """Return the fraction of its steps with which a script alone reaches `loss`, given its losses at `LENGTHS`.

    The last interval is extended to a sixteenth of the steps, which is also the result for a run that has diverged.
    """
    curve = np.minimum.accumulate(losses_alone[::-1])[::-1]  # A longer run is not needed if a shorter one ends lower.
    losses = [*curve, 2 * curve[-1] - curve[-2]]
    exponents = np.log2([*LENGTHS, LENGTHS[-1] / 2])
    return float(2 ** np.interp(np.nan_to_num(loss, nan=math.inf), losses, exponents))


@dataclass(frozen=True)
class Case:
    """The results of one script at one learning rate.

    Attributes:
        rate: Factor for the rate that the script states.
        alone: For each of `LENGTHS`, the loss of each seed on one machine.
        runs: For each fleet, the result of each seed. `DATA_PARALLEL` counts as a fleet.
    """

    script: str
    rate: float
    is_low_rate: bool
    alone: list[list[float]]
    runs: dict[str, list[dict[str, Any]]]

    @property
    def label(self) -> str:
        description = str(SCRIPTS[self.script].__doc__)
        if self.is_low_rate:
            return f"{description.partition(',')[0]}, a tenth of the rate"
        return f"{description} (held out)" if self.script in HELD_OUT else description

    def mean_loss(self, fleet: str) -> float:
        return statistics.fmean(run["loss"] for run in self.runs[fleet])

    def speedup(self, fleet: str, *, allows_spread: bool = True) -> float:
        """Return the fleet's speedup to an equal loss."""
        curve = [statistics.fmean(losses) for losses in self.alone]
        loss = self.mean_loss(fleet)
        throughput = COLUMNS[fleet].ideal_speedup
        share = statistics.fmean(run["share"] for run in self.runs[fleet])
        if share * throughput > MAX_SHARE_EXCESS:  # The server has kept a machine out, as for a slow link.
            throughput = 1 / share
        if allows_spread and loss - curve[0] <= np.ptp(self.alone[0]):
            return throughput
        return throughput * equivalent_length(loss, curve)

    def describe(self, fleet: str) -> str:
        return f"{self.speedup(fleet):.2f} ({self.mean_loss(fleet) / statistics.fmean(self.alone[0]) - 1:+.1%})"


def load_recorded_cases() -> dict[tuple[str, bool], Case]:
    """Return the cases in `benchmarks/results/quality.json`, by their script and whether their rate is low."""
    cases = [Case(**fields) for fields in _tables.load("quality")["cases"]]
    return {(case.script, case.is_low_rate): case for case in cases}


def report(cases: Sequence[Case], arguments: argparse.Namespace) -> int:
    """Write the tables, and return the exit status."""
    fleets = list(cases[0].runs)
    speedups = {fleet: [case.speedup(fleet) for case in cases] for fleet in fleets}
    means = {fleet: statistics.geometric_mean(speedups[fleet]) for fleet in fleets}
    strict = [statistics.geometric_mean(case.speedup(fleet, allows_spread=False) for case in cases) for fleet in fleets]
    summary = {
        "**Geometric mean**": means.values(),
        "**Worst script**": map(min, speedups.values()),
        "Geometric mean without the allowance for seeds": strict,
        "Ideal": (COLUMNS[fleet].ideal_speedup for fleet in fleets),
    }
    rows = [[case.label, *map(case.describe, fleets)] for case in cases]
    rows += [[label, *(f"{value:.2f}" for value in values)] for label, values in summary.items()]

    alone = {
        "headings": ["Script", "Factor on its rate", "All steps", "½", "¼", "⅛"],
        "rows": [[case.label, f"{case.rate:g}", *(_bench.spread(x, digits=4) for x in case.alone)] for case in cases],
    }
    record = {
        "seeds": _bench.parse_seeds(arguments),
        "speedups": speedups,
        "cases": [asdict(case) for case in cases],
        "tables": {"alone": alone},
    }
    is_default = arguments.fleets == DEFAULT_FLEETS and not arguments.launch
    name = "quality" if is_default else "_".join(["quality", *arguments.fleets])
    return _bench.finish(name, arguments, record, ["Script", *(COLUMNS[f].label for f in fleets)], rows)


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, default=DEFAULT_FLEETS)
    parser.add_argument("--stability", action="store_true", help="measure the stability table instead")
    parser.add_argument("--launch", action="store_true", help="run real processes instead of the simulator")
    parser.add_argument("--launch-options", type=shlex.split, default=[], help="for example '--outer-step off'")
    parser.add_argument("--reuse-baselines", action="store_true", help="keep the recorded runs without LOSCAR")
    _trainings.add_options(parser)
    arguments = parser.parse_args()
    needs_launch = arguments.launch_options or any(FLEETS[f].options or FLEETS[f].joins_at for f in arguments.fleets)
    if needs_launch and not arguments.launch:
        parser.error("--launch-options and the fleets with top-k messages or a late join need --launch")
    seeds = _bench.parse_seeds(arguments)
    trainings = _trainings.Trainings(arguments, prepare_data(arguments.data_dir))
    train = partial(trainings.launch, options=arguments.launch_options) if arguments.launch else trainings.simulate

    def measure_baselines(script: str, factor: float) -> Case:
        rate = factor * trainings.tune(script)
        alone = [[trainings.train_baseline(script, rate, seed, length=x) for seed in SEEDS_ALONE] for x in LENGTHS]
        if not np.isfinite(alone).all():
            sys.exit(f"{script} diverges alone at {rate:g} times its rate, so it cannot serve as a baseline")
        runs = {}
        if "eight" in arguments.fleets:
            machines = NUM_PARALLEL_MACHINES
            parallel_rate = factor * trainings.tune(script, machines)
            losses = (trainings.train_baseline(script, parallel_rate, seed, machines=machines) for seed in seeds)
            runs[DATA_PARALLEL] = [{"loss": loss, "share": 1 / machines, "rate": parallel_rate} for loss in losses]
        return Case(script, rate, factor < 1, alone, runs)

    def measure_case(script: str, factor: float) -> Case:
        if arguments.reuse_baselines:
            case = load_recorded_cases()[script, factor < 1]
        else:
            case = measure_baselines(script, factor)
        runs = {fleet: [train(script, case.rate, fleet, seed) for seed in seeds] for fleet in arguments.fleets}
        if "eight" in runs:
            runs[DATA_PARALLEL] = case.runs[DATA_PARALLEL]
        return replace(case, runs=runs)

    if arguments.stability:
        return _stability.run(arguments, trainings, train)
    tuned = trainings.map(measure_case, [(script, 1.0) for script in arguments.scripts])
    low = trainings.map(measure_case, [(s, LOW_RATE_FACTOR) for s in arguments.scripts if s in LOW_RATE_SCRIPTS])
    return report([*tuned, *low], arguments)


if __name__ == "__main__":
    sys.exit(main())
