"""Measure how close the default comes to the best setting for workers with different data.

Four workers train with the default method, its outer step and int4 values, for 600 steps of the fastest worker and
with a cosine schedule. A step takes 40 ms, so a weight is averaged about every 10 steps at a round trip of 100 ms, and
every 60 steps at 600 ms. The runs use the server's and the workers' own code under the simulator's virtual clock.

The other settings weight the workers by their speeds, weight them equally, or correct the drift from the start.
The language model reads plays, Python code, reference prose and C headers. Never choose a constant by its results.

    python benchmarks/learning/drift.py --data-dir DIR      20 minutes on two cores, and twice that with all --fleets
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import cache, partial
from itertools import product
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks import _bench, _simulated
from benchmarks.learning.quality import prepare_data
from loscar_cli.link_spec import LinkSpec
from loscar_core.compression.codecs import load_kernels
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_lab.simulator.evaluator import Evaluator
from loscar_lab.simulator.simulator import Simulation, SimulationPlan
from loscar_lab.simulator.worker_state import SimulatedWorker
from loscar_lab.tasks import ArrayDataset, Task
from loscar_lab.tasks.models import Gpt

STEPS, STEP_S = 600, 0.04
FLEETS = {
    "slow": (600, "equal"),
    "unequal": (100, "unequal"),
    "fast": (100, "equal"),
    "slow-unequal": (600, "unequal"),
}
"""Each fleet's round trip in ms, and its speeds."""

SPEEDS = {"equal": (1, 1, 1, 1), "unequal": (1, 0.5, 0.25, 0.25)}
PARTITIONS = {"iid": "Shuffled", "by-label": "By label", "dirichlet:0.1": "Dirichlet 0.1"}
SETTINGS: dict[str, dict[str, Any]] = {
    "default": {},
    "adaptive": {"aggregation": Aggregation.ADAPTIVE},
    "equal": {"aggregation": Aggregation.EQUAL},
    "corrected": {"drift_correction": True},
}
RATES = {
    "MNIST": {"Adam": 2e-3, "SGD": 0.02},
    "CIFAR-10": {"Adam": 2e-3, "SGD": 0.02},
    "Text": {"Adam": 5e-3, "SGD": 0.05},
}
CONTEXT, WINDOWS_PER_TEXT = 16, 15_000


def make_mlp() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(196, 128), nn.ReLU(), nn.Linear(128, 10))


def make_cnn() -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, outputs in ((3, 16), (16, 32)):
        layers += [nn.Conv2d(inputs, outputs, 3, stride=2, padding=1), nn.GroupNorm(4, outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(512, 64), nn.ReLU(), nn.Linear(64, 10))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "MNIST": make_mlp,
    "CIFAR-10": make_cnn,
    "Text": partial(Gpt, 128, context=CONTEXT, width=48, layers=1, heads=2),
}


def read_texts(data: Path) -> list[bytes]:
    """Return four kinds of text. Three come with Python and NumPy, so the losses depend a little on their versions."""

    def concatenate(directory: Path, pattern: str) -> bytes:
        return b"".join(path.read_bytes() for path in sorted(directory.glob(pattern)))

    return [
        bytes(torch.load(data / "characters.pt")["train"].tolist()),
        concatenate(Path(np.__file__).parent, "lib/tests/test_*.py"),
        "".join(topics.values()).encode(),
        concatenate(Path(np.get_include()), "**/*.h"),
    ]


