"""Repeat Figure 11 of the LOSCAR-SGD paper, on strongly heterogeneous data, with drift correction.

The setting and the logical clock are those of `paper.py`. The gradients pass through the server's own averaging. The
figure ends before each weight has been averaged once, and `--drift-correction` begins only in the second sweep, so the
runs continue to round 250. The last variant exchanges gradients in every round, at nine times the traffic.

    python benchmarks/papers/paper_drift.py --data-dir DIR      two minutes
"""

from __future__ import annotations

import math
import sys
from dataclasses import replace
from itertools import islice, product
from pathlib import Path

import torch
from torch import Tensor
from torch.nn.utils import parameters_to_vector

from benchmarks import _bench, _simulated
from benchmarks.papers.paper import FIGURES, Adult, gradient, run, standardized
from loscar.simulation import DRIFT_RATE, DRIFT_STRENGTH
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE, find_due_blocks
from loscar_core.protocol.messages import GradientBlock
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.drift import GradientAverager
from loscar_lab.tasks import ArrayDataset, load_task

SETTING = replace(FIGURES["stress"][0], rounds=250)
REPORTED_ROUNDS = 40, SETTING.rounds
VARIANTS = {
    "blocking": "Blocking",
    "overlap": "Overlap",
    "scheduled": "Overlap with drift correction",
    "always": "The same with an exchange in every round",
}


class CorrectedAdult(Adult):
    """The same problem with corrected gradients. The model is so small that it is one block."""

    def __init__(self, data: ArrayDataset, initial: Tensor, seed: int) -> None:
        super().__init__(data, initial, SETTING, seed)
        self._sums, self._corrections = torch.zeros(2, len(self.batches), len(initial))
        self._counts = torch.zeros(len(self.batches), 1)
        self._server = GradientAverager(len(initial))

    def train(self, model: Tensor, worker: int, steps: int) -> None:
        self._counts[worker] += steps
        total, correction = self._sums[worker], self._corrections[worker]
        for inputs, targets in islice(self.batches[worker], steps):
            own = gradient(model, inputs, targets)
            total += own
            model.sub_(own + correction, alpha=self.lr)

    def exchange(self) -> None:
        payloads = [encode(mean, GRADIENT_DTYPE) for mean in (self._sums / self._counts).numpy()]
        self._sums.zero_()
        self._counts.zero_()
        peers = set(range(len(payloads)))
        for worker, payload in enumerate(payloads):
            self._server.add(worker, GradientBlock(0, payload), peers)
        for workers, reply in self._server.average(0, peers):
            if not reply.values:
                self._corrections[list(workers)] = 0
                continue
            mean = decode(reply.values, GRADIENT_DTYPE, len(self.start))
            for worker in workers:
                own = decode(payloads[worker], GRADIENT_DTYPE, mean.size)
                self._corrections[worker].lerp_(DRIFT_STRENGTH * torch.from_numpy(mean - own), DRIFT_RATE)


def train(data_dir: Path | None, variant: str, seed: int) -> list[dict[str, float]]:
    """Return the metrics after each of `REPORTED_ROUNDS`."""
    task = load_task("a9a", data_dir)
    initial = parameters_to_vector(task.make_model(seed).parameters()).detach()
    problem = CorrectedAdult(standardized(task.train), initial, seed)
    count = math.ceil(SETTING.density * len(initial))
    curve = []
    for number, metrics in enumerate(
        run(problem, SETTING, variant if variant == "blocking" else "delay-corrected", seed)
    ):
        curve.append(metrics)
        plan = RoundPlan(number, RoundKind.TRAIN, SelectionKind.RANDOM, count, WireDtype.FLOAT32)
        is_scheduled = variant == "scheduled" and find_due_blocks(plan, number - 1, len(initial), num_blocks=1)
        if is_scheduled or (variant == "always" and number > 0):
            problem.exchange()
    return [curve[number] for number in REPORTED_ROUNDS]


def main() -> int:
    arguments = _simulated.parser(__doc__, seeds="0,1,2").parse_args()
    seeds = _bench.parse_seeds(arguments)
    runs = {name: _simulated.run_cases(train, [(name, seed) for seed in seeds], arguments) for name in VARIANTS}
    columns = list(product(range(len(REPORTED_ROUNDS)), ("accuracy", "loss")))
    headings = ["Variant", *(f"{metric}, round {REPORTED_ROUNDS[index]}" for index, metric in columns)]
    rows = [
        [label, *(_bench.spread([result[index][metric] for result in runs[name]]) for index, metric in columns)]
        for name, label in VARIANTS.items()
    ]
    return _bench.finish("paper_drift", arguments, {"seeds": seeds, "runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
