"""Which way of averaging learns most? Small models in one process, with links and rounds as events in virtual time.

Four workers, the last of them at half the others' speed, train a GPT of some 116,000 parameters on the text of
`loss_gain.py`, for 150 virtual seconds with steps of 200 ms. Nothing of the product takes part but its value types, so that
an idea is tried in a few lines and minutes. All runs have the same first model and the same test.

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
from benchmarks.speedup._gpt_worker import BATCH, CONTEXT, LEAST_RATE, SYMBOLS, WARM_UP, loss_of, split, windows_of
from benchmarks.speedup.loss_gain import WINDOWS, symbols
from loscar.tasks.models import Gpt
from loscar_core.compression.dtypes import WireDtype, decode_into, encode, payload_size

SECONDS, STEP_S, WORKERS = 150.0, 0.2, 4


@dataclass(frozen=True, slots=True)
class Way:
    """How to average.

    Attributes:
        workers: one worker trains alone.
        batch: samples a step.
        share: of the coordinates in a round; the rounds take all coordinates in turn.
        parts: in which a round travels, so that a part is answered while the next one is sent.
        flights: rounds at the same time.
        values: the type of the values on the links.
        lr: the highest learning rate.
        every: Local SGD instead of all this: average everything as float32 after so many steps of the fastest, and wait
            for it. The slow one takes half as many, so that nobody waits for it.
        at_boundary: contribute when the present step ends, rather than at once with the values before it.
        damping: κ in x ← a_new + ((x − a) − δ̂) + (1 − κ)(δ̂ − Δ̂); 1 is the delay-corrected merge.
        outer: rate and momentum of a Nesterov step that is taken with the average, for each coordinate.
        mbit: rate of a link each way, in Mbit/s for a million parameters.
        round_trip_s: of a link.
    """

    workers: int = WORKERS
    batch: int = BATCH
    share: float = 1 / 4
    parts: int = 4
    flights: int = 1
    values: WireDtype = WireDtype.INT4
    lr: float = 4e-3
    every: int = 0
    at_boundary: bool = False
    damping: float = 1.0
    outer: tuple[float, float] = (1.0, 0.0)
    mbit: float = 20.0
    round_trip_s: float = 0.05


BASE = Way()
SMALL = replace(BASE, share=1 / 16, parts=1)
FAR_S = 0.2
THIN = replace(BASE, mbit=2.0)
EIGHT = replace(BASE, workers=8, mbit=5.0)
DILOCO = 0.7, 0.9
OTHERS_LR = 2e-3
"""Better for Local SGD and DiLoCo than `Way.lr`. Their steps are the best of 100, 150, 200 and 300 that were tried."""
WAYS = {
    "one machine alone, half the learning rate": Way(workers=1, lr=2e-3),
    "one machine alone": Way(workers=1),
    "gradients averaged at every step, without links": Way(workers=1, batch=WORKERS * BATCH),
    "a quarter of the coordinates a round": BASE,
    "a quarter a round, contributed when a step ends": replace(BASE, at_boundary=True),
    "a sixteenth a round": SMALL,
    "everything a round": replace(BASE, share=1.0),
    "four rounds of a sixteenth at a time": replace(SMALL, flights=4),
    "200 ms: a quarter a round": replace(BASE, round_trip_s=FAR_S),
    "200 ms: four rounds of a sixteenth at a time": replace(SMALL, flights=4, round_trip_s=FAR_S),
    "2 Mbit/s: a quarter a round": THIN,
    "2 Mbit/s: int2": replace(THIN, values=WireDtype.INT2),
    "2 Mbit/s: κ = 0.5": replace(THIN, damping=0.5),
    "2 Mbit/s: outer rate 1, momentum 0.3": replace(THIN, outer=(1.0, 0.3)),
    "2 Mbit/s: outer rate 0.7, momentum 0.9": replace(THIN, outer=DILOCO),
    "2 Mbit/s: Local SGD, 300 steps": replace(THIN, every=300, lr=OTHERS_LR),
    "2 Mbit/s: DiLoCo, 150 steps": replace(THIN, every=150, lr=OTHERS_LR, outer=DILOCO),
    "8 machines, 5 Mbit/s: a quarter a round": EIGHT,
    "8 machines, 5 Mbit/s: Local SGD, 200 steps": replace(EIGHT, every=200, lr=OTHERS_LR),
    "8 machines, 5 Mbit/s: DiLoCo, 100 steps": replace(EIGHT, every=100, lr=OTHERS_LR, outer=DILOCO),
}


def new_model() -> Gpt:
    return Gpt(SYMBOLS, context=CONTEXT, width=64, layers=2, heads=2)


def coded(values: Tensor, kind: WireDtype) -> Tensor:
    """What arrives of float32 values."""
    out = torch.empty_like(values)
    decode_into(encode(values.numpy(), kind), kind, out.numpy())
    return out


@dataclass(eq=False, slots=True)
class Round:
    """Attributes:
    chosen: its coordinates, int64.
    sent: what each worker contributes, as it arrives.
    arrived: for each part, how many workers' are here.
    average: the answer.
    """

    chosen: Tensor
    arrived: list[int]
    sent: dict[Worker, Tensor] = field(default_factory=dict)
    average: Tensor | None = None


class Worker:
    """A model in training.

    Attributes:
        values: all its parameters, float32; the model's tensors are views of it.
        unsent: the progress that no round has had, x − a without what is in flight; float32.
        asked, answered: rounds that wait for the end of the step.
        up_free_s, down_free_s: when its link has carried all there is.
    """

    def __init__(self, way: Way, number: int, text: Tensor) -> None:
        self._way, self._text = way, text
        self._draw = torch.Generator().manual_seed(number)
        torch.manual_seed(0)
        self._model = new_model()
        self.values = nn.utils.parameters_to_vector(self._model.parameters()).detach()
        nn.utils.vector_to_parameters(self.values, self._model.parameters())
        self._optimizer = torch.optim.AdamW(self._model.parameters(), betas=(0.9, 0.99), weight_decay=0.1, fused=True)
        self.unsent = torch.zeros_like(self.values)
        self.step_s = STEP_S * (2 if 0 < number == way.workers - 1 else 1)
        self.steps = 0
        self.asked: list[Round] = []
        self.answered: list[Round] = []
        self.up_free_s = self.down_free_s = 0.0

    def step(self, now_s: float) -> None:
        """Learn from one batch, with the learning rate of `_gpt_worker.py`."""
        done = now_s / SECONDS
        cosine = LEAST_RATE + (1 - LEAST_RATE) * (1 + math.cos(math.pi * done)) / 2
        self._optimizer.param_groups[0]["lr"] = self._way.lr * cosine * min(1.0, done / WARM_UP)
        loss_of(self._model, windows_of(self._text, self._way.batch, self._draw)).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self.unsent -= self.values
        self._optimizer.step()
        self.unsent += self.values
        self._optimizer.zero_grad()
        self.steps += 1

    def contribute(self, chosen: Tensor) -> Tensor:
        sent = coded(self.unsent[chosen], self._way.values)
        self.unsent[chosen] -= sent
        return sent

    def merge(self, chosen: Tensor, sent: Tensor, average: Tensor) -> None:
        self.values[chosen] += self._way.damping * (average - sent)
        self.unsent[chosen] += (1 - self._way.damping) * (sent - average)


Event = tuple[float, int, Callable[[], None]]
"""Its time, a number that no other one has, and what happens."""


class Race:
    """A run of one way; the events are calls at their times."""

    def __init__(self, way: Way) -> None:
        self._way = way
        learned, self._test = split(torch.from_numpy(symbols(None)))
        self._workers = [Worker(way, number, learned) for number in range(way.workers)]
        size = len(self._workers[0].values)
        order = torch.randperm(size, generator=torch.Generator().manual_seed(0))
        self._selections = [chosen.sort().values for chosen in order.chunk(round(1 / way.share))]
        self._bytes_per_s = way.mbit / 8 * size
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
        """Test loss of the average of the models, and how many steps lie between two averages of a coordinate."""
        for number, worker in enumerate(self._workers):
            self._at(worker.step_s + number * STEP_S / WORKERS, self._end_step, worker)
        if len(self._workers) > 1 and not self._way.every:
            for number in range(self._way.flights):
                self._at(number * self._way.round_trip_s / self._way.flights, self._open)
        while self._events[0][0] <= SECONDS:
            self._now_s, _, action = heapq.heappop(self._events)
            action()
        model = new_model()
        mean = torch.stack([worker.values for worker in self._workers]).mean(0)
        nn.utils.vector_to_parameters(mean, model.parameters())
        with torch.no_grad():
            loss = loss_of(model, windows_of(self._test, WINDOWS, torch.Generator().manual_seed(0))).item()
        return loss, SECONDS / STEP_S * len(self._selections) / self._opened if self._opened else math.nan

    def _end_step(self, worker: Worker) -> None:
        worker.step(self._now_s)
        for each in worker.answered:
            assert each.average is not None
            worker.merge(each.chosen, each.sent.pop(worker), each.average)
        for each in worker.asked:
            self._contribute(worker, each)
        worker.answered.clear()
        worker.asked.clear()
        if self._way.every and worker.steps % round(self._way.every * STEP_S / worker.step_s) == 0:
            self._wait(worker)
        else:
            self._at(self._now_s + worker.step_s, self._end_step, worker)

    def _wait(self, worker: Worker) -> None:
        """Local SGD. A ring carries nearly twice the model, in steps that also take half a round trip each."""
        self._waiting.append(worker)
        count = len(self._workers)
        if len(self._waiting) < count:
            return
        steps = 2 * (count - 1)
        took_s = steps * (4 * len(worker.values) / count / self._bytes_per_s + self._way.round_trip_s / 2)
        rate, momentum = self._way.outer
        mean = torch.stack([each.unsent for each in self._workers]).mean(0)
        self._momentum = momentum * self._momentum + mean
        for each in self._waiting:
            each.values += rate * (mean + momentum * self._momentum) - each.unsent
            each.unsent.zero_()
            self._at(self._now_s + took_s + each.step_s, self._end_step, each)
        self._waiting = []

    def _open(self) -> None:
        opened = Round(self._selections[self._opened % len(self._selections)], [0] * self._way.parts)
        self._opened += 1
        for worker in self._workers:
            asked = worker.asked.append if self._way.at_boundary else functools.partial(self._contribute, worker)
            self._at(self._now_s + self._way.round_trip_s / 2, asked, opened)

    def _transfer_s(self, chosen: Tensor) -> float:
        """How long a part of these coordinates takes, without the way."""
        return payload_size(self._way.values, len(chosen)) / self._way.parts / self._bytes_per_s

    def _contribute(self, worker: Worker, to: Round) -> None:
        to.sent[worker] = worker.contribute(to.chosen)
        for part in range(self._way.parts):
            worker.up_free_s = max(worker.up_free_s, self._now_s) + self._transfer_s(to.chosen)
            self._at(worker.up_free_s + self._way.round_trip_s / 2, self._receive, to, part)

    def _receive(self, of: Round, part: int) -> None:
        of.arrived[part] += 1
        if of.arrived[part] < len(self._workers):
            return
        last = part == self._way.parts - 1  # they arrive in their order
        if last:
            of.average = self._average(of)
            self._open()
        for worker in self._workers:
            worker.down_free_s = max(worker.down_free_s, self._now_s) + self._transfer_s(of.chosen)
            if last:
                self._at(worker.down_free_s + self._way.round_trip_s / 2, worker.answered.append, of)

    def _average(self, of: Round) -> Tensor:
        """The answer; what its value type leaves out is in the next one."""
        rate, momentum = self._way.outer
        mean = torch.stack(list(of.sent.values())).mean(0)
        self._momentum[of.chosen] = speed = momentum * self._momentum[of.chosen] + mean
        exact = rate * (mean + momentum * speed) + self._residual[of.chosen]
        answer = coded(exact, self._way.values)
        self._residual[of.chosen] = exact - answer
        return answer


def measure(name: str) -> tuple[float, float]:
    torch.set_num_threads(1)
    loss, steps = Race(WAYS[name]).run()
    print(f"{name}: {loss:.3f}", file=sys.stderr, flush=True)
    return loss, steps


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="runs at the same time (default: all cores)")
    arguments = parser.parse_args()
    with ProcessPoolExecutor(arguments.jobs) as pool:
        found = dict(zip(WAYS, pool.map(measure, WAYS), strict=True))
    headings = ("way", "steps between two averages of a coordinate", "test loss")
    rows = [(name, "" if math.isnan(steps) else f"{steps:.1f}", f"{loss:.3f}") for name, (loss, steps) in found.items()]
    result = {"losses": {name: loss for name, (loss, _) in found.items()}}
    return _bench.finish("ideas", arguments, result, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
