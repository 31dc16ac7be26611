"""Speedup of heterogeneous fleets over their fastest machine, in virtual time.

The speedup of a run is the time that the fastest machine alone needs to reach the run's final test loss, divided by the
run's time. The machine is trained with schedules of several lengths, and its loss is interpolated between them.
Protocol, links and gradients are real. A small model stands for a large one: its values take as many bytes on the
links. The fastest machine is trained without LOSCAR.

    loscar      LOSCAR with default settings and the learning rate of one machine
    ideal       synchronous data parallelism without communication cost or waiting
    previous    LOSCAR before it had the outer step and larger rounds (commit 9bf6abe0 or earlier)

The fleet `1` is one machine under LOSCAR. Its speedup is what the outer step gains as an optimizer alone.

Every run is recorded as soon as it ends and is not repeated, so the benchmark can be interrupted. Delete
benchmarks/results/speedup.json to measure everything again, which takes about three CPU hours.

    python benchmarks/speedup/speedup.py --data-dir DIR               DIR contains CIFAR-10
    python benchmarks/speedup/speedup.py --tasks gpt --seeds 0 --fleets "1, 0.1"
    python benchmarks/speedup/speedup.py --systems ""                 only rebuild the tables and the chart
"""

from __future__ import annotations

import argparse
import copy
import fcntl
import json
import math
import os
import statistics
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from threadpoolctl import threadpool_limits
from torch import nn

from benchmarks import _bench
from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.speedup._gpt import Characters, clipped_adamw, lr_at
from benchmarks.speedup.large_models import scaled_sizes
from loscar.tasks.base import ArrayDataset, Task
from loscar.tasks.cifar10 import Cifar10
from loscar.tasks.models import ResNet
from loscar.tasks.partition import BatchIterator, partition
from loscar_core.protocol.config import RunConfig
from loscar_core.server.config import ServerLimits

STEP_S = 0.2
LINK = "rtt=50ms,rate=100mbit"

FLEETS = {
    "1": Fleet((1,)),
    "1, 0.1": Fleet((1, 0.1)),
    "1, 0.25, 0.1, 0.1": Fleet((1, 0.25, 0.1, 0.1)),
    "1, 0.5": Fleet((1, 0.5)),
    "1 and ten at 0.1": Fleet((1, *[0.1] * 10)),
    "1, 1; one leaves halfway": Fleet((1, 1), leaves_at=0.5),
    "1, 1; one pauses for 40 %": Fleet((1, 1), pause=(0.3, 0.7)),
    "1, 1": Fleet((1, 1)),
    "four at 1": Fleet((1,) * 4),
    "eight at 1": Fleet((1,) * 8),
    "1, 1, 1, 0.5 at 20 Mbit/s": Fleet((1, 1, 1, 0.5)),
}
SLOW_LINKS = {"1, 1, 1, 0.5 at 20 Mbit/s": "rtt=50ms,rate=20mbit"}
TARGETS = {"1, 0.25, 0.1, 0.1": 1.55, "1, 0.5": 1.85, "1, 1": 2.2, "four at 1": 3.2, "1, 1, 1, 0.5 at 20 Mbit/s": 2.1}
"""Wanted speedups with the GPT."""
SYSTEMS = {"loscar": "LOSCAR", "previous": "before the outer step", "ideal": "ideal synchronous"}
ALONE_LENGTHS = (1.0, 1.5, 2.0, 3.0)
"""Lengths of the fastest machine's schedules, in units of a run."""
LR_FACTORS = (0.5, 1.0, 2.0)
"""The fastest machine is also trained with these multiples of the task's learning rate, to show that it is the best."""


class SmallResNet(Cifar10):
    """ResNet-8 with BatchNorm on CIFAR-10, trained by SGD with momentum."""

    def __init__(self, data_dir: Path | None) -> None:
        super().__init__(data_dir)
        self.configure(batch_size=32, lr=0.1)

    def build_model(self) -> nn.Module:
        return ResNet(10, (16, 32, 64), 1, project=False, stem_stride=2)


class Lora(Task):
    """LoRA adapters for the pretrained DistilGPT2, which learns Python's standard library."""

    MODEL = "distilbert/distilgpt2"
    CONTEXT = 32
    eval_batch_size = 16

    def __init__(self, _: Path | None) -> None:
        from transformers import AutoTokenizer

        from benchmarks.speedup.language_model import pretrained

        sources = sorted(Path(os.__file__).parent.glob("[a-f]*.py"))
        text = " ".join("".join(path.read_text(encoding="utf-8") for path in sources).split())
        tokens = torch.tensor(AutoTokenizer.from_pretrained(self.MODEL)(text, verbose=False)["input_ids"])
        windows = tokens.unfold(0, self.CONTEXT + 1, self.CONTEXT + 1)
        windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
        train, test = (ArrayDataset(part[:, :-1], part[:, 1:]) for part in (windows[128:], windows[:128]))
        super().__init__("lora", train, test, batch_size=1, lr=4e-3)
        self._base = pretrained(self.MODEL)

    def build_model(self) -> nn.Module:
        from peft import LoraConfig, get_peft_model

        return get_peft_model(copy.deepcopy(self._base), LoraConfig(fan_in_fan_out=True))

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return clipped_adamw(model, self.lr, weight_decay=0.0)


