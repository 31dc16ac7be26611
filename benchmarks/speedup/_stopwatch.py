"""The clocks with which the scripts of `headline.py` time themselves."""

from __future__ import annotations

import json
import statistics
import time
from pathlib import Path

import torch


class Stopwatch:
    """Records the end of each step, the CPU time of each computed micro-batch, and the speed of the host beside it."""

    def __init__(self) -> None:
        self._times_s: list[float] = []
        self._cpu_times_s: list[float] = []
        self._passes_s: list[float] = []
        self._probes_s: list[float] = []
        self._inputs, self._weights = torch.ones(32, 1024), torch.ones(1024, 1024)  # Larger than a core's cache.
        self._started_s = 0.0

    def on_step(self) -> None:
        self._times_s.append(time.monotonic())
        self._cpu_times_s.append(time.thread_time())

    def begin_pass(self) -> None:
        self._started_s = time.thread_time()

    def end_pass(self) -> None:
        ended_s = time.thread_time()
        self._passes_s.append(ended_s - self._started_s)
        torch.mm(self._inputs, self._weights.T)  # Only the host can change how long this takes.
        self._probes_s.append(time.thread_time() - ended_s)

    def write(self, **results: float) -> None:
        timing = {
            "times_s": self._times_s,
            "cpu_times_s": self._cpu_times_s,
            "micro_batches": len(self._passes_s),
            "pass_cpu_s": statistics.fmean(self._passes_s),
            "probe_cpu_s": statistics.fmean(self._probes_s),
            "results": results,
        }
        Path("timing.json").write_text(json.dumps(timing), encoding="utf-8")
