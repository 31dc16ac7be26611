"""Simulate the speedup of machines that train at their own pace, over the fastest machine without LOSCAR.

The speedup of a run is the time that the fastest machine alone needs to reach the run's final test loss, divided by the
run's time. That machine is trained with schedules of several lengths, and its loss is interpolated between them.
The protocol and the gradients are real, and the links and the clock are simulated. A GPT of 0.9M parameters stands in
for one of 124M: its values take as many bytes on the links. The times exclude the start and the final rounds.

One machine under LOSCAR shows what the outer step gains as an optimizer. The rest of a speedup is the fleet's gain.

    python benchmarks/speedup/speedup.py      about 20 CPU minutes for each seed
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from threadpoolctl import threadpool_limits

from benchmarks import _bench
from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.speedup._gpt import Characters, lr_at
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.server.config import ServerLimits
from loscar_lab.tasks.base import Task
from loscar_lab.tasks.partition import BatchIterator, partition

STEP_S = 0.2
TRAFFIC_PARAMETERS = 124e6
DEFAULT_MBIT = 100
ALONE_LENGTHS = (1.0, 1.5, 2.0, 3.0)
"""Lengths of the fastest machine's schedules, in units of a run."""


class Setup(NamedTuple):
    """The relative speeds of the machines, and the bandwidth of each link in Mbit/s."""

    speeds: tuple[float, ...]
    mbit: int = DEFAULT_MBIT


ONE_MACHINE = "1 machine with the outer step"
SETUPS = {
    ONE_MACHINE: Setup((1,)),
    "1 fast + 3 that are 4–10× slower": Setup((1, 0.25, 0.1, 0.1)),
    "1 fast + 1 at half speed": Setup((1, 0.5)),
    "2 equal machines": Setup((1, 1)),
    "4 equal machines": Setup((1, 1, 1, 1)),
    "3 fast + 1 at half speed, 20 Mbit/s": Setup((1, 1, 1, 0.5), mbit=20),
    "2 equal machines, 2 Mbit/s": Setup((1, 1), mbit=2),
}


def scaled_sizes(weight: float) -> TransferSizes:
    """Return the protocol's size limits divided by `weight`, so that the small model behaves like the large one.

    Buckets keep at least 6,144 values, which is 8 to 32 rows of the GPT, because the outer step needs several rows.
    They are thus coarser than the large model's, which makes rounds somewhat slower.
    """

    def scaled(size: int) -> int:
        return max(256, int(size / weight))

    defaults = TransferSizes()
    sizes = {name: max(6144, scaled(getattr(defaults, name))) for name in ("max_bucket_size", "min_bucket_size")}
    memory = MemoryLimits(large_model_size=scaled(defaults.memory.large_model_size))
    return TransferSizes(**sizes, memory=memory)


@cache
def load_task() -> Task:
    torch.set_num_threads(1)
    threadpool_limits(1, "blas")
    return Characters()


def train_alone(steps: int, seed: int) -> float:
    """Train one model without LOSCAR, and return its test loss."""
    task = load_task()
    model = task.make_model(seed)
    optimizer = task.make_optimizer(model)
    batches = BatchIterator(task.train, partition(task.labels(), "iid", 1, 0, seed), task.batch_size, seed=seed, slot=0)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = lr_at(step / steps, task.lr)
        task.loss(model, next(batches)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return task.evaluate(model).loss


def train_fleet(setup: Setup, steps: int, seed: int) -> tuple[float, int]:
    """Simulate a run with default settings. Return its test loss and the number of the divergence guard's alarms."""
    task = load_task()
    weight = TRAFFIC_PARAMETERS / sum(parameter.numel() for parameter in task.make_model(0).parameters())
    simulation = FleetSimulation(
        task,
        Fleet(setup.speeds),
        RunConfig(seed=seed, duration_s=steps * STEP_S),
        STEP_S,
        f"rtt=50ms,rate={setup.mbit}mbit",
        # Workers take steps until the last round ends. Those after the run's duration must not count.
        lambda _, done: lr_at(done, task.lr) if done < 1 else 0.0,
        # On the slowest link, transfers may take longer than the default timeouts.
        limits=ServerLimits(len(setup.speeds), worker_timeout_s=1e9, round_timeout_s=1e9, sizes=scaled_sizes(weight)),
        max_virtual_s=1e9,
        payload_scale=weight,
    )
    loss = simulation.evaluate().loss
    print(f"{setup}, seed {seed}: {loss:.4f}", file=sys.stderr, flush=True)
    return loss, len(simulation.logged("may be diverging"))


def to_speedup(loss: float, alone_losses: Sequence[float]) -> float:
    """Return the length of the schedule with which one machine reaches `loss`, given its losses for `ALONE_LENGTHS`.

    The loss is interpolated linearly in the logarithm of the length, and extrapolated beyond both ends.
    """
    losses, lengths = zip(*sorted(zip(alone_losses, ALONE_LENGTHS, strict=True)), strict=True)
    upper = int(np.clip(np.searchsorted(losses, loss), 1, len(losses) - 1))
    fraction = (loss - losses[upper - 1]) / (losses[upper] - losses[upper - 1])
    return lengths[upper - 1] * (lengths[upper] / lengths[upper - 1]) ** fraction


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0")
    parser.add_argument("--steps", type=int, default=1000, help="steps of the fastest machine (default %(default)s)")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time (default %(default)s)")
    options = parser.parse_args()
    seeds = _bench.parse_seeds(options)
    with ProcessPoolExecutor(options.jobs) as pool:
        runs = {
            name: [pool.submit(train_fleet, SETUPS[name], options.steps, seed) for seed in seeds] for name in SETUPS
        }
        lengths = [round(length * options.steps) for length in ALONE_LENGTHS]
        alone = [list(pool.map(train_alone, lengths, [seed] * len(lengths))) for seed in seeds]

    speedups, rows, num_alarms = {}, [], 0
    for name, futures in runs.items():
        losses, alarms = zip(*(future.result() for future in futures), strict=True)
        num_alarms += sum(alarms)
        speedups[name] = statistics.fmean(map(to_speedup, losses, alone))
        fleet_gain = speedups[name] / speedups[ONE_MACHINE]
        rows.append([name, _bench.spread(losses), f"{speedups[name]:.2f}×", f"{fleet_gain:.2f}×"])
    baseline = {
        "headings": [f"{steps:,} steps" for steps in lengths],
        "rows": [[_bench.spread(losses) for losses in zip(*alone, strict=True)]],
    }
    headings = ["Machines (simulated)", "Test loss", "Over the script alone", "Over one machine with the outer step"]
    result = {"speedups": speedups, "divergence alarms": num_alarms, "tables": {"alone": baseline}}
    return _bench.finish("speedup", options, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
