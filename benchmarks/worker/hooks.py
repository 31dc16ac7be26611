"""What it costs that steps count by themselves, against calls of `session.step()`.

One worker with 148 tensors, as many as a small GPT-2 has. Its optimizer does nothing, so that what is measured is
LOSCAR's: the processor time of the training thread for a step, with its share of the averages. The ways take turns in
one session, some hundred steps each, so that a busy machine slows all of them alike; the median turn counts.

Target: steps that count by themselves cost no more than calls, within 5 %.

    python benchmarks/worker/hooks.py                          half a minute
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
STEPS, TURNS = 100, 120
PACE = "--density 0.05 --local-steps 7 --overlap-steps 3"
"""As many rounds in each turn."""
CALLS, COUNTED, ATTACHED = WAYS = "session.step()", "join(optimizer=)", "attach()"


class Idle(torch.optim.Optimizer):
    def step(self, closure: object = None) -> None:
        pass


def turn(way: str, run: AttachContext, optimizer: Idle) -> float:
    """The training thread's processor time for one step, in microseconds."""
    session = run.session
    assert session is not None
    if way == ATTACHED:
        pre_step_hook.add_listener(run._before_step)
    if way == CALLS:
        post_step_hook.remove_listener(session._after_step)
        session._optimizer = None
    began = time.thread_time()
    for _ in range(STEPS):
        optimizer.step()
        if way == CALLS:
            session.step()
    took = time.thread_time() - began
    if way == CALLS:
        session.register_optimizer(optimizer)
    if way == ATTACHED:
        pre_step_hook.remove_listener(run._before_step)
    return took / STEPS * 1e6


def main() -> int:
    options = _bench.parser(__doc__).parse_args()
    torch.set_num_threads(1)
    logging.getLogger("loscar").setLevel("ERROR")
    model = nn.Sequential(*(nn.Linear(60, 60) for _ in range(74)))
    optimizer = Idle(model.parameters(), {})
    command = ["server", "--listen", "127.0.0.1:0", "--json", "--min-workers", "1", "--duration", "1h", *PACE.split()]
    with subprocess.Popen(
        _bench.loscar([*command, "--log-level", "error"]), stdout=subprocess.PIPE, text=True
    ) as server:
        assert server.stdout is not None
        try:
            with loscar.attach(json.loads(server.stdout.readline())["listening"]) as run:
                optimizer.step()
                pre_step_hook.remove_listener(run._before_step)
                turns = [{way: turn(way, run, optimizer) for way in WAYS} for _ in range(TURNS)]
                assert run.session is not None
                run.session.close()
        finally:
            server.kill()
    medians = {way: statistics.median(each[way] for each in turns) for way in WAYS}
    rows = [[way, f"{each:.0f}", f"{each / medians[CALLS]:.2f}"] for way, each in medians.items()]
    headings = ["steps count by", "µs a step", "ratio"]
    target = _bench.Target("ratio", max(medians.values()) / medians[CALLS], "at most", TARGET)
    return _bench.finish("hooks", options, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
