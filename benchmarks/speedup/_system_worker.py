"""One machine of the race: trains a small GPT with one of the systems, at the speed that it is told.

    python benchmarks/speedup/_system_worker.py LANE        LANE: the fields of `Lane` as JSON

It says when it has joined, and starts when it is told the time. At the end it writes the models that it had at the
marks. In a race that loses a machine, one that fails without it stands still with the model that it has.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from benchmarks.speedup._gpt_worker import flat, loss_of, new_model, rate_at, split, windows_of
from benchmarks.speedup._systems import SYSTEMS, Alone, Seat


@dataclass(frozen=True, slots=True)
class Lane:
    """What a machine is told, besides its seat.

    Attributes:
        system: a key of `SYSTEMS`.
        seat: the fields of `Seat`.
        seed: of the first model, which is the same for all, and together with the machine's number of the samples.
        seconds: length of the race.
        step_s: duration of a step, unless computing it takes longer.
        lr: the highest learning rate.
        batch: samples a step.
        marks: how many times the model is kept, at equal distances, the last time at the end.
        text: file of symbols, uint8.
        out: file for these models.
        started: when the race began, on the monotonic clock, for a machine that comes later; 0 for one that is told.
    """

    system: str
    seat: dict[str, Any]
    seed: int
    seconds: float
    step_s: float
    lr: float
    batch: int
    marks: int
    text: str
    out: str
    started: float = 0.0


def race(lane: Lane) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(lane.seed)
    seat, model = Seat(**lane.seat), new_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=lane.lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    system = SYSTEMS[lane.system]
    more = {"batch": lane.batch} if "samples" in system.settings else {}
    text, _ = split(torch.from_numpy(np.load(lane.text)))
    draw = torch.Generator().manual_seed(1000 * lane.seed + seat.number)
    trained: Alone | None = None
    latest = None if lane.started else flat(model)
    late, started = 0, lane.started

    def keep() -> None:
        """Keep the result of the last whole step at each mark, also while a step waits for others; then end."""
        kept = {}
        for mark in range(1, lane.marks + 1):
            left_s = started + mark * lane.seconds / lane.marks - time.monotonic()
            if left_s > 0:
                time.sleep(left_s)
                if latest is not None:
                    kept[str(mark)] = latest
        np.savez(lane.out, **kept)
        steps = 0 if trained is None else trained.steps
        print(json.dumps({"steps": steps, "late": late / max(1, steps)}), flush=True)
        os._exit(0)  # other threads may wait for machines that have ended

    keeper = threading.Thread(target=keep, daemon=seat.least == seat.machines)
    if started:
        keeper.start()  # joining may take until the end
    trained = system.make(seat, model, optimizer, **system.settings, **more)
    if not started:
        print(json.dumps("joined"), flush=True)
        started = float(sys.stdin.readline())
        keeper.start()
    time.sleep(max(0.0, started - time.monotonic()))
    while True:
        begun = time.monotonic()
        done = min(1.0, (begun - started) / lane.seconds)  # by the clock, so that a slow machine's rate falls as well
        for group in trained.optimizer.param_groups:
            group["lr"] = rate_at(done, lane.lr)
        loss = loss_of(model, windows_of(text, lane.batch, draw))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        left_s = begun + lane.step_s - time.monotonic()
        late += left_s < 0
        time.sleep(max(0.0, left_s))
        trained.update(loss.detach())
        trained.optimizer.zero_grad()
        latest = flat(model)


if __name__ == "__main__":
    race(Lane(**json.loads(sys.argv[1])))
