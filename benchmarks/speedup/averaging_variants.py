"""Compare averaging variants on small models, in a minimal discrete-event simulation.

Four workers, the last at half speed, train a GPT of about 116,000 parameters on the text of `loss_gain.py`, for 150
virtual seconds with 200 ms steps. The simulation uses only LOSCAR's wire dtypes and none of its protocol, so a new
variant can be tried in a few lines. All runs have the same initial model and test data.

    python benchmarks/speedup/averaging_variants.py
"""

from __future__ import annotations

import functools
import heapq
import itertools
import math
import os
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor, nn

from benchmarks import _bench
from benchmarks.speedup._gpt_worker import (
    BATCH,
    CONTEXT,
    MIN_LR_RATIO,
    SYMBOLS,
    WARM_UP,
    next_token_loss,
    sample_windows,
    split,
)
from benchmarks.speedup.loss_gain import TEST_WINDOWS, symbols
from loscar.tasks.models import Gpt
from loscar_core.compression.dtypes import WireDtype, decode_into, encode, payload_size

SECONDS, STEP_S, WORKERS = 150.0, 0.2, 4


@dataclass(frozen=True, slots=True)
class Variant:
    """An averaging variant.

    Attributes:
        workers: Number of workers. A single worker trains without averaging.
        batch: Batch size.
        density: Fraction of the coordinates in a round. Successive rounds cover all coordinates.
        buckets: Number of buckets per round. One bucket is aggregated while the next is being sent.
        flights: Number of concurrent rounds.
        values: Wire dtype.
        lr: Peak learning rate.
        every: If nonzero, use blocking Local SGD in float32 instead, after this many steps of the fastest worker.
            The slow worker takes half as many steps.
        at_boundary: Whether to contribute at the end of the current step instead of immediately.
        damping: κ in x ← a_new + ((x − a) − δ̂) + (1 − κ)(δ̂ − Δ̂). 1 gives the delay-corrected merge.
        outer: Learning rate and momentum of the outer Nesterov step.
        mbit: Link rate per direction, in Mbit/s per million parameters.
        round_trip_s: Round-trip time of a link.
    """

    workers: int = WORKERS
    batch: int = BATCH
    density: float = 1 / 4
    buckets: int = 4
    flights: int = 1
    values: WireDtype = WireDtype.INT4
    lr: float = 4e-3
    every: int = 0
    at_boundary: bool = False
    damping: float = 1.0
    outer: tuple[float, float] = (1.0, 0.0)
    mbit: float = 20.0
    round_trip_s: float = 0.05


BASE = Variant()
SMALL = replace(BASE, density=1 / 16, buckets=1)
FAR_S = 0.2
SLOW_LINK = replace(BASE, mbit=2.0)
EIGHT = replace(BASE, workers=8, mbit=5.0)
DILOCO = 0.7, 0.9
BASELINE_LR = 2e-3
"""Local SGD and DiLoCo do better with this rate than with `Variant.lr`. Their periods were tuned from 100 to 300."""
VARIANTS = {
    "one machine alone, half the learning rate": Variant(workers=1, lr=2e-3),
    "one machine alone": Variant(workers=1),
    "gradients averaged at every step, without links": Variant(workers=1, batch=WORKERS * BATCH),
    "a quarter of the coordinates a round": BASE,
    "a quarter a round, contributed when a step ends": replace(BASE, at_boundary=True),
    "a sixteenth a round": SMALL,
    "everything a round": replace(BASE, density=1.0),
    "four rounds of a sixteenth at a time": replace(SMALL, flights=4),
    "200 ms: a quarter a round": replace(BASE, round_trip_s=FAR_S),
    "200 ms: four rounds of a sixteenth at a time": replace(SMALL, flights=4, round_trip_s=FAR_S),
    "2 Mbit/s: a quarter a round": SLOW_LINK,
    "2 Mbit/s: int2": replace(SLOW_LINK, values=WireDtype.INT2),
    "2 Mbit/s: κ = 0.5": replace(SLOW_LINK, damping=0.5),
    "2 Mbit/s: outer rate 1, momentum 0.3": replace(SLOW_LINK, outer=(1.0, 0.3)),
    "2 Mbit/s: outer rate 0.7, momentum 0.9": replace(SLOW_LINK, outer=DILOCO),
    "2 Mbit/s: Local SGD, 300 steps": replace(SLOW_LINK, every=300, lr=BASELINE_LR),
    "2 Mbit/s: DiLoCo, 150 steps": replace(SLOW_LINK, every=150, lr=BASELINE_LR, outer=DILOCO),
    "8 machines, 5 Mbit/s: a quarter a round": EIGHT,
    "8 machines, 5 Mbit/s: Local SGD, 200 steps": replace(EIGHT, every=200, lr=BASELINE_LR),
    "8 machines, 5 Mbit/s: DiLoCo, 100 steps": replace(EIGHT, every=100, lr=BASELINE_LR, outer=DILOCO),
}