@cache
def load_data(data: Path, name: str) -> tuple[ArrayDataset, ArrayDataset, np.ndarray]:
    """Return the training set, the test set, and each training sample's class or kind of text."""
    if name != "Text":
        splits = torch.load(data / f"{name.lower().replace('-', '')}.pt")
        train, test = (ArrayDataset(images.float() / 64 - 2, labels) for images, labels in splits.values())
        return train, test, train.targets.numpy()
    length = WINDOWS_PER_TEXT * (CONTEXT + 1)
    windows = torch.tensor([list(text[:length]) for text in read_texts(data)]).clamp(max=127).view(-1, CONTEXT + 1)
    positions = torch.arange(len(windows))
    is_test = positions % 20 == 0
    train, test = (ArrayDataset(part[:, :-1], part[:, 1:]) for part in (windows[~is_test], windows[is_test]))
    return train, test, (positions[~is_test] // WINDOWS_PER_TEXT).numpy()


class Problem(Task):
    def __init__(self, data: Path, name: str, optimizer: str) -> None:
        train, test, self._labels = load_data(data, name)
        super().__init__(name, train, test, batch_size=8 if name == "Text" else 32, lr=RATES[name][optimizer])
        self._optimizer = optimizer

    def build_model(self) -> nn.Module:
        return MODELS[self.name]()

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self._optimizer == "Adam":
            return torch.optim.Adam(model.parameters(), self.lr, fused=True)
        return torch.optim.SGD(model.parameters(), self.lr, momentum=0.9, fused=True)

    def labels(self) -> np.ndarray:
        return self._labels


class CosineSimulation(Simulation):
    def _start_step(self, worker: SimulatedWorker) -> None:
        progress = worker.session.stats.progress or 0.0
        worker.trainer.optimizer.param_groups[0]["lr"] = self._plan.task.lr * (1 + math.cos(math.pi * progress)) / 2
        super()._start_step(worker)


def train(
    data: Path, name: str, optimizer: str, rtt_ms: int, speeds: str, partition: str, setting: str, seed: int
) -> dict[str, Any]:
    """Simulate one run, and return its final model's test loss and accuracy, and its traffic in bytes."""
    load_kernels()
    task = Problem(data, name, optimizer)
    config = RunConfig(seed=seed, duration_s=STEPS * STEP_S, wire_dtype=WireDtype.INT4, **SETTINGS[setting])
    step_s = tuple(STEP_S / speed for speed in SPEEDS[speeds])
    links = (LinkSpec.parse(f"rtt={rtt_ms}ms"),) * len(step_s)
    result = CosineSimulation(SimulationPlan(task, config, len(step_s), links, step_s, partition)).run()
    evaluation = Evaluator(task, seed).evaluate(result.vectors[0], np.empty(0, np.float32))
    return {"loss": evaluation.loss, "accuracy": evaluation.accuracy, "bytes": sum(result.wire_up + result.wire_down)}


@dataclass(frozen=True)
class Case:
    """Each seed's results with each of the `SETTINGS`."""

    task: str
    optimizer: str
    fleet: str
    partition: str
    runs: dict[str, list[dict[str, float]]]

    def mean(self, setting: str, result: str) -> float:
        return fmean(run[result] for run in self.runs[setting])

    @property
    def shortfall(self) -> float:
        """Points of accuracy by which the default is below the best other setting. It is negative if it is better."""
        best = max(self.mean(setting, "accuracy") for setting in self.runs if setting != "default")
        return 100 * (best - self.mean("default", "accuracy"))

    def make_row(self) -> list[str]:
        results = [
            f"{self.mean(setting, 'accuracy'):.1%} ({self.mean(setting, 'loss'):.3f})" if setting in self.runs else ""
            for setting in SETTINGS
        ]
        return [f"{self.task}, {self.optimizer}", self.fleet, self.partition, *results, f"{self.shortfall:+.1f}"]


def list_settings(speeds: str, partition: str) -> list[str]:
    """Return the settings to compare. At equal speeds, weights by speed are equal weights."""
    if partition == "iid":
        return ["default", "adaptive"]
    return [setting for setting in SETTINGS if setting != speeds]


def main() -> int:
    parser = _simulated.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, default=["slow", "unequal"])
    parser.add_argument("--tasks", nargs="+", choices=RATES, default=list(RATES))
    arguments = parser.parse_args()
    arguments.data_dir = prepare_data(arguments.data_dir)
    seeds = _bench.parse_seeds(arguments)
    settings = [(t, o, *FLEETS[f]) for o, t, f in product(("Adam", "SGD"), arguments.tasks, arguments.fleets)]

    keys = [
        (*setting, partition, variant, seed)
        for seed, setting, partition in product(seeds, settings, PARTITIONS)
        for variant in list_settings(setting[-1], partition)
    ]
    results = dict(zip(keys, _simulated.run_cases(train, keys, arguments), strict=True))

    cases = []
    for setting, partition in product(settings, PARTITIONS):
        task, optimizer, rtt_ms, speeds = setting
        variants = list_settings(speeds, partition)
        runs = {variant: [results[(*setting, partition, variant, seed)] for seed in seeds] for variant in variants}
        cases.append(Case(task, optimizer, f"{rtt_ms} ms, {speeds} speeds", PARTITIONS[partition], runs))
    record = {"seeds": seeds, "cases": [asdict(case) for case in cases]}
    headings = ["Task", "Fleet", "Data", "Default", "Weights by speed", "Equal weights", "Correction", "Below the best"]
    return _bench.finish("drift", arguments, record, headings, [case.make_row() for case in cases])


if __name__ == "__main__":
    sys.exit(main())
