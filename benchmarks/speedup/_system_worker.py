"""One worker process of `compare_systems.py`, which trains a small GPT with one system at a given speed.

    python benchmarks/speedup/_system_worker.py SPEC      SPEC: the fields of `WorkerSpec` as JSON

The process prints a line after joining, and then reads its start time from standard input. At the end, it writes the
saved models. If the benchmark kills a machine and this worker fails as a result, it keeps its last model.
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

from benchmarks.speedup._gpt import flat, lr_at, new_model, next_token_loss, sample_windows, split
from benchmarks.speedup._systems import SYSTEMS, Alone, NodeInfo


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """Configuration of a worker process.

    Attributes:
        system: A key of `SYSTEMS`.
        node: The fields of `NodeInfo`.
        seed: Seed of the shared initial model. Together with the machine's number, it also seeds the sampling.
        seconds: Duration of the run.
        step_s: Minimum duration of a step.
        lr: Peak learning rate.
        batch: Batch size.
        marks: Number of evenly spaced saved models. The last one is taken at the end.
        text: File of uint8 symbols.
        out: Output file for the saved models.
        started: Monotonic start time of the run, for a worker that joins late. With 0, it is read from standard
            input.
    """

    system: str
    node: dict[str, Any]
    seed: int
    seconds: float
    step_s: float
    lr: float
    batch: int
    marks: int
    text: str
    out: str
    started: float = 0.0


def train(spec: WorkerSpec) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(spec.seed)
    node, model = NodeInfo(**spec.node), new_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=spec.lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    system = SYSTEMS[spec.system]
    extra = {"batch": spec.batch} if "samples" in system.settings else {}
    text, _ = split(torch.from_numpy(np.load(spec.text)))
    generator = torch.Generator().manual_seed(1000 * spec.seed + node.number)
    trainer: Alone | None = None
    latest = None if spec.started else flat(model)
    late, started = 0, spec.started

    def save_models() -> None:
        """Save the last completed step at each mark, even while training is blocked, and then exit the process."""
        models = {}
        for mark in range(1, spec.marks + 1):
            remaining_s = started + mark * spec.seconds / spec.marks - time.monotonic()
            if remaining_s > 0:
                time.sleep(remaining_s)
                if latest is not None:
                    models[str(mark)] = latest
        np.savez(spec.out, **models)
        steps = 0 if trainer is None else trainer.steps
        print(json.dumps({"steps": steps, "late": late / max(1, steps)}), flush=True)
        os._exit(0)  # Other threads may be waiting for workers that have exited.

    saving_thread = threading.Thread(target=save_models, daemon=node.min_machines == node.machines)
    if started:
        saving_thread.start()  # Joining may take until the end of the run.
    trainer = system.make(node, model, optimizer, **system.settings, **extra)
    if not started:
        print(json.dumps("joined"), flush=True)
        started = float(sys.stdin.readline())
        saving_thread.start()
    time.sleep(max(0.0, started - time.monotonic()))
    while True:
        begun = time.monotonic()
        progress = min(1.0, (begun - started) / spec.seconds)  # Wall-clock progress, so slow workers decay too.
        for group in optimizer.param_groups:  # Hivemind's wrapper returns copies of these groups.
            group["lr"] = lr_at(progress, spec.lr)
        loss = next_token_loss(model, sample_windows(text, spec.batch, generator))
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
