"""Compare rules for averaging three machines that divide the micro-batches of one training script.

One process trains replicas of a GPT on Python's standard library, each with its own optimizer, clipping, warmup and
cosine decay. The rounds use the server's `aggregate` and the delay-corrected merge. By default they are as frequent as
the auto-tuner allows: a parameter is averaged every 1.5 steps, and merged one step after its snapshot. Each row is
compared with one machine that computes all micro-batches with the same seeds. Target: with the server's rule for split
work, the test loss of a model with 1.1M parameters is at most 2 % higher, at both learning rates.

    python benchmarks/learning/split_work_rules.py      15 minutes on one core
"""

from __future__ import annotations

import math
import statistics
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks import _bench
from benchmarks.speedup._gpt_worker import SYMBOLS, lr_at, next_token_loss, split
from benchmarks.speedup.loss_gain import symbols
from loscar.tasks.models import Gpt
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.server.aggregation.update_rule import (
    SPLIT_WORK_EXTRAPOLATION_EXPONENT,
    UPDATE_NORM_EXPONENT,
    BucketWeights,
    aggregate,
)

CONTEXT, TEST_WINDOWS = 16, 2048
MAX_EXCESS_LOSS = 0.02
SWEEP_LENGTH = 4
"""Number of rounds that cover the model once. The auto-tuner uses at least as many."""


@dataclass(frozen=True, slots=True)
class Setup:
    """A training script, the machines that divide it, and their rounds.

    Attributes:
        optimizer: "adamw", or "sgd" with momentum.
        lr: Peak learning rate.
        steps: Number of optimizer steps of the script.
        accumulation: Micro-batches per step.
        batch_size: Windows of text per micro-batch.
        width: Embedding dimension of the model.
        layers: Number of transformer blocks.
        speeds: Relative speed of each machine.
        skips_empty_steps: Whether a machine without a micro-batch skips the step or takes it with a zero gradient.
        weights: What a machine's weight follows: "steps" of its optimizer or computed "batches".
        exponent: Extrapolation exponent of the adaptive rule, or None for the weighted mean.
        period: Mean number of steps between two averages of a parameter. It must be at least `delay`.
        delay: Steps from a snapshot to its merge.
        wire_dtype: Wire dtype of the rounds.
    """

    optimizer: str = "adamw"
    lr: float = 0.005
    steps: int = 600
    accumulation: int = 3
    batch_size: int = 8
    width: int = 32
    layers: int = 1
    speeds: tuple[float, ...] = (1, 1, 1)
    skips_empty_steps: bool = False
    weights: str = "batches"
    exponent: float | None = SPLIT_WORK_EXTRAPOLATION_EXPONENT
    period: float = 1.5
    delay: int = 1
    wire_dtype: WireDtype = WireDtype.FLOAT32


LARGE_SETUPS = [Setup(lr=lr, steps=400, width=208, layers=2) for lr in (0.0007, 0.0015)]


