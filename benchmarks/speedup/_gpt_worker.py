"""One machine of `benchmarks/speedup/loss_gain.py`: a small GPT learns characters, with steps as long as it is told.

    python benchmarks/speedup/_gpt_worker.py LANE        LANE: the fields of `Lane` as JSON

It prints a line when its clock starts, and its figures as JSON at the end. Without a server it trains alone, from the
first line of its standard input on.
"""

from __future__ import annotations

import contextlib
import json
import math
import sys
import time
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

import loscar
from loscar.tasks.models import Gpt

SYMBOLS = 96
"""The printable characters of ASCII, and the end of a line."""
CONTEXT, BATCH = 64, 2
WARM_UP = 1 / 30
"""Share of the race in which the learning rate rises."""
LEAST_RATE = 0.1
"""Share of the learning rate that is left at the end."""
MARKS = 10
"""How many times in a race the model is kept, at equal distances, the last time at its end."""


@dataclass(frozen=True, slots=True)
class Lane:
    """What a machine is told.

    Attributes:
        server: HOST:PORT; None to train alone.
        seed: of the first model, which is the same for all, and together with `number` of the samples.
        seconds: length of the race.
        step_s: duration of a step, unless computing it takes longer.
        text: file of symbols, uint8.
        out: file for the models at the marks and, as last row, at the end of the run: float32, one model a row.
    """

    server: str | None
    number: int
    seed: int
    seconds: float
    step_s: float
    lr: float
    text: str
    out: str


def new_model() -> Gpt:
    """A transformer of 939,264 parameters. Few wide layers, since small operations would take most of the time."""
    return Gpt(SYMBOLS, context=CONTEXT, width=192, layers=2, heads=4)


def loss_of(model: nn.Module, windows: Tensor) -> Tensor:
    """Mean cross-entropy of all symbols but the first of each window; int64 (batch, length + 1)."""
    return nn.functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def windows_of(text: Tensor, count: int, draw: torch.Generator) -> Tensor:
    """Random pieces of a text, int64 (count, CONTEXT + 1)."""
    starts = torch.randint(0, len(text) - CONTEXT, (count, 1), generator=draw)
    return text[starts + torch.arange(CONTEXT + 1)].long()


def split(text: Tensor) -> tuple[Tensor, Tensor]:
    """The text to learn, and the last tenth, to test with."""
    return text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]


def rate_at(done: float, lr: float) -> float:
    """The learning rate when this share of the race is over: a warm-up, and a cosine from `lr` down."""
    cosine = LEAST_RATE + (1 - LEAST_RATE) * (1 + math.cos(math.pi * done)) / 2
    return lr * cosine * min(1.0, (done + 0.001) / WARM_UP)


def flat(model: nn.Module) -> np.ndarray:
    """A copy of all parameters, float32."""
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def race(lane: Lane) -> dict[str, Any]:
    """Train until the end of the race or, with a server, of the run; returns the figures at the end of the race."""
    torch.set_num_threads(1)
    torch.manual_seed(lane.seed)
    model = new_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=lane.lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    text, _ = split(torch.from_numpy(np.load(lane.text)))
    draw = torch.Generator().manual_seed(1000 * lane.seed + lane.number)
    kept: list[np.ndarray] = []
    figures: dict[str, Any] = {}
    steps = over = 0
    service_s = 0.0  # processor time of this thread in session.step()
    session = None if lane.server is None else loscar.join(lane.server, model)
    with session or contextlib.nullcontext():
        if session is None:
            sys.stdin.readline()
        print(json.dumps("started"), flush=True)
        started = time.monotonic()
        others_s = time.process_time() - time.thread_time()
        while len(kept) < MARKS if session is None else not session.finished:
            now = time.monotonic() - started
            while len(kept) < MARKS and (len(kept) + 1) * lane.seconds / MARKS < now + lane.step_s:
                kept.append(flat(model))  # what the machine has at a mark is the result of its last whole step
                figures = {"steps": steps, "over": over / max(1, steps)}
                if session is not None:
                    figures["idle"] = session.idle_s / now if now else 0.0
                    figures["round"], figures["contributions"] = session.round, session.contributions["included"]
                    figures["rounds_cpu_s"] = service_s + time.process_time() - time.thread_time() - others_s
            done = min(1.0, now / lane.seconds)  # by the clock, so that a slow machine's rate falls as the others' do
            optimizer.param_groups[0]["lr"] = rate_at(done, lane.lr)
            loss = loss_of(model, windows_of(text, BATCH, draw))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            left_s = started + now + lane.step_s - time.monotonic()
            over += left_s < 0
            time.sleep(max(0.0, left_s))
            if session is not None:
                entered_s = time.thread_time()
                session.step(loss=loss)
                service_s += time.thread_time() - entered_s
    np.save(lane.out, np.stack([*kept, flat(model)]))
    return figures


if __name__ == "__main__":
    print(json.dumps(race(Lane(**json.loads(sys.argv[1])))), flush=True)