@dataclass(frozen=True, slots=True)
class Workload:
    """A task and the size of its runs.

    Attributes:
        steps: Steps of the fastest machine in a run.
        traffic_parameters: Size of the model whose traffic is simulated; None for the task's own model.
        shared_data: Whether all machines sample from the whole training set. Otherwise it is split equally.
    """

    make_task: Callable[[Path | None], Task]
    steps: int
    traffic_parameters: float | None
    seeds: tuple[int, ...]
    shared_data: bool = False


WORKLOADS = {
    "gpt": Workload(lambda _: Characters(), 1000, 124e6, (0, 1, 2)),
    "cifar10": Workload(SmallResNet, 600, 25e6, (0,), shared_data=True),
    "lora": Workload(Lora, 150, None, (0,), shared_data=True),
}


class Job(NamedTuple):
    """One run. For the system `alone`, `setup` is the length of the schedule and the factor of the learning rate."""

    task: str
    system: str
    setup: str
    seed: int

    @property
    def key(self) -> str:
        return " | ".join(map(str, self))


def alone_job(task: str, seed: int, length: float = 1.0, lr_factor: float = 1.0) -> Job:
    return Job(task, "alone", f"{length:g} {lr_factor:g}", seed)


@cache
def load_task(name: str, data_dir: Path | None) -> Task:
    torch.set_num_threads(1)
    threadpool_limits(1, "blas")
    return WORKLOADS[name].make_task(data_dir)


