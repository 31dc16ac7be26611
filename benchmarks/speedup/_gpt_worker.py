"""One worker process of `loss_gain.py`, which trains a small character-level GPT with a given step time.

    python benchmarks/speedup/_gpt_worker.py SPEC      SPEC: the fields of `WorkerSpec` as JSON

The process prints a line when its clock starts, and its metrics as JSON at the end. Without a server, it trains
alone, starting when it reads a line from standard input.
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
"""Vocabulary size: the printable ASCII characters and the newline."""
CONTEXT, BATCH = 64, 2
WARM_UP = 1 / 30
"""Fraction of the run that is used for learning rate warmup."""
MIN_LR_RATIO = 0.1
"""Final learning rate, relative to the peak."""
MARKS = 10
"""Number of evenly spaced model snapshots. The last one is taken at the end."""


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """Configuration of a worker process.

    Attributes:
        server: HOST:PORT, or None to train alone.
        number: Index of the worker.
        seed: Seed of the shared initial model. Together with `number`, it also seeds the sampling.
        seconds: Duration of the measurement.
        step_s: Minimum duration of a step.
        lr: Peak learning rate.
        text: File of uint8 symbols.
        out: Output file with one float32 row per snapshot, and a last row for the final model.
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
    """Return a GPT of 939,264 parameters. It has few, wide layers, because small operations are inefficient."""
    return Gpt(SYMBOLS, context=CONTEXT, width=192, layers=2, heads=4)


def next_token_loss(model: nn.Module, windows: Tensor) -> Tensor:
    """Return the mean next-symbol cross-entropy of int64 windows of shape (batch, length + 1)."""
    return nn.functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def sample_windows(text: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Return random windows of `text` as int64, with shape (count, CONTEXT + 1)."""
    starts = torch.randint(0, len(text) - CONTEXT, (count, 1), generator=generator)
    return text[starts + torch.arange(CONTEXT + 1)].long()


def split(text: Tensor) -> tuple[Tensor, Tensor]:
    """Split a text into training data and the last 10 % for testing."""
    return text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]


def lr_at(progress: float, lr: float) -> float:
    """Return the learning rate at a fraction of the run, with linear warmup and cosine decay from `lr`."""
    cosine = MIN_LR_RATIO + (1 - MIN_LR_RATIO) * (1 + math.cos(math.pi * progress)) / 2
    return lr * cosine * min(1.0, (progress + 0.001) / WARM_UP)


def flat(model: nn.Module) -> np.ndarray:
    """Return a flat float32 copy of all parameters."""
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def train(spec: WorkerSpec) -> dict[str, Any]:
    """Train for `spec.seconds` or, with a server, until the run finishes. Return the metrics at the last snapshot."""
    torch.set_num_threads(1)
    torch.manual_seed(spec.seed)
    model = new_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=spec.lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    text, _ = split(torch.from_numpy(np.load(spec.text)))
    generator = torch.Generator().manual_seed(1000 * spec.seed + spec.number)
    snapshots: list[np.ndarray] = []
    metrics: dict[str, Any] = {}
    steps = overruns = 0
    overhead_s = 0.0  # CPU time of this thread in session.step().
    session = None if spec.server is None else loscar.join(spec.server, model)
    with session or contextlib.nullcontext():
        if session is None:
            sys.stdin.readline()
        print(json.dumps("started"), flush=True)
        started = time.monotonic()
        others_s = time.process_time() - time.thread_time()
        while len(snapshots) < MARKS if session is None else not session.finished:
            now = time.monotonic() - started
            while len(snapshots) < MARKS and (len(snapshots) + 1) * spec.seconds / MARKS < now + spec.step_s:
                snapshots.append(flat(model))  # A snapshot holds the result of the last step that ends before its mark.
                metrics = {"steps": steps, "over": overruns / max(1, steps)}
                if session is not None:
                    metrics["idle"] = session.idle_s / now if now else 0.0
                    metrics["round"], metrics["contributions"] = session.round, session.contributions["included"]
                    metrics["rounds_cpu_s"] = overhead_s + time.process_time() - time.thread_time() - others_s
            progress = min(1.0, now / spec.seconds)  # Use wall-clock progress, so that all workers follow one schedule.
            optimizer.param_groups[0]["lr"] = lr_at(progress, spec.lr)
            loss = next_token_loss(model, sample_windows(text, BATCH, generator))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            steps += 1
            remaining_s = started + now + spec.step_s - time.monotonic()
            overruns += remaining_s < 0
            time.sleep(max(0.0, remaining_s))
            if session is not None:
                entered_s = time.thread_time()
                session.step(loss=loss)
                overhead_s += time.thread_time() - entered_s
    np.save(spec.out, np.stack([*snapshots, flat(model)]))
    return metrics


if __name__ == "__main__":
    print(json.dumps(train(WorkerSpec(**json.loads(sys.argv[1])))), flush=True)
