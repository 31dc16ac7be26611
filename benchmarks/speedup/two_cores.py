"""Measure how much the two cores of `headline.py` slow each other down, without LOSCAR.

Cores share caches and memory bandwidth, which separate machines do not. Two independent processes compute the
headline's micro-batches, each on its own core. The second is paused during every other micro-batch of the first, so
that changes in the host's speed affect both cases alike. It needs Linux and two idle cores.

    python benchmarks/speedup/two_cores.py      one minute
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import statistics
import sys
import time

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from benchmarks import _bench
from benchmarks.speedup._headline_script import CONTEXT
from benchmarks.speedup.headline import WORKLOADS

NUM_PAIRS = 25


def time_micro_batch(model: torch.nn.Module) -> float:
    tokens = torch.arange(CONTEXT).repeat(WORKLOADS["lora"].batch_size, 1)
    started_s = time.perf_counter()
    model(input_ids=tokens, labels=tokens).loss.backward()
    return time.perf_counter() - started_s


def compute_forever(model: torch.nn.Module, core: int) -> None:
    os.sched_setaffinity(0, [core])
    for parameter in model.parameters():  # A forked process would otherwise share the weights in the caches.
        parameter.data = parameter.data.clone()
    while True:
        time_micro_batch(model)


def main() -> int:
    parser = _bench.parser(__doc__)
    arguments = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        parser.error("this benchmark needs two cores")
    torch.set_num_threads(1)
    base = AutoModelForCausalLM.from_pretrained(WORKLOADS["lora"].model, dtype="float32")
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM"))
    other = multiprocessing.get_context("fork").Process(target=compute_forever, args=(model, cores[1]))
    other.start()
    os.sched_setaffinity(0, cores[:1])
    times_s: dict[signal.Signals, list[float]] = {signal.SIGSTOP: [], signal.SIGCONT: []}
    try:
        time_micro_batch(model)
        for _ in range(NUM_PAIRS):
            for number, samples in times_s.items():
                os.kill(other.pid, number)
                samples.append(time_micro_batch(model))
    finally:
        other.kill()
    idle_s, busy_s = map(statistics.fmean, times_s.values())
    headings = ["Micro-batch, other core idle (s)", "Other core busy (s)", "Highest possible speedup"]
    row = [f"{idle_s:.3f}", f"{busy_s:.3f}", f"{2 * idle_s / busy_s:.2f}"]
    return _bench.finish("two_cores", arguments, {}, headings, [row])


if __name__ == "__main__":
    sys.exit(main())