def train_synchronously(
    task: Task, fleet: Fleet, steps: int, lr: float, seed: int, *, shared_data: bool = False
) -> float:
    """Train one model on the batches that all machines finish in each step of the fastest one; return the test loss."""
    model = task.make_model(seed)
    optimizer = task.make_optimizer(model)
    count = len(fleet.speeds)
    shares = [partition(task.labels(), "iid", count, slot, seed) for slot in range(count)]
    if shared_data:
        shares = [partition(task.labels(), "iid", 1, 0, seed)] * count
    loaders = [BatchIterator(task.train, shares[slot], task.batch_size, seed=seed, slot=slot) for slot in range(count)]
    for step in range(steps):
        finishing = [i for i, speed in enumerate(fleet.speeds) if int((step + 1) * speed) > int(step * speed)]
        batches = [next(loaders[i]) for i in finishing if fleet.is_working(i, step / steps)]
        inputs, targets = map(torch.cat, zip(*batches, strict=True))
        optimizer.param_groups[0]["lr"] = lr_at(step / steps, lr)
        task.loss(model, (inputs, targets)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return task.evaluate(model).loss


def run_job(job: Job, data_dir: Path | None) -> float:
    """Return the final test loss of one run."""
    workload, task = WORKLOADS[job.task], load_task(job.task, data_dir)
    if job.system == "alone":
        length, lr_factor = map(float, job.setup.split())
        return train_synchronously(task, Fleet((1,)), round(length * workload.steps), lr_factor * task.lr, job.seed)
    fleet = FLEETS[job.setup]
    if job.system == "ideal":  # Larger batches tolerate a higher learning rate.
        lr = task.lr * math.sqrt(sum(fleet.speeds))
        return train_synchronously(task, fleet, workload.steps, lr, job.seed, shared_data=workload.shared_data)
    weight = 1.0
    if workload.traffic_parameters is not None:
        weight = workload.traffic_parameters / sum(parameter.numel() for parameter in task.make_model(0).parameters())
    config = RunConfig(seed=job.seed, duration_s=workload.steps * STEP_S)
    limits = ServerLimits(len(fleet.speeds), sizes=scaled_sizes(weight))
    simulation = FleetSimulation(
        task,
        fleet,
        config,
        STEP_S,
        SLOW_LINKS.get(job.setup, LINK),
        lambda _, done: lr_at(done, task.lr),
        shared_data=workload.shared_data,
        limits=limits,
        payload_scale=weight,
    )
    loss = simulation.evaluate().loss
    if alarms := simulation.logged("may be diverging"):
        raise RuntimeError(f"{job.key}: the divergence guard was triggered in a healthy run: {alarms[0]}")
    return loss


def jobs_of(options: argparse.Namespace) -> Iterator[Job]:
    """Yield the runs that the command line asks for."""
    for task in options.tasks.split(","):
        seeds = _bench.parse_seeds(options) if options.seeds else WORKLOADS[task].seeds
        for seed in seeds:
            for system in filter(None, options.systems.split(",")):
                if system != "alone":
                    yield from (Job(task, system, fleet, seed) for fleet in options.fleets or FLEETS)
                    continue
                yield from (alone_job(task, seed, length) for length in ALONE_LENGTHS)
                if seed == 0:
                    yield from (alone_job(task, seed, lr_factor=factor) for factor in LR_FACTORS if factor != 1)


def update_losses(path: Path, new: dict[str, float]) -> dict[str, float]:
    """Add losses to the result file and return all of them. Several processes may do this at the same time."""
    with path.open("a+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        result = json.loads(file.read() or "{}")
        result["losses"] = dict(sorted((result.get("losses", {}) | new).items()))
        file.truncate(0)
        file.write(json.dumps(result, indent=2) + "\n")
    return dict(result["losses"])


def speedup_of(losses: dict[str, float], job: Job) -> float | None:
    """Return a run's speedup, or None if it or its baselines were not measured.

    The loss is interpolated linearly in the logarithm of the schedule's length, and extrapolated beyond both ends.
    """
    keys = {length: alone_job(job.task, job.seed, length).key for length in ALONE_LENGTHS}
    curve = sorted((losses[key], math.log(length)) for length, key in keys.items() if key in losses)
    if job.key not in losses or len(curve) < 2:
        return None
    loss = losses[job.key]
    index = int(np.clip(np.searchsorted([point[0] for point in curve], loss), 1, len(curve) - 1))
    (low, low_log), (high, high_log) = curve[index - 1 : index + 1]
    return math.exp(low_log + (high_log - low_log) * (loss - low) / (high - low))


def speedups(losses: dict[str, float], task: str, system: str, fleet: str) -> list[float]:
    """Return the speedup for each seed that was measured."""
    values = (speedup_of(losses, Job(task, system, fleet, seed)) for seed in WORKLOADS[task].seeds)
    return [value for value in values if value is not None]


def loss_ratios(losses: dict[str, float], task: str, fleet: str) -> list[float]:
    """Return, for each seed, LOSCAR's loss divided by the best loss of the fastest machine in the same time."""
    ratios = []
    for seed in WORKLOADS[task].seeds:
        alone = [losses[key] for factor in LR_FACTORS if (key := alone_job(task, seed, 1, factor).key) in losses]
        if alone and (key := Job(task, "loscar", fleet, seed).key) in losses:
            ratios.append(losses[key] / min(alone))
    return ratios


def table_of(losses: dict[str, float], task: str) -> dict[str, list]:
    """Return the table of one task: speedups as the mean and half the range over the seeds."""
    rows = []
    for fleet in FLEETS:
        cells = [speedups(losses, task, system, fleet) for system in SYSTEMS]
        if any(cells):
            change = f"{statistics.fmean(loss_ratios(losses, task, fleet)) - 1:+.1%}" if cells[0] else ""
            rows.append([fleet, *(_bench.spread(values, 2) if values else "" for values in cells), change])
    return {
        "headings": ["speeds of the machines", *SYSTEMS.values(), "LOSCAR's loss against one machine"],
        "rows": rows,
    }


def baseline_table(losses: dict[str, float]) -> dict[str, list]:
    """Return the test losses of the fastest machine alone, with seed 0."""
    setups = [(1.0, factor) for factor in LR_FACTORS] + [(length, 1.0) for length in ALONE_LENGTHS[1:]]
    rows = []
    for task in WORKLOADS:
        values = [losses.get(alone_job(task, 0, *setup).key) for setup in setups]
        rows.append([task, *("" if value is None else f"{value:.3f}" for value in values)])
    return {"headings": ["task", *(f"{length:g}× steps, {factor:g}× rate" for length, factor in setups)], "rows": rows}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--tasks", default=",".join(WORKLOADS), help="default: %(default)s")
    parser.add_argument("--systems", default="alone,loscar,ideal", help="default: %(default)s")
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, metavar="FLEET", help="default: all")
    parser.add_argument("--seeds", help="default: 0,1,2 for the GPT, and 0 for the other tasks")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time (default: %(default)s)")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory that contains CIFAR-10")
    options = parser.parse_args()
    path = options.output or _bench.RESULTS / "speedup.json"
    known = update_losses(path, {})
    with ProcessPoolExecutor(options.jobs) as pool:
        missing = [job for job in jobs_of(options) if job.key not in known]
        futures = {pool.submit(run_job, job, options.data_dir): job.key for job in missing}
        for future in as_completed(futures):
            update_losses(path, {futures[future]: round(future.result(), 4)})
            print(f"{futures[future]}: {future.result():.4f}", file=sys.stderr, flush=True)

    losses = update_losses(path, {})
    ratios = [ratio for task in WORKLOADS for fleet in FLEETS for ratio in loss_ratios(losses, task, fleet)]
    targets = [_bench.Target("highest loss against one machine", max(ratios, default=None), "at most", 1.01)]
    for fleet, wanted in TARGETS.items():
        values = speedups(losses, "gpt", "loscar", fleet)
        targets.append(
            _bench.Target(f"speedup of {fleet}", statistics.fmean(values) if values else None, "at least", wanted)
        )
    tables = {task: table_of(losses, task) for task in WORKLOADS} | {"alone": baseline_table(losses)}
    measured = {
        task: {fleet: [round(value, 3) for value in speedups(losses, task, "loscar", fleet)] for fleet in FLEETS}
        for task in WORKLOADS
    }
    result = {"losses": losses, "speedups": measured, "tables": tables}
    return _bench.finish("speedup", options, result, tables["gpt"]["headings"], tables["gpt"]["rows"], targets)


if __name__ == "__main__":
    sys.exit(main())
