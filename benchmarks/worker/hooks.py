"""Compare the cost of counting steps through optimizer hooks with explicit calls of `session.step()`.

One worker has 148 tensors, like GPT-2 small. Its optimizer does nothing, so the training thread's CPU time per step
is LOSCAR's overhead, including merges. The modes alternate every 100 steps within one session, so that machine load
affects them equally, and the results are medians.

Target: hooks cost at most 5 % more than explicit calls.

    python benchmarks/worker/hooks.py      half a minute
"""

from __future__ import annotations

import json
import logging
import statistics
import subprocess
import sys
import time

import torch
from torch import nn

import loscar
from benchmarks import _bench
from loscar._attach.attach import AttachContext
from loscar._torch.optimizer_hooks import post_step_hook, pre_step_hook

TARGET = 1.05
STEPS, REPETITIONS = 100, 120
SCHEDULE_OPTIONS = "--density 0.05 --local-steps 7 --overlap-steps 3"
"""A fixed schedule, so that every measurement contains the same number of rounds."""
CALLS, COUNTED, ATTACHED = MODES = "session.step()", "join(optimizer=)", "attach()"


class NoOpOptimizer(torch.optim.Optimizer):
    def step(self, closure: object = None) -> None:
        pass


def measure(mode: str, run: AttachContext, optimizer: NoOpOptimizer) -> float:
    """Return the training thread's CPU time per step, in microseconds."""
    session = run.session
    assert session is not None
    if mode == ATTACHED:
        pre_step_hook.add_listener(run._before_step)
    if mode == CALLS:
        post_step_hook.remove_listener(session._after_step)
        session._optimizer = None
    began = time.thread_time()
    for _ in range(STEPS):
        optimizer.step()
        if mode == CALLS:
            session.step()
    elapsed_s = time.thread_time() - began
    if mode == CALLS:
        session.register_optimizer(optimizer)
    if mode == ATTACHED:
        pre_step_hook.remove_listener(run._before_step)
    return elapsed_s / STEPS * 1e6


def main() -> int:
    options = _bench.parser(__doc__).parse_args()
    torch.set_num_threads(1)
    logging.getLogger("loscar").setLevel("ERROR")
    model = nn.Sequential(*(nn.Linear(60, 60) for _ in range(74)))
    optimizer = NoOpOptimizer(model.parameters(), {})
    command = [
        "server",
        "--listen",
        "127.0.0.1:0",
        "--json",
        "--min-workers",
        "1",
        "--duration",
        "1h",
        *SCHEDULE_OPTIONS.split(),
    ]
    with subprocess.Popen(
        _bench.loscar([*command, "--log-level", "error"]), stdout=subprocess.PIPE, text=True
    ) as server:
        assert server.stdout is not None
        try:
            with loscar.attach(json.loads(server.stdout.readline())["listening"]) as run:
                optimizer.step()
                pre_step_hook.remove_listener(run._before_step)
                timings = [{mode: measure(mode, run, optimizer) for mode in MODES} for _ in range(REPETITIONS)]
                assert run.session is not None
                run.session.close()
        finally:
            server.kill()
    medians = {mode: statistics.median(timing[mode] for timing in timings) for mode in MODES}
    rows = [[mode, f"{timing:.0f}", f"{timing / medians[CALLS]:.2f}"] for mode, timing in medians.items()]
    headings = ["steps counted by", "µs per step", "ratio"]
    target = _bench.Target("ratio", max(medians.values()) / medians[CALLS], "at most", TARGET)
    return _bench.finish("hooks", options, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