def new_model() -> Gpt:
    return Gpt(SYMBOLS, context=CONTEXT, width=64, layers=2, heads=2)


def quantize(values: Tensor, kind: WireDtype) -> Tensor:
    """Return float32 values after encoding and decoding them as `kind`."""
    out = torch.empty_like(values)
    decode_into(encode(values.numpy(), kind), kind, out.numpy())
    return out


@dataclass(eq=False, slots=True)
class Round:
    """A round in progress.

    Attributes:
        chosen: Selected coordinates, int64.
        arrived: Number of contributions received for each bucket.
        sent: Decoded contribution of each worker.
        average: The aggregate, once it is complete.
    """

    chosen: Tensor
    arrived: list[int]
    sent: dict[Worker, Tensor] = field(default_factory=dict)
    average: Tensor | None = None


class Worker:
    """A simulated worker.

    Attributes:
        values: Flat float32 parameters. The model's tensors are views of it.
        unsent: Progress that has not been sent: x − a minus the contributions in flight.
        to_contribute: Rounds to contribute to at the end of the current step.
        to_merge: Rounds to merge at the end of the current step.
        up_free_s: Time at which the uplink becomes idle.
        down_free_s: Time at which the downlink becomes idle.
    """

    def __init__(self, variant: Variant, number: int, text: Tensor) -> None:
        self._variant, self._text = variant, text
        self._generator = torch.Generator().manual_seed(number)
        torch.manual_seed(0)
        self._model = new_model()
        self.values = nn.utils.parameters_to_vector(self._model.parameters()).detach()
        nn.utils.vector_to_parameters(self.values, self._model.parameters())
        self._optimizer = torch.optim.AdamW(self._model.parameters(), betas=(0.9, 0.99), weight_decay=0.1, fused=True)
        self.unsent = torch.zeros_like(self.values)
        self.step_s = STEP_S * (2 if 0 < number == variant.workers - 1 else 1)
        self.steps = 0
        self.to_contribute: list[Round] = []
        self.to_merge: list[Round] = []
        self.up_free_s = self.down_free_s = 0.0

    def step(self, now_s: float) -> None:
        """Train on one batch, with the learning rate schedule of `_gpt_worker.py`."""
        progress = now_s / SECONDS
        cosine = MIN_LR_RATIO + (1 - MIN_LR_RATIO) * (1 + math.cos(math.pi * progress)) / 2
        self._optimizer.param_groups[0]["lr"] = self._variant.lr * cosine * min(1.0, progress / WARM_UP)
        next_token_loss(self._model, sample_windows(self._text, self._variant.batch, self._generator)).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self.unsent -= self.values
        self._optimizer.step()
        self.unsent += self.values
        self._optimizer.zero_grad()
        self.steps += 1

    def contribute(self, chosen: Tensor) -> Tensor:
        sent = quantize(self.unsent[chosen], self._variant.values)
        self.unsent[chosen] -= sent
        return sent

    def merge(self, chosen: Tensor, sent: Tensor, average: Tensor) -> None:
        self.values[chosen] += self._variant.damping * (average - sent)
        self.unsent[chosen] += (1 - self._variant.damping) * (sent - average)


Event = tuple[float, int, Callable[[], None]]
"""Time, unique sequence number, and callback."""


