"""One worker process of `compare_systems.py`, which trains a small GPT with one system at a given speed.

    python benchmarks/speedup/_system_worker.py SPEC      SPEC: the fields of `WorkerSpec` as JSON

The process prints a line after joining, and then reads its start time from standard input. At the end, it writes the
saved models.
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

from benchmarks.speedup._gpt import BATCH, flat, lr_at, new_model, next_token_loss, sample_windows, split
from benchmarks.speedup._systems import SYSTEMS, NodeInfo


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """Configuration of a worker process.

    Attributes:
        system: A key of `SYSTEMS`.
        node: The fields of `NodeInfo`.
        seed: Seed of the shared initial model. Together with the machine's number, it also seeds the sampling.
        seconds: Duration of the run.
        step_s: Minimum duration of a step.
        settings: The peak learning rate `lr`, and the keyword arguments of the system's adapter.
        marks: Number of evenly spaced saved models. The last one is taken at the end.
        text: File of uint8 symbols.
        out: Output file for the saved models.
    """

    system: str
    node: dict[str, Any]
    seed: int
    seconds: float
    step_s: float
    settings: dict[str, Any]
    marks: int
    text: str
    out: str


def train(spec: WorkerSpec) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(spec.seed)
    node, model = NodeInfo(**spec.node), new_model()
    settings = dict(spec.settings)
    peak_lr = settings.pop("lr")
    optimizer = torch.optim.AdamW(model.parameters(), lr=peak_lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    text, _ = split(torch.from_numpy(np.load(spec.text)))
    generator = torch.Generator().manual_seed(1000 * spec.seed + node.number)
    trainer = SYSTEMS[spec.system].make(node, model, optimizer, **settings)
    latest = flat(model)
    late = 0
    print(json.dumps("joined"), flush=True)
    started = float(sys.stdin.readline())

    def save_models() -> None:
        """Save the last completed step at each mark, even while training is blocked, and then exit the process."""
        models = {}
        for mark in range(1, spec.marks + 1):
            time.sleep(max(0.0, started + mark * spec.seconds / spec.marks - time.monotonic()))
            models[str(mark)] = latest
        np.savez(spec.out, **models)
        print(json.dumps({"steps": trainer.steps, "late": late / max(1, trainer.steps)}), flush=True)
        os._exit(0)  # Other threads may be waiting for workers that have exited.

    threading.Thread(target=save_models, daemon=True).start()
    time.sleep(max(0.0, started - time.monotonic()))
    while True:
        begun = time.monotonic()
        progress = min(1.0, (begun - started) / spec.seconds)  # Wall-clock progress, so slow workers decay too.
        for group in optimizer.param_groups:  # Hivemind's wrapper returns copies of these groups.
            group["lr"] = lr_at(progress, peak_lr)
        loss = next_token_loss(model, sample_windows(text, BATCH, generator))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        remaining_s = begun + spec.step_s - time.monotonic()
        late += remaining_s < 0
        time.sleep(max(0.0, remaining_s))
        trainer.update(loss.detach())
        trainer.optimizer.zero_grad()
        latest = flat(model)


if __name__ == "__main__":
    train(WorkerSpec(**json.loads(sys.argv[1])))