class Machine:
    """A replica of the model with its own optimizer. Its parameters and gradients are views of one vector each."""

    def __init__(self, setup: Setup, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = Gpt(SYMBOLS, context=CONTEXT, width=setup.width, layers=setup.layers, heads=4)
        parameters = list(self.model.parameters())
        self.vector = nn.utils.parameters_to_vector(parameters).detach()
        self.gradient = self.vector.grad = torch.zeros_like(self.vector)
        nn.utils.vector_to_parameters(self.vector, parameters)
        for parameter, gradient in zip(parameters, self.gradient.split([p.numel() for p in parameters]), strict=True):
            parameter.grad = gradient.view_as(parameter)
        self.values = self.vector.numpy()
        self.optimizer: torch.optim.Optimizer
        if setup.optimizer == "sgd":
            self.optimizer = torch.optim.SGD([self.vector], momentum=0.9)
        else:
            self.optimizer = torch.optim.AdamW([self.vector], betas=(0.9, 0.99), weight_decay=0.1, fused=True)

    def step(self, micro_batches: list[Tensor], scale: float, lr: float) -> None:
        """Take a clipped step along `scale` times the sum of the gradients of the micro-batches, which may be none."""
        self.gradient.zero_()
        if micro_batches:
            (next_token_loss(self.model, torch.cat(micro_batches)) * len(micro_batches) * scale).backward()
            self.gradient /= max(1.0, self.gradient.norm().item())
        self.optimizer.param_groups[0]["lr"] = lr
        self.optimizer.step()


class Server:
    """The global model and the rounds, which take turns over interleaved parts of the parameters."""

    def __init__(self, setup: Setup, machines: list[Machine], shares: np.ndarray) -> None:
        self.values = machines[0].values.copy()
        self._setup = setup
        self._machines = machines
        self._residual = np.zeros_like(self.values)
        self._in_flight: dict[int, tuple[int, list[Floats]]] = {}  # By part: step of the merge, and the corrections.
        work = shares
        if setup.weights == "steps":
            work = np.minimum(1, shares * setup.accumulation) if setup.skips_empty_steps else np.ones_like(shares)
        speeds = work / work.max()
        self._mean = BucketWeights(tuple(speeds), speeds.sum())
        self._adaptive = BucketWeights(
            scales=(1.0,) * len(speeds),
            total_weight=(speeds**UPDATE_NORM_EXPONENT).sum(),
            speeds=tuple(speeds),
            min_weight=1 / len(speeds),
            extrapolation_exponent=setup.exponent or 0.0,
        )

    def after_step(self, step: int) -> None:
        """Merge the averages that arrive after this step, and start the rounds that are due."""
        setup = self._setup
        for part in range(SWEEP_LENGTH):
            self._merge(part, step)
            phase = part / SWEEP_LENGTH
            if math.floor((step + 1) / setup.period + phase) > math.floor(step / setup.period + phase):
                weights = self._mean if setup.exponent is None else self._adaptive
                self._in_flight[part] = step + setup.delay, self._average(part, weights)
                self._merge(part, step)

    def finish(self) -> None:
        """Collect the machines' unsent progress in a final round."""
        for part in range(SWEEP_LENGTH):
            self._merge(part, math.inf)
            self._average(part, self._mean)

    def _average(self, part: int, weights: BucketWeights) -> list[Floats]:
        """Update a part of the global model, and return each machine's delay-corrected change."""
        selected = slice(part, None, SWEEP_LENGTH)
        updates = [self._quantize(machine.values[selected] - self.values[selected]) for machine in self._machines]
        exact = aggregate(weights, updates, updates[0].size) + self._residual[selected]
        sent = self._quantize(exact)
        self._residual[selected] = exact - sent
        self.values[selected] += sent
        return [sent - update for update in updates]

    def _merge(self, part: int, step: float) -> None:
        if part in self._in_flight and self._in_flight[part][0] <= step:
            for machine, correction in zip(self._machines, self._in_flight.pop(part)[1], strict=True):
                machine.values[part::SWEEP_LENGTH] += correction

    def _quantize(self, values: Floats) -> Floats:
        return decode(encode(values, self._setup.wire_dtype), self._setup.wire_dtype, values.size)


@cache
def text_windows() -> tuple[Tensor, Tensor]:
    """Return all windows of the training text and evenly spaced windows of the test text, (n, CONTEXT + 1) uint8."""
    train, test = (text.unfold(0, CONTEXT + 1, 1) for text in split(torch.from_numpy(symbols(None))))
    return train, test[:: len(test) // TEST_WINDOWS]


@cache
def final_loss(setup: Setup, seed: int) -> float:
    """Train, and return the test loss of the global model. The initial model and the batches depend only on `seed`."""
    train, test = text_windows()
    machines = [Machine(setup, seed) for _ in setup.speeds]
    shares = np.array(setup.speeds) / sum(setup.speeds)
    scales = np.minimum(setup.accumulation, 1 / shares)
    server = Server(setup, machines, shares)
    generator = torch.Generator().manual_seed(seed)
    credits = np.zeros_like(shares)
    for step in range(setup.steps):
        assigned: list[list[Tensor]] = [[] for _ in machines]
        for starts in torch.randint(len(train), (setup.accumulation, setup.batch_size), generator=generator):
            credits += shares
            owner = credits.argmax()
            credits[owner] -= 1
            assigned[owner].append(train[starts].long())
        for machine, micro_batches, scale in zip(machines, assigned, scales, strict=True):
            if micro_batches or not setup.skips_empty_steps:
                machine.step(micro_batches, scale / setup.accumulation, lr_at(step / setup.steps, setup.lr))
        if len(machines) > 1:
            server.after_step(step)
    server.finish()
    machines[0].values[:] = server.values
    with torch.no_grad():
        return next_token_loss(machines[0].model, test.long()).item()


def cases() -> Iterator[tuple[str, Setup, int]]:
    """Yield the description, the setup and the number of seeds of each row."""
    high_lr = LARGE_SETUPS[-1]
    for setup in LARGE_SETUPS:
        yield "defaults", setup, 3
        for exponent in (None, 1):
            yield "defaults", replace(setup, exponent=exponent), 3 if setup is high_lr and exponent else 1
    yield "defaults", replace(high_lr, exponent=1.5), 1
    for exponent in (None, 0.5, 1, 1.5):
        yield "defaults", Setup(exponent=exponent), 2
    for exponent in (None, 0.5, 1, 1.5):
        yield "period 1, delay 0", Setup(exponent=exponent, period=1, delay=0), 2
    for period, delay in ((1, 1), (2, 2), (4, 1), (16, 1), (64, 1)):
        yield f"period {period}, delay {delay}", Setup(period=period, delay=delay), 2
    for wire_dtype in (WireDtype.INT4, WireDtype.INT2):
        yield wire_dtype.value, Setup(wire_dtype=wire_dtype), 2
    for exponent in (None, 0.5, 1, 1.5):
        yield "defaults", Setup(optimizer="sgd", lr=0.3, exponent=exponent), 2
    yield "speeds 1, 0.5, 0.25, weights by batches, zero gradients", Setup(speeds=(1, 0.5, 0.25)), 2
    for skips, empty_steps in ((False, "zero gradients"), (True, "skipped steps")):
        setup = Setup(exponent=1, skips_empty_steps=skips)
        yield f"no accumulation, {empty_steps}", replace(setup, accumulation=1, batch_size=24), 2
        for weights in ("steps", "batches"):
            description = f"speeds 1, 0.5, 0.25, weights by {weights}, {empty_steps}"
            yield description, replace(setup, speeds=(1, 0.5, 0.25), weights=weights), 2
    for weights in ("steps", "batches"):
        description = f"speeds 1, 0.1, 0.1, weights by {weights}, zero gradients"
        yield description, Setup(exponent=1, speeds=(1, 0.1, 0.1), weights=weights), 2


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    torch.set_num_threads(1)
    rows, excess_losses = [], {}
    for description, setup, num_seeds in cases():
        alone = Setup(setup.optimizer, setup.lr, setup.steps, width=setup.width, layers=setup.layers, speeds=(1,))
        losses, baseline = ([final_loss(run, seed) for seed in range(num_seeds)] for run in (setup, alone))
        excess_losses[setup] = statistics.fmean(losses) / statistics.fmean(baseline) - 1
        size = Machine(setup, seed=0).values.size
        script = [f"{size:,}", f"{setup.optimizer} {setup.lr}", description, setup.exponent or "mean", num_seeds]
        rows.append([*script, _bench.spread(baseline), _bench.spread(losses), f"{100 * excess_losses[setup]:+.1f} %"])
        print(*rows[-1], sep="  ", file=sys.stderr, flush=True)
    worst = round(max(excess_losses[setup] for setup in LARGE_SETUPS), 4)
    headings = ["parameters", "optimizer", "setup", "exponent", "seeds", "one machine", "three machines", "difference"]
    target = _bench.Target("excess_loss", worst, "at most", MAX_EXCESS_LOSS)
    return _bench.finish("split_work_rules", arguments, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