class Simulation:
    """A discrete-event simulation of one variant."""

    def __init__(self, variant: Variant) -> None:
        self._variant = variant
        train_text, self._test = split(torch.from_numpy(symbols(None)))
        self._workers = [Worker(variant, number, train_text) for number in range(variant.workers)]
        size = len(self._workers[0].values)
        order = torch.randperm(size, generator=torch.Generator().manual_seed(0))
        self._selections = [chosen.sort().values for chosen in order.chunk(round(1 / variant.density))]
        self._bytes_per_s = variant.mbit / 8 * size
        self._momentum, self._residual = torch.zeros(size), torch.zeros(size)
        self._opened = 0
        self._waiting: list[Worker] = []
        self._now_s = 0.0
        self._events: list[Event] = []
        self._numbers = itertools.count()

    def _at(self, time_s: float, action: Callable[..., None], *arguments: object) -> None:
        event: Event = (time_s, next(self._numbers), functools.partial(action, *arguments))
        heapq.heappush(self._events, event)

    def run(self) -> tuple[float, float]:
        """Return the test loss of the average model, and the number of steps between two averages of a coordinate."""
        for number, worker in enumerate(self._workers):
            self._at(worker.step_s + number * STEP_S / WORKERS, self._end_step, worker)
        if len(self._workers) > 1 and not self._variant.every:
            for number in range(self._variant.flights):
                self._at(number * self._variant.round_trip_s / self._variant.flights, self._open)
        while self._events[0][0] <= SECONDS:
            self._now_s, _, action = heapq.heappop(self._events)
            action()
        model = new_model()
        mean = torch.stack([worker.values for worker in self._workers]).mean(0)
        nn.utils.vector_to_parameters(mean, model.parameters())
        with torch.no_grad():
            loss = next_token_loss(
                model, sample_windows(self._test, TEST_WINDOWS, torch.Generator().manual_seed(0))
            ).item()
        return loss, SECONDS / STEP_S * len(self._selections) / self._opened if self._opened else math.nan

    def _end_step(self, worker: Worker) -> None:
        worker.step(self._now_s)
        for round_ in worker.to_merge:
            assert round_.average is not None
            worker.merge(round_.chosen, round_.sent.pop(worker), round_.average)
        for round_ in worker.to_contribute:
            self._contribute(worker, round_)
        worker.to_merge.clear()
        worker.to_contribute.clear()
        if self._variant.every and worker.steps % round(self._variant.every * STEP_S / worker.step_s) == 0:
            self._wait(worker)
        else:
            self._at(self._now_s + worker.step_s, self._end_step, worker)

    def _wait(self, worker: Worker) -> None:
        """Block for a Local SGD average, timed as a ring all-reduce of 2(n − 1) hops of half a round trip each."""
        self._waiting.append(worker)
        count = len(self._workers)
        if len(self._waiting) < count:
            return
        steps = 2 * (count - 1)
        took_s = steps * (4 * len(worker.values) / count / self._bytes_per_s + self._variant.round_trip_s / 2)
        rate, momentum = self._variant.outer
        mean = torch.stack([waiting.unsent for waiting in self._workers]).mean(0)
        self._momentum = momentum * self._momentum + mean
        for waiting in self._waiting:
            waiting.values += rate * (mean + momentum * self._momentum) - waiting.unsent
            waiting.unsent.zero_()
            self._at(self._now_s + took_s + waiting.step_s, self._end_step, waiting)
        self._waiting = []

    def _open(self) -> None:
        opened = Round(self._selections[self._opened % len(self._selections)], [0] * self._variant.buckets)
        self._opened += 1
        for worker in self._workers:
            to_contribute = (
                worker.to_contribute.append
                if self._variant.at_boundary
                else functools.partial(self._contribute, worker)
            )
            self._at(self._now_s + self._variant.round_trip_s / 2, to_contribute, opened)

    def _transfer_s(self, chosen: Tensor) -> float:
        """Return the transmission time of one bucket of these coordinates, excluding the link delay."""
        return payload_size(self._variant.values, len(chosen)) / self._variant.buckets / self._bytes_per_s

    def _contribute(self, worker: Worker, round_: Round) -> None:
        round_.sent[worker] = worker.contribute(round_.chosen)
        for bucket in range(self._variant.buckets):
            worker.up_free_s = max(worker.up_free_s, self._now_s) + self._transfer_s(round_.chosen)
            self._at(worker.up_free_s + self._variant.round_trip_s / 2, self._receive, round_, bucket)

    def _receive(self, round_: Round, bucket: int) -> None:
        round_.arrived[bucket] += 1
        if round_.arrived[bucket] < len(self._workers):
            return
        last = bucket == self._variant.buckets - 1  # Buckets arrive in order.
        if last:
            round_.average = self._average(round_)
            self._open()
        for worker in self._workers:
            worker.down_free_s = max(worker.down_free_s, self._now_s) + self._transfer_s(round_.chosen)
            if last:
                self._at(worker.down_free_s + self._variant.round_trip_s / 2, worker.to_merge.append, round_)

    def _average(self, round_: Round) -> Tensor:
        """Return the quantized aggregate. The quantization error is fed back into the next one."""
        rate, momentum = self._variant.outer
        mean = torch.stack(list(round_.sent.values())).mean(0)
        self._momentum[round_.chosen] = velocity = momentum * self._momentum[round_.chosen] + mean
        exact = rate * (mean + momentum * velocity) + self._residual[round_.chosen]
        aggregate = quantize(exact, self._variant.values)
        self._residual[round_.chosen] = exact - aggregate
        return aggregate


def measure(name: str) -> tuple[float, float]:
    torch.set_num_threads(1)
    loss, steps = Simulation(VARIANTS[name]).run()
    print(f"{name}: {loss:.3f}", file=sys.stderr, flush=True)
    return loss, steps


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="runs at the same time (default: all cores)")
    arguments = parser.parse_args()
    with ProcessPoolExecutor(arguments.jobs) as pool:
        results = dict(zip(VARIANTS, pool.map(measure, VARIANTS), strict=True))
    headings = ("variant", "steps between two averages of a coordinate", "test loss")
    rows = [
        (name, "" if math.isnan(steps) else f"{steps:.1f}", f"{loss:.3f}") for name, (loss, steps) in results.items()
    ]
    result = {"losses": {name: loss for name, (loss, _) in results.items()}}
    return _bench.finish("ideas", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
